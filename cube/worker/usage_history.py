"""Keep a short history of the resource usage of this node's tasks."""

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

# At this rate, sampling fifty containers or processes costs 0.4 % of a core.
SAMPLE_INTERVAL_MS = 15_000
# number of samples kept per task, which covers ten minutes and takes about 8 KB
SAMPLES_PER_TASK = 40
TASKS_MAX = 500  # maximum number of tasks with a history; about 4 MB in total
_SLACK_MS = 1_000  # how early a sample may arrive and still be recorded

_PAST = msgspec.msgpack.Decoder(PastStats)


class UsageHistory:
    """A history of tasks' resource usage.

    The samples come from periodic sampling and from users' requests for statistics.
    """

    def __init__(self, sample: Callable[[Task], Awaitable[TaskStats]]) -> None:
        """Create the history.

        `sample` is a callback that samples a task and calls note(). It may raise DriverFailed.
        """
        self._sample = sample
        # samples are stored in encoded form, which needs only a fifth as much memory
        self._samples: dict[TaskId, deque[bytes]] = {}
        self._newest_ms: dict[TaskId, int] = {}

    def note(self, task: Task, stats: TaskStats) -> None:
        since_ms = stats.at_ms - self._newest_ms.get(task.id, 0)
        # a negative elapsed time means that the clock was set back
        if 0 <= since_ms < SAMPLE_INTERVAL_MS - _SLACK_MS:
            return
        if task.id not in self._samples and len(self._samples) >= TASKS_MAX:
            return
        self._newest_ms[task.id] = stats.at_ms
        samples = self._samples.setdefault(task.id, deque(maxlen=SAMPLES_PER_TASK))
        samples.append(msgspec.msgpack.encode(PastStats(task.attempt, stats)))

    def of(self, task: Task) -> tuple[PastStats, ...]:
        """Return the task's recorded samples, oldest first."""
        return tuple(map(_PAST.decode, self._samples.get(task.id, ())))

    async def run(self, tasks: Callable[[], Sequence[Task]]) -> None:
        """Sample the running tasks until cancelled. `tasks` returns all tasks of this node.

        Tasks are sampled one at a time, spread over the interval. A slow engine lowers the sampling
        rate.
        """
        while True:
            running = [task for task in tasks() if task.state is TaskState.RUNNING][:TASKS_MAX]
            running_ids = {task.id for task in running}
            for task_id in self._samples.keys() - running_ids:
                del self._samples[task_id], self._newest_ms[task_id]
            for task in running:
                with contextlib.suppress(DriverFailed):  # the task has ended, or its engine is down
                    await self._sample(task)
                await asyncio.sleep(SAMPLE_INTERVAL_MS / 1000 / len(running))
            if not running:
                await asyncio.sleep(SAMPLE_INTERVAL_MS / 1000)
