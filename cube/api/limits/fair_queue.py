"""Run the slow work of requests on a thread, one item at a time, with a bounded queue per caller.

Threads in one process share the GIL, so two concurrent items would each take twice as long and
halve the event loop's share of the CPU.

A caller whose queue is full gets a 503. The drawback is that with --insecure all clients count as
one caller. `scripts/bench api_blocking` measures how a viewer's most expensive requests affect the
event loop.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator

from cube.api.errors import Problem

# limit on each caller's queued input; enough for four large jobs or a thousand
# typical jobs
READING_BYTES_MAX = 2 << 20
# maximum number of plans, explanations and similar requests that one caller may queue
QUEUED_PLANS_MAX = 8


class FairQueue:
    """A round-robin queue in which a busy caller delays any other caller by at most one item."""

    def __init__(self, own_max: int) -> None:
        self._own_max = own_max
        self._turn = asyncio.Lock()
        self._queues: dict[str, _CallerQueue] = {}

    @contextlib.asynccontextmanager
    async def turn(self, caller: str, size: int = 1) -> AsyncIterator[None]:
        """Wait for the caller's turn, and prevent other work from running until the block exits.

        `size` counts towards the caller's queue limit, `own_max`, and has the same unit. Raise
        Problem immediately if the caller's queue is full.
        """
        queue = self._queues.setdefault(caller, _CallerQueue())
        if queue.size and queue.size + size > self._own_max:
            raise Problem("overloaded", "this node is still busy with your earlier requests")
        queue.size += size
        try:
            async with queue.turn, self._turn:
                yield
        finally:
            queue.size -= size
            if not queue.size:
                del self._queues[caller]


class _CallerQueue:
    """The queued work of one caller."""

    def __init__(self) -> None:
        self.size = 0
        self.turn = asyncio.Lock()
