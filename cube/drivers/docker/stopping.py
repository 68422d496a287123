"""Stop an attempt with its stop signal, then with SIGKILL, without blocking a thread."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator
from functools import partial

from cube.drivers.docker import containers
from cube.drivers.docker.engine.engine import Client
from cube.drivers.docker.exit_causes import ExitTracker
from cube.drivers.docker.labels import NodeLabels, gone
from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from cube.model.launch import PAUSED, Observation, RunState
from cube.ports.clock import Clock

STOP_POLL_MS = 1_000  # fallback polling interval in case the exit event is lost
KILL_WAIT_MS = 30_000  # SIGKILL is immediate, except for processes in uninterruptible sleep


class ContainerStopper:
    """A helper that stops containers and waits for them to exit. Use it from a single event loop."""

    def __init__(
        self,
        node_labels: NodeLabels,
        ends: ExitTracker,
        inspect: Callable[[TaskId, int], Awaitable[Observation]],
        clock: Clock,
    ) -> None:
        self._node_labels, self._ends, self._inspect, self._clock = (
            node_labels,
            ends,
            inspect,
            clock,
        )
        self._waiting: dict[tuple[TaskId, int], set[asyncio.Event]] = {}

    def on_event(self, task_id: TaskId, attempt: int) -> None:
        """Wake the callers that are waiting for this attempt. Called when the engine reports a change."""
        for event in self._waiting.get((task_id, attempt), ()):
            event.set()

    async def stop(self, task_id: TaskId, attempt: int, name: str, timeout_ms: int) -> Observation:
        """Stop the attempt with signal `name`, then SIGKILL after the timeout. See cube.ports.driver."""
        with self._listening(task_id, attempt) as event:
            for signal, wait_ms in ((name, timeout_ms), ("SIGKILL", KILL_WAIT_MS)):
                if wait_ms == 0:
                    continue
                with self._ends.asked(task_id, attempt):
                    send = partial(_send_signal, self._node_labels, task_id, attempt, signal)
                    observation = await self._ends.ask(task_id, attempt, send)
                if observation.state is RunState.RUNNING:
                    observation = await self._wait_for_exit(task_id, attempt, event, wait_ms)
                if observation.state is not RunState.RUNNING:
                    return observation
        raise DriverFailed(
            "kill_failed",
            f"attempt {attempt} of task {task_id} still runs {KILL_WAIT_MS // 1000}s after SIGKILL",
            transient=True,
        )

    async def _wait_for_exit(
        self, task_id: TaskId, attempt: int, event: asyncio.Event, wait_ms: int
    ) -> Observation:
        """Wait until the attempt exits or the time runs out, and return its state."""
        deadline_ms = self._clock.monotonic_ms() + wait_ms
        while True:
            left_ms = max(0, deadline_ms - self._clock.monotonic_ms())
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(min(left_ms, STOP_POLL_MS) / 1000):
                    await event.wait()
            event.clear()
            observation = await self._inspect(task_id, attempt)
            if (
                observation.state is not RunState.RUNNING
                or self._clock.monotonic_ms() >= deadline_ms
            ):
                return observation

    @contextlib.contextmanager
    def _listening(self, task_id: TaskId, attempt: int) -> Iterator[asyncio.Event]:
        """Yield an event that is set whenever the engine reports a change in the attempt."""
        event = asyncio.Event()
        waiting = self._waiting.setdefault((task_id, attempt), set())
        waiting.add(event)
        try:
            yield event
        finally:
            waiting.discard(event)
            if not waiting:
                self._waiting.pop((task_id, attempt), None)


def _send_signal(
    node_labels: NodeLabels, task_id: TaskId, attempt: int, name: str, client: Client
) -> Observation:
    """Signal the attempt if it is running, and return its state from before the signal.

    An empty `name` selects the container's own stop signal.
    """
    inspected = containers.find(client, node_labels, task_id, attempt)
    if inspected is None:
        return gone(task_id, attempt)
    observation = node_labels.observe(inspected, task_id, attempt)
    if observation.state is RunState.RUNNING:
        if observation.reason == PAUSED:
            containers.thaw(client, observation.handle)
        containers.signal(client, observation.handle, name or containers.stop_signal(inspected))
    elif observation.state is RunState.GONE:
        containers.discard_unstarted(client, inspected)
    return observation
