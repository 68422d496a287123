"""An event loop whose clock jumps forward whenever all tasks are waiting.

Long sleeps finish instantly and every run is deterministic. Work that is handed to a thread is done
at once instead. Sockets and subprocesses are not supported.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

# the wall-clock time that corresponds to event loop time 0
from tests.support.builders import START_MS


class _JumpingSelector:
    """A selector that advances the loop's clock to the next timer instead of waiting."""

    def __init__(self, loop: VirtualLoop) -> None:
        self._loop = loop

    def select(self, timeout: float | None) -> list[Any]:
        if timeout is None:
            raise RuntimeError("deadlock: nobody will ever do anything again")
        self._loop.virtual_s += max(0.0, timeout)
        return []


class VirtualLoop(asyncio.BaseEventLoop):
    def __init__(self) -> None:
        super().__init__()
        self.virtual_s = 0.0
        self._clock_resolution = 1e-9
        self._selector = _JumpingSelector(self)

    def time(self) -> float:
        return self.virtual_s

    def run_in_executor[T](  # type: ignore[override]
        self, executor: object, func: Callable[..., T], *args: Any
    ) -> asyncio.Future[T]:
        async def call() -> T:
            return func(*args)

        return self.create_task(call())

    def _process_events(self, event_list: list[Any]) -> None:
        pass

    def _write_to_self(self) -> None:
        pass


class VirtualClock:
    """A cube.ports.clock.Clock that reads the running event loop's time."""

    def now_ms(self) -> int:
        return START_MS + self.monotonic_ms()

    def monotonic_ms(self) -> int:
        # Round instead of truncating, so that a 20 ms timer does not appear to fire at 19 ms.
        return round(asyncio.get_running_loop().time() * 1000)


def run_virtual[T](main: Coroutine[Any, Any, T]) -> T:
    """Run `main` in virtual time, cancel any leftover tasks, and return its result."""
    loop = VirtualLoop()
    failures: list[dict[str, Any]] = []
    loop.set_exception_handler(lambda _, context: failures.append(context))
    try:
        result = loop.run_until_complete(main)
        leftover = asyncio.all_tasks(loop)
        for task in leftover:
            task.cancel()
        if leftover:
            loop.run_until_complete(asyncio.gather(*leftover, return_exceptions=True))
    finally:
        loop.close()
    assert not failures, failures
    return result
