"""Finds out that the kernel has killed processes of a task that goes on: nobody tells."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable

from cube.drivers.process.attempts import Identity
from cube.drivers.process.host import oom_kills


class MemoryWatch:
    """`running`: identities of what runs now. `directories`: their control groups. `tell` is called once
    for each attempt whose count has grown since the last look."""

    def __init__(
        self,
        look_ms: int,
        running: Callable[[], Iterable[Identity]],
        directories: Callable[[Identity], list[str]],
        tell: Callable[[Identity], None],
    ) -> None:
        self._look_ms = look_ms
        self._running, self._directories, self._tell = running, directories, tell
        self._counts: dict[Identity, int] = {}

    async def run(self) -> None:
        """For ever."""
        while True:
            await asyncio.sleep(self._look_ms / 1000)
            await self.look()

    async def look(self) -> None:
        """Once at all: one small file each."""
        groups = {identity: self._directories(identity) for identity in self._running()}
        before, self._counts = self._counts, await asyncio.to_thread(_count, groups)
        for identity, count in self._counts.items():
            if count > before.get(identity, 0):
                self._tell(identity)


def _count(groups: dict[Identity, list[str]]) -> dict[Identity, int]:
    return {identity: oom_kills(directories) for identity, directories in groups.items()}
