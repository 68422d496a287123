"""Limit concurrent work without making short work wait for long work."""

import asyncio
import contextlib
import weakref
from collections.abc import AsyncIterator


class Turns:
    """A first-come, first-served limit on concurrent work.

    At most `recent_max` pieces of work that began within the last `turn_s` seconds run at once.
    Work that takes longer makes way for the next, and then counts only towards `total_max`.
    At most `owner_max` pieces of one owner run or are queued ahead of other owners' work.
    """

    def __init__(self, *, recent_max: int, total_max: int, owner_max: int, turn_s: float) -> None:
        self._recent = asyncio.Semaphore(recent_max)
        self._total = asyncio.Semaphore(total_max)
        self._owner_max = owner_max
        self._turn_s = turn_s
        self._shares = weakref.WeakValueDictionary[str, asyncio.Semaphore]()

    @contextlib.asynccontextmanager
    async def take(self, owner: str) -> AsyncIterator[None]:
        share = self._shares.setdefault(owner, asyncio.Semaphore(self._owner_max))
        async with share, self._total:
            await self._recent.acquire()
            with contextlib.ExitStack() as turn:
                turn.callback(self._recent.release)
                timer = asyncio.get_running_loop().call_later(self._turn_s, turn.close)
                turn.callback(timer.cancel)
                yield
