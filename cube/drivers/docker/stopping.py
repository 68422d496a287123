"""Ending an attempt as its task asks: by its signal, or by KILL. No thread waits for it."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator
from functools import partial

from cube.drivers.docker import containers
from cube.drivers.docker.engine.engine import Client
from cube.drivers.docker.exit_causes import Ends
from cube.drivers.docker.labels import Marks, gone
from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from cube.model.launch import Observation, RunState
from cube.ports.clock import Clock

STOP_LOOK_MS = 1_000  # how often it is looked at, should the event be lost
KILL_WAIT_MS = 30_000  # KILL takes effect at once, but for processes in uninterruptible sleep


class Stops:
    """Used on one event loop."""

    def __init__(
        self,
        marks: Marks,
        ends: Ends,
        inspect: Callable[[TaskId, int], Awaitable[Observation]],
        clock: Clock,
    ) -> None:
        self._marks, self._ends, self._inspect, self._clock = marks, ends, inspect, clock
        self._waiting: dict[tuple[TaskId, int], set[asyncio.Event]] = {}

    def on_event(self, task_id: TaskId, attempt: int) -> None:
        """The engine says that something became of it."""
        for event in self._waiting.get((task_id, attempt), ()):
            event.set()

    async def stop(self, task_id: TaskId, attempt: int, name: str, timeout_ms: int) -> Observation:
        """As cube.ports.driver has it. `name`: of the signal."""
        with self._listening(task_id, attempt) as event:
            for signal, wait_ms in ((name, timeout_ms), ("SIGKILL", KILL_WAIT_MS)):
                if wait_ms == 0:
                    continue
                with self._ends.asked(task_id, attempt):
                    send = partial(_send, self._marks, task_id, attempt, signal)
                    seen = await self._ends.ask(task_id, attempt, send)
                if seen.state is RunState.RUNNING:
                    seen = await self._end_of(task_id, attempt, event, wait_ms)
                if seen.state is not RunState.RUNNING:
                    return seen
        raise DriverFailed(
            "kill_failed",
            f"attempt {attempt} of task {task_id} still runs {KILL_WAIT_MS // 1000}s after SIGKILL",
            transient=True,
        )

    async def _end_of(
        self, task_id: TaskId, attempt: int, event: asyncio.Event, wait_ms: int
    ) -> Observation:
        """What it is when it has ended, or when the time is over."""
        deadline_ms = self._clock.monotonic_ms() + wait_ms
        while True:
            left_ms = max(0, deadline_ms - self._clock.monotonic_ms())
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(min(left_ms, STOP_LOOK_MS) / 1000):
                    await event.wait()
            event.clear()
            seen = await self._inspect(task_id, attempt)
            if seen.state is not RunState.RUNNING or self._clock.monotonic_ms() >= deadline_ms:
                return seen

    @contextlib.contextmanager
    def _listening(self, task_id: TaskId, attempt: int) -> Iterator[asyncio.Event]:
        """An event that is set when the engine says that the attempt ended."""
        event = asyncio.Event()
        waiting = self._waiting.setdefault((task_id, attempt), set())
        waiting.add(event)
        try:
            yield event
        finally:
            waiting.discard(event)
            if not waiting:
                self._waiting.pop((task_id, attempt), None)


def _send(marks: Marks, task_id: TaskId, attempt: int, name: str, client: Client) -> Observation:
    """What it is now; when it runs, the signal was sent. No name: the container's own."""
    inspected = containers.find(client, marks, task_id, attempt)
    if inspected is None:
        return gone(task_id, attempt)
    seen = marks.observe(inspected, task_id, attempt)
    if seen.state is RunState.RUNNING:
        containers.signal(client, seen.handle, name or containers.stop_signal(inspected))
    elif seen.state is RunState.GONE:
        containers.discard_unstarted(client, inspected)
    return seen
