"""Decide how long a deployment watches each of a group's tasks before it relies on them.

A `min_healthy` from the job file applies in full to every task. The default applies in full only
where it buys something:

- The first replacement in a group must serve for `min_healthy` before the next task is replaced. A
  release that crashes within that time therefore takes down only one replica.
- That task proves the release. The others follow as soon as the previous one is up, and are watched
  for PROVEN_WATCH_MS.
- Groups that depend on the group start their own replacements as soon as its tasks are up.
- A job's first version has nothing to roll back to, and more tasks of an unchanged group run
  nothing new. These are watched only for an exit right after the start. Without health checks, one
  of them must still serve for `min_healthy`, because a program may load for a while and then crash.

Nothing is shortened once one of the group's tasks has stumbled in this deployment, and a task that
has crashed must run for twice as long as it did before. Tasks that keep data may be members of a
quorum, which need time to catch up, so they are never replaced faster.
"""

import functools
from collections.abc import Sequence
from typing import NamedTuple

from cube.data.volumes.task_volumes import anonymous_volumes_of
from cube.model.cluster import ClusterState, Job
from cube.model.deployment import Deployment, DeploymentStatus, start_watch_ms
from cube.model.job import GroupSpec, MountType
from cube.model.lifecycle import Health, TaskState
from cube.model.reasons import TaskReason
from cube.model.task import Task
from cube.scheduler.completions import up_to_date
from cube.scheduler.rollout import settled_at_ms

PROVEN_WATCH_MS = 6_000
UNCHECKED_UP_MS = 2_000  # a task without health checks counts as up after this long


class Milestones(NamedTuple):
    """The times from which a task that keeps serving no longer holds something up."""

    up_ms: int  # the updates of dependent groups
    next_ms: int  # the group's next replacement
    settled_ms: int  # the deployment's success


class GroupWatch:
    """The milestones of one group's tasks. `tasks` are all tasks of the group."""

    def __init__(self, state: ClusterState, job: Job, name: str, tasks: Sequence[Task]) -> None:
        self._state = state
        self._job = job
        self._name = name
        self._group = job.spec.groups[name]
        self._tasks = tasks

    def milestones(self, task: Task) -> Milestones | None:
        """Return the task's milestones, or None if it is not serving or must run to completion."""
        if exit_ms := task.attempt > 1 and task.clean_exit_at_ms:
            return Milestones(exit_ms, exit_ms, exit_ms)  # it may never run for `min_healthy`
        full_ms = settled_at_ms(self._group, task)
        if full_ms is None:
            return None
        if not self._may_shorten:
            full_ms = max(full_ms, self._recovered_ms(task))
            return Milestones(full_ms, full_ms, full_ms)
        is_checked = task.health is Health.HEALTHY
        since_ms = task.serving_since_ms
        if self._is_new_release:
            settled_ms = max(self._proven_ms, since_ms + PROVEN_WATCH_MS)
        else:
            settled_ms = max(since_ms, task.started_at_ms + start_watch_ms(is_checked))
            if not is_checked:
                settled_ms = max(settled_ms, self._proven_ms)
        if self._keeps_data:
            return Milestones(full_ms, full_ms, settled_ms if self._is_first else full_ms)
        up_ms = since_ms + (0 if is_checked else UNCHECKED_UP_MS)
        return Milestones(up_ms, max(self._proven_ms, up_ms), settled_ms)

    def _recovered_ms(self, task: Task) -> int:
        """Return when a task that has crashed in this deployment has clearly run for longer."""
        deployment = self._job.deployment
        if deployment is None or not deployment.is_open or task.attempt == 1:
            return 0
        uptime_ms = _longest_uptime_ms(task, deployment.created_at_ms)
        return task.started_at_ms + min(2 * uptime_ms, self._group.update.deadline_ms // 2)

    @functools.cached_property
    def _may_shorten(self) -> bool:
        deployment = self._job.deployment
        if not self._group.update.is_adaptive or deployment is None:
            return False
        if deployment.status is not DeploymentStatus.RUNNING:
            return False
        if not self._is_first:
            base = self._job.spec_of(deployment.from_version)
            if base is None:
                return False  # an earlier version has failed
            # A running task stays healthy until its new checks have failed, which takes time.
            if not self._is_new_release and self._group.changes_checks_of(base.groups[self._name]):
                return False
        return not any(_has_stumbled(task, deployment) for task in self._current)

    @functools.cached_property
    def _current(self) -> list[Task]:
        return [task for task in self._tasks if up_to_date(self._job, task)]

    @property
    def _is_first(self) -> bool:
        return len(self._job.deployments) == 1

    @functools.cached_property
    def _is_new_release(self) -> bool:
        """Return True if an update has changed the group's containers or added the group."""
        job = self._job
        base = job.deployments[-1].from_version
        return not self._is_first and not job.same_container(self._name, base, job.version)

    @functools.cached_property
    def _proven_ms(self) -> int:
        """Return when the first up-to-date task will have served for `min_healthy`."""
        since = [task.serving_since_ms for task in self._current if task.live and task.serving]
        return min(since, default=0) + self._group.update.min_healthy_ms

    @functools.cached_property
    def _keeps_data(self) -> bool:
        return self._group.forbids_overlap or any(
            mounts_data(self._state, self._group, task) for task in self._tasks
        )


def mounts_data(state: ClusterState, group: GroupSpec, task: Task) -> bool:
    """Return True if the task can write to storage that outlives it."""
    writable = (mount for mount in group.mounts if not mount.read_only)
    return bool(anonymous_volumes_of(state, task)) or any(
        mount.is_engine_volume or mount.type is MountType.BIND for mount in writable
    )


def _longest_uptime_ms(task: Task, since_ms: int) -> int:
    """Return the longest run among the attempts that started since then and ended by themselves."""
    start = None
    longest_ms = 0
    for entry in task.history:
        if entry.state is TaskState.RUNNING:
            start = start or entry
        elif start is not None:
            if start.at_ms >= since_ms and start.attempt > task.restart_after:
                longest_ms = max(longest_ms, entry.at_ms - start.at_ms)
            start = None
    return longest_ms


def _has_stumbled(task: Task, deployment: Deployment) -> bool:
    """Return True if the task has exited or failed a health check during the deployment."""
    if max(task.state_at_ms, task.health_at_ms) < deployment.created_at_ms:
        return False
    return (
        task.attempt > 1
        or task.state is TaskState.FAILED
        or (task.live and (task.has_lost_health or task.reason == TaskReason.CHECK_FAILING))
    )
