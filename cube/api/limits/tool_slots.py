"""Queue slow requests to the engine or the repository, with operators in a queue of their own."""

from __future__ import annotations

import asyncio


class ToolSlots:
    """A concurrency limit that applies separately to operators and to all other callers.

    Unlike Shares, it makes callers wait. In a single queue, a viewer's requests could delay an
    operator's move or restore until it timed out. Shares bounds the length of both queues.
    """

    def __init__(self, count: int) -> None:
        self._operators = asyncio.Semaphore(count)
        self._others = asyncio.Semaphore(count)

    def of(self, *, is_operator: bool) -> asyncio.Semaphore:
        return self._operators if is_operator else self._others
