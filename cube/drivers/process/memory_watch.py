"""Poll for OOM kills that a task survives, since these would otherwise go unreported."""

import asyncio
from collections.abc import Callable, Iterable

from cube.drivers.process.attempts import Identity
from cube.drivers.process.host import oom_kills


class MemoryWatch:
    """A loop that watches the OOM kill counts of running task attempts.

    The `running` callback returns the running attempts, and the `directories` callback returns an
    attempt's cgroups. The `notify` callback is called once for each attempt whose count has grown
    since the last check.
    """

    def __init__(
        self,
        interval_ms: int,
        running: Callable[[], Iterable[Identity]],
        directories: Callable[[Identity], list[str]],
        notify: Callable[[Identity], None],
    ) -> None:
        self._interval_ms = interval_ms
        self._running = running
        self._directories = directories
        self._notify = notify
        self._counts: dict[Identity, int] = {}

    async def run(self) -> None:
        """Check the OOM kill counts periodically until cancelled."""
        while True:
            await asyncio.sleep(self._interval_ms / 1000)
            await self.check()

    async def check(self) -> None:
        """Check every running attempt once, reading one small file per attempt."""
        groups = {identity: self._directories(identity) for identity in self._running()}
        before, self._counts = self._counts, await asyncio.to_thread(_count, groups)
        for identity, count in self._counts.items():
            if count > before.get(identity, 0):
                self._notify(identity)


def _count(groups: dict[Identity, list[str]]) -> dict[Identity, int]:
    return {identity: oom_kills(directories) for identity, directories in groups.items()}
