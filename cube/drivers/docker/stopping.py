"""Stop an attempt with its stop signal, then with SIGKILL, without blocking a thread.

If the container hangs in the engine, the signals go through the kernel. That usually ends the hang,
and only the engine's word that the container has exited ends the stop.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from signal import SIGKILL

import docker.errors

from cube.drivers.docker import containers
from cube.drivers.docker.engine.engine import Client, Engine
from cube.drivers.docker.engine.hangs import ContainerHung
from cube.drivers.docker.exit_causes import ExitTracker
from cube.drivers.docker.labels import NodeLabels, Raw, gone
from cube.drivers.docker.leases import reach
from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from cube.model.launch import PAUSED, Observation, RunState
from cube.model.parsing.signals import signal_number
from cube.ports.clock import Clock

STOP_POLL_MS = 1_000  # fallback polling interval in case the exit event is lost
KILL_WAIT_MS = 30_000  # SIGKILL is immediate, except for processes in uninterruptible sleep


class ContainerStopper:
    """A helper that stops containers and waits for them to exit. Use it from a single event loop."""

    def __init__(
        self,
        engine: Callable[[], Engine],
        node_labels: NodeLabels,
        ends: ExitTracker,
        inspect: Callable[[TaskId, int], Awaitable[Observation]],
        clock: Clock,
    ) -> None:
        self._node_labels = node_labels
        self._ends = ends
        self._inspect = inspect
        self._clock = clock
        self._engine = engine
        self._waiting: dict[tuple[TaskId, int], set[asyncio.Event]] = {}

    def on_event(self, task_id: TaskId, attempt: int) -> None:
        """Wake the callers that are waiting for this attempt. Called when the engine reports a change."""
        for event in self._waiting.get((task_id, attempt), ()):
            event.set()

    async def stop(self, task_id: TaskId, attempt: int, name: str, timeout_ms: int) -> Observation:
        """Stop the attempt with signal `name`, then SIGKILL after the timeout. See cube.ports.driver."""
        hung: ContainerHung | None = None
        with self._listening(task_id, attempt) as event:
            for signal, wait_ms in ((name, timeout_ms), ("SIGKILL", KILL_WAIT_MS)):
                if wait_ms == 0:
                    continue
                try:
                    with self._ends.asked(task_id, attempt):
                        send = partial(_send_signal, self._node_labels, task_id, attempt, signal)
                        observation = await self._ends.ask(task_id, attempt, send)
                    if observation.state is not RunState.RUNNING:
                        return observation
                except ContainerHung as failure:
                    send_directly = partial(_signal_directly, failure.listed, signal)
                    is_ours = self._node_labels.found(failure.listed) is not None
                    if not (is_ours and await self._engine().call(send_directly)) and not hung:
                        raise
                    hung = failure
                if ended := await self._wait_for_exit(task_id, attempt, event, wait_ms):
                    return ended
        raise hung or DriverFailed(
            "kill_failed",
            f"attempt {attempt} of task {task_id} is still running {KILL_WAIT_MS // 1000}s after SIGKILL",
            transient=True,
        )

    async def _wait_for_exit(
        self, task_id: TaskId, attempt: int, event: asyncio.Event, wait_ms: int
    ) -> Observation | None:
        """Wait until the attempt exits and return its state, or None if the time runs out."""
        deadline_ms = self._clock.monotonic_ms() + wait_ms
        while True:
            left_ms = max(0, deadline_ms - self._clock.monotonic_ms())
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(min(left_ms, STOP_POLL_MS) / 1000):
                    await event.wait()
            event.clear()
            with contextlib.suppress(ContainerHung):
                observation = await self._inspect(task_id, attempt)
                if observation.state is not RunState.RUNNING:
                    return observation
            if self._clock.monotonic_ms() >= deadline_ms:
                return None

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


def _signal_directly(listed: Raw, name: str, client: Client) -> bool:
    """Signal a hung container's processes. Return False if this agent cannot reach them."""
    if not name:
        with contextlib.suppress(docker.errors.APIError):
            image: Raw = client.inspect_image(listed["ImageID"])  # type: ignore[no-untyped-call]
            name = (image.get("Config") or {}).get("StopSignal") or ""
    number = signal_number(name or "SIGTERM") or SIGKILL
    # A container that hangs while it starts has no program yet.
    if number == SIGKILL or listed["State"] in ("created", "exited"):
        return reach.kill_processes(listed["Id"])
    first = reach.processes_of(listed["Id"])[:1]
    return any(reach.signal_process(pid, listed["Id"], number) for pid in first)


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
