"""Deduplicate concurrent requests for the same work, so that it runs only once."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from cube.asyncutil.background_tasks import BackgroundTasks


class SingleFlight[K, T]:
    """A set of running tasks with at most one task per key.

    Callers should wait with asyncio.wait or asyncio.shield, so that they do not cancel the task for
    other waiters.
    """

    def __init__(self) -> None:
        self._tasks: dict[K, asyncio.Task[T]] = {}
        self._running = BackgroundTasks()

    def __len__(self) -> int:
        return len(self._tasks)

    def __contains__(self, key: K) -> bool:
        return key in self._tasks

    def begin(self, key: K, work: Callable[[], Coroutine[Any, Any, T]]) -> asyncio.Task[T]:
        """Return the running task for `key`, or start `work` if there is none."""
        task = self._tasks.get(key)
        if task is None:
            task = self._tasks[key] = self._running.start(work(), name=f"once {key}")
            task.add_done_callback(lambda _: self._tasks.pop(key))
        return task

    async def close(self) -> None:
        """Cancel all tasks and wait for them to finish."""
        await self._running.close()
