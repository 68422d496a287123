"""Share one run of slow work among requests, and keep its result for a while."""

import asyncio
from collections.abc import Awaitable, Callable, Hashable

from cube.asyncutil.background_tasks import BackgroundTasks
from cube.ports.clock import Clock


class Latest[T]:
    """The latest result of work that runs once at a time, and goes on if its caller stops waiting."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._tasks = BackgroundTasks()
        self._known: tuple[Hashable, T, int] | None = None

    def put(self, key: Hashable, value: T) -> T:
        self._known = key, value, self._clock.monotonic_ms()
        return value

    def last(self) -> tuple[T, int] | None:
        """Return the latest result for any key, with its age."""
        if self._known is None:
            return None
        return self._known[1], self._clock.monotonic_ms() - self._known[2]

    async def get(self, key: Hashable, age_ms_max: int, work: Callable[[], Awaitable[T]]) -> T:
        """Return a recent result for `key`, or else the result of `work`."""
        while running := [task for task in self._tasks if not task.done()]:
            await asyncio.wait(running)
        if self._known is not None:
            known_key, value, at_ms = self._known
            if known_key == key and self._clock.monotonic_ms() - at_ms < age_ms_max:
                return value

        async def run() -> T:
            return self.put(key, await work())

        return await asyncio.shield(self._tasks.start(run()))

    async def close(self) -> None:
        await self._tasks.close()
