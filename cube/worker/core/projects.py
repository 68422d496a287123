"""Tell the worker what the state means for the tasks of jobs with their own `max_loss`."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from cube.model.cluster import ClusterState, Job
from cube.model.ids import JobId, TaskId
from cube.model.leases import needing_project_lease
from cube.model.lifecycle import INTERRUPTED, VOLUME_HELD
from cube.model.projects import streamed_volume
from cube.model.task import Task


class Projects(msgspec.Struct, frozen=True):
    """The facts about a node's tasks that may change although their records do not."""

    leased: frozenset[TaskId] = frozenset()  # the tasks that should have a project lease
    # When a service with data last came up. The others may have been crashing for lack of it, and
    # their restart delay must not add up to a minute to a failover.
    data_up_at_ms: dict[JobId, int] = {}


def projects_of(state: ClusterState, tasks: Sequence[Task]) -> Projects:
    jobs = filter(None, map(state.jobs.get, {task.job_id for task in tasks}))
    return Projects(
        needing_project_lease(state, tasks),
        {job.id: _data_up_at_ms(state, job) for job in jobs if job.spec.max_loss_ms},
    )


def _data_up_at_ms(state: ClusterState, job: Job) -> int:
    times_ms = (
        task.serving_since_ms
        for task in state.tasks_of_job(job.id)
        if task.is_up and (task.has_project_lease or streamed_volume(job, task.group))
        if not _follows_crash(task)  # two broken services would keep restarting each other
    )
    return max(times_ms, default=0)


def _follows_crash(task: Task) -> bool:
    reasons = {entry.reason for entry in task.history if entry.attempt == task.attempt}
    return task.attempt > 1 and reasons.isdisjoint((INTERRUPTED, VOLUME_HELD))
