"""Queue slow requests to the engine or the repository, with operators in a queue of their own."""

import asyncio
from collections.abc import Awaitable, Callable

from cube.asyncutil.background_tasks import BackgroundTasks


class ToolSlots:
    """A concurrency limit that applies separately to operators and to all other callers.

    Unlike Shares, it makes callers wait. In a single queue, a viewer's requests could delay an
    operator's move or restore until it timed out. Shares bounds the length of both queues.
    """

    def __init__(self, count: int) -> None:
        self._operators = asyncio.Semaphore(count)
        self._others = asyncio.Semaphore(count)
        self._tasks = BackgroundTasks()

    async def run[T](
        self, work: Callable[[], Awaitable[T]], timeout_s: float | None, *, is_operator: bool
    ) -> T:
        """Run `work` in a slot. Cancel it and raise TimeoutError after `timeout_s`, queueing included.

        Unlike asyncio.timeout(), this does not wait for the cancelled work to end, because a busy
        engine needs seconds to remove a helper container. The slot stays taken until then.
        """

        async def run_in_slot() -> T:
            async with self._operators if is_operator else self._others:
                return await work()

        task = self._tasks.start(run_in_slot())
        try:
            async with asyncio.timeout(timeout_s):
                return await asyncio.shield(task)
        finally:
            task.cancel()
