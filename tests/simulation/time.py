"""Virtual time for a cluster: one global order of events, and an event loop for each process.

A killed process never runs again, not even its `finally` blocks. A paused process catches up when
it resumes. Nothing waits in real time and executor calls run inline, so a run is a pure function of
its seed.
"""

import asyncio
import contextvars
import heapq
from asyncio.events import _set_running_loop
from collections import deque
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any

Callback = Callable[..., object]
# inheriting from BaseEventLoop keeps the type checker from complaining about unimplemented methods
if TYPE_CHECKING:
    _EventLoop = asyncio.BaseEventLoop
else:
    _EventLoop = asyncio.AbstractEventLoop


class Handle:
    """A minimal replacement for asyncio's Handle and TimerHandle, kept small for speed."""

    __slots__ = ("args", "callback", "context", "loop", "when_s")

    def __init__(
        self,
        loop: ProcessLoop,
        callback: Callback,
        args: tuple[object, ...],
        context: contextvars.Context | None,
        when_s: float,
    ) -> None:
        self.loop = loop
        self.callback: Callback | None = callback
        self.args = args
        self.context = context or loop.context
        self.when_s = when_s

    def cancel(self) -> None:
        self.callback = None
        self.args = ()

    def cancelled(self) -> bool:
        return self.callback is None

    def when(self) -> float:
        return self.when_s


class Time:
    """The clock and event queue that all loops share. `on_error` receives uncaught exceptions."""

    def __init__(self, on_error: Callable[[str, dict[str, Any]], None]) -> None:
        self.now_s = 0.0
        self.skipped_ms = 0  # idle time that has passed on every wall clock, but on no timer
        self.events = 0
        self.on_error = on_error
        self.tasks = 0
        self.is_over = False
        self._ready: deque[Handle] = deque()
        self._timers: list[tuple[float, int, Handle]] = []
        self._order = 0

    def soon(self, handle: Handle) -> None:
        self._ready.append(handle)

    def later(self, handle: Handle) -> None:
        self._order += 1
        heapq.heappush(self._timers, (handle.when_s, self._order, handle))

    def run(self) -> None:
        """Process events until `is_over` is set."""
        ready, timers = self._ready, self._timers
        current: ProcessLoop | None = None
        try:
            while not self.is_over:
                if not ready:
                    if not timers:
                        raise RuntimeError("nothing will ever happen again")
                    self.now_s = max(self.now_s, timers[0][0])
                    while timers and timers[0][0] <= self.now_s:
                        ready.append(heapq.heappop(timers)[2])
                for _ in range(len(ready)):
                    handle = ready.popleft()
                    callback, loop = handle.callback, handle.loop
                    if callback is None or loop.is_killed:
                        continue
                    if loop.held is not None:
                        loop.held.append(handle)
                        continue
                    if loop is not current:
                        current = loop
                        _set_running_loop(loop)
                    self.events += 1
                    try:
                        handle.context.run(callback, *handle.args)
                    except Exception as error:  # noqa: BLE001 - must not stop the loop
                        self.on_error(loop.name, {"exception": error})
        finally:
            _set_running_loop(None)


class _Task(asyncio.Task[Any]):
    """A task that is hashed by its sequence number, which makes set iteration order deterministic."""

    def __init__(self, number: int, coro: Coroutine[Any, Any, Any], **options: Any) -> None:
        self._number = number
        super().__init__(coro, **options)

    def __hash__(self) -> int:
        return self._number

    def __eq__(self, other: object) -> bool:
        return self is other


class ProcessLoop(_EventLoop):
    """The event loop of one process."""

    def __init__(self, time: Time, name: str) -> None:
        self._time = time
        self.name = name
        self.context = contextvars.Context()
        self.is_killed = False
        self.held: list[Handle] | None = None  # callbacks deferred while the process is paused
        self._unfinished: set[asyncio.Task[Any]] = set()

    def kill(self) -> None:
        """Stop the loop permanently.

        The loop keeps references to unfinished tasks, because garbage collection would run their
        cleanup code at an unpredictable time.
        """
        self.is_killed = True
        self._unfinished = asyncio.all_tasks(self)

    def pause(self) -> None:
        self.held = []

    def resume(self) -> None:
        held, self.held = self.held, None
        for handle in held or ():
            self._time.soon(handle)

    # The asyncio event loop interface

    def time(self) -> float:
        return self._time.now_s

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return True

    def is_closed(self) -> bool:
        return self.is_killed

    def call_soon(  # type: ignore[override]
        self, callback: Callback, *args: Any, context: contextvars.Context | None = None
    ) -> Handle:
        handle = Handle(self, callback, args, context, 0.0)
        self._time.soon(handle)
        return handle

    call_soon_threadsafe = call_soon  # type: ignore[assignment]

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callback, *args: Any, context: Any = None
    ) -> Handle:
        return self.call_at(self._time.now_s + delay, callback, *args, context=context)

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callback, *args: Any, context: Any = None
    ) -> Handle:
        handle = Handle(self, callback, args, context, when)
        self._time.later(handle)
        return handle

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(  # type: ignore[override]
        self, coro: Coroutine[Any, Any, Any], *, name: str | None = None, context: Any = None
    ) -> asyncio.Task[Any]:
        self._time.tasks += 1
        return _Task(self._time.tasks, coro, loop=self, name=name or "task", context=context)

    def run_in_executor(  # type: ignore[override]
        self, executor: object, func: Callable[..., Any], *args: Any
    ) -> asyncio.Future[Any]:
        """Call `func` inline, but deliver its result asynchronously as a real executor would."""
        future = self.create_future()
        try:
            result = func(*args)
        except Exception as error:  # noqa: BLE001 - passed to the awaiting task
            self.call_soon(_settle, future, None, error)
        else:
            self.call_soon(_settle, future, result, None)
        return future

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if not self.is_killed:
            self._time.on_error(self.name, context)


def _settle(future: asyncio.Future[Any], result: object, error: Exception | None) -> None:
    if future.done():
        return
    if error is None:
        future.set_result(result)
    else:
        future.set_exception(error)
