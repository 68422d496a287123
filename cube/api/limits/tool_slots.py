"""Queue slow requests to the engine or the repository, with operators in a queue of their own."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

T = TypeVar("T")


class ToolSlots:
    """A concurrency limit that applies separately to operators and to all other callers.

    Unlike Shares, it makes callers wait. In a single queue, a viewer's requests could delay an
    operator's move or restore until it timed out. Shares bounds the length of both queues.
    """

    def __init__(self, count: int) -> None:
        self._operators = asyncio.Semaphore(count)
        self._others = asyncio.Semaphore(count)
        self._tasks: set[asyncio.Task[Any]] = set()  # the event loop holds only weak references

    def of(self, *, is_operator: bool) -> asyncio.Semaphore:
        return self._operators if is_operator else self._others

    async def run(
        self, work: Callable[[], Awaitable[T]], timeout_s: float, *, is_operator: bool
    ) -> T:
        """Run `work` in a slot. Cancel it and raise TimeoutError after `timeout_s`, queueing included.

        Unlike asyncio.timeout(), this does not wait for the cancelled work to end, because a busy
        engine needs seconds to remove a helper container. The slot stays taken until then.
        """

        async def run_in_slot() -> T:
            async with self.of(is_operator=is_operator):
                return await work()

        task = asyncio.create_task(run_in_slot())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        try:
            async with asyncio.timeout(timeout_s):
                return await asyncio.shield(task)
        finally:
            task.cancel()
