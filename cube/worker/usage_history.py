"""What this node's tasks used over the last minutes: who looks at one sees more than this moment."""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Awaitable, Callable, Sequence

import msgspec

from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from cube.model.launch import TaskStats
from cube.model.lifecycle import TaskState
from cube.model.task import Task
from cube.ports.cluster import PastStats

# Fifty tasks cost a node 0.4 % of a core, containers and processes alike.
EVERY_MS = 15_000
KEPT = 40  # of each task: ten minutes, 8 KB
TASKS_MAX = 500  # 4 MB
_SLACK_MS = 1_000  # a look that is so much early counts as one of these

_PAST = msgspec.msgpack.Decoder(PastStats)


class UsageHistory:
    """Looks at running tasks by itself, and remembers the looks of others."""

    def __init__(self, look: Callable[[Task], Awaitable[TaskStats]]) -> None:
        """`look` calls note(). Raises DriverFailed."""
        self._look = look
        self._known: dict[TaskId, deque[bytes]] = {}  # encoded: a fifth of the objects' size
        self._newest_ms: dict[TaskId, int] = {}

    def note(self, task: Task, stats: TaskStats) -> None:
        since_ms = stats.at_ms - self._newest_ms.get(task.id, 0)
        if 0 <= since_ms < EVERY_MS - _SLACK_MS:  # below zero: the clock was corrected
            return
        if task.id not in self._known and len(self._known) >= TASKS_MAX:
            return
        self._newest_ms[task.id] = stats.at_ms
        kept = self._known.setdefault(task.id, deque(maxlen=KEPT))
        kept.append(msgspec.msgpack.encode(PastStats(task.attempt, stats)))

    def of(self, task: Task) -> tuple[PastStats, ...]:
        """Oldest first."""
        return tuple(map(_PAST.decode, self._known.get(task.id, ())))

    async def run(self, tasks: Callable[[], Sequence[Task]]) -> None:
        """`tasks`: all of this node. One at a time, spread over the time between two looks: an engine that
        is slow makes them rarer."""
        while True:
            running = [task for task in tasks() if task.state is TaskState.RUNNING][:TASKS_MAX]
            there = {task.id for task in running}
            for gone in self._known.keys() - there:
                del self._known[gone], self._newest_ms[gone]
            for task in running:
                with contextlib.suppress(DriverFailed):  # it has ended, or its engine is away
                    await self._look(task)
                await asyncio.sleep(EVERY_MS / 1000 / len(running))
            if not running:
                await asyncio.sleep(EVERY_MS / 1000)
