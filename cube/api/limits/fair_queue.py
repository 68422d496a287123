"""Work beside the event loop that requests ask for: one piece at a time, and nobody's queue is endless.

Threads of one process take turns: two pieces at once would take twice as long each, and leave the loop
half as many turns.

A caller who already waits for enough is refused with 503. Cost: with --insecure everybody is one caller.
`scripts/bench doors_loop` measures what a viewer's worst requests do to the event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

from cube.api.errors import Problem

READING_BYTES_MAX = (
    2 << 20
)  # of one caller's texts: four of the longest, or a thousand ordinary jobs
THINKING_MAX = 8  # plans, explanations and the like that one caller waits for


class FairQueue:
    """Callers have turns: who asks for much waits for himself, and others for one piece of his."""

    def __init__(self, own_max: int) -> None:
        self._own_max = own_max
        self._turn = asyncio.Lock()
        self._own: dict[str, _Own] = {}

    @contextlib.asynccontextmanager
    async def turn(self, caller: str, size: int = 1) -> AsyncIterator[None]:
        """Nobody else's work goes on inside. `size` is in the unit of `own_max`. Raises Problem at once
        when the caller waits for enough already."""
        own = self._own.setdefault(caller, _Own())
        if own.size and own.size + size > self._own_max:
            raise Problem("overloaded", "this node is still busy with your earlier requests")
        own.size += size
        try:
            async with own.turn, self._turn:
                yield
        finally:
            own.size -= size
            if not own.size:
                del self._own[caller]


class _Own:
    """What one caller waits for."""

    def __init__(self) -> None:
        self.size = 0
        self.turn = asyncio.Lock()
