"""Tell the worker what the state means for the tasks of jobs with their own `max_loss`.

The scheduler applies `depends_on` only to first starts and updates. But a failover, a restore or an
expired lease starts a whole project again, so the worker keeps that order too, for a limited time.
"""

from collections.abc import Collection, Iterator, Sequence

import msgspec

from cube.data.protection.project_leases import needing_project_lease
from cube.data.specs.plan import stores_joined_data, streamed_volume
from cube.model.cluster import ClusterState, Job
from cube.model.ids import JobId, TaskId
from cube.model.job import RestartCondition
from cube.model.lifecycle import INTERRUPTED, VOLUME_HELD, Desired, Health, TaskState
from cube.model.task import Task
from cube.worker.core.local_task import BEFORE_ENDING, LocalTask, Phase

# How long a task waits for its dependencies, by restart policy. The wait is limited because the
# task may be useful without them.
PATIENCE_MS = {
    RestartCondition.ALWAYS: 0,  # Docker also starts these in any order after a power cut
    RestartCondition.ON_FAILURE: 60_000,
    RestartCondition.NEVER: 600_000,  # the task is not restarted if it starts too early
}
DEPENDENCY_POLL_MS = 250


class Dependency(msgspec.Struct, frozen=True):
    """A service of the same job that should be running, or even healthy, before a task starts."""

    group: str
    needs_health: bool
    is_away: bool  # according to the state


class Projects(msgspec.Struct, frozen=True):
    """The facts about a node's tasks that may change although their records do not."""

    leased: frozenset[TaskId] = frozenset()  # the tasks that should have a project lease
    # When a service with data last came up. Other services may have been crashing while it was
    # down, and their restart delay could otherwise prolong a failover by as much as a minute.
    data_up_at_ms: dict[JobId, int] = {}
    dependencies: dict[tuple[JobId, str], tuple[Dependency, ...]] = {}  # by job and group


def projects_of(state: ClusterState, tasks: Sequence[Task]) -> Projects:
    jobs = filter(None, map(state.jobs.get, {task.job_id for task in tasks}))
    projects = {job.id: job for job in jobs if job.spec.max_loss_ms}
    groups = {(task.job_id, task.group) for task in tasks if task.job_id in projects}
    by_job = {id_: state.tasks_of_job(id_) for id_ in projects}
    return Projects(
        needing_project_lease(state, tasks),
        {job.id: _data_up_at_ms(state, job, by_job[job.id]) for job in projects.values()},
        {
            (id_, name): tuple(_dependencies(projects[id_], by_job[id_], name))
            for id_, name in groups
        },
    )


def awaited_service(projects: Projects, local: LocalTask, tasks: Collection[LocalTask]) -> str:
    """Return the name of a dependency that the task should wait for before it starts, or ""."""
    if local.task is None or local.may_run or local.failure or local.phase not in BEFORE_ENDING:
        return ""
    job_id = local.task.job_id
    for dependency in projects.dependencies.get((job_id, local.task.group), ()):
        # The state does not yet show what this node has stopped while it had no leader.
        is_starting = [
            one.phase is not Phase.RUNNING
            or (dependency.needs_health and one.view.health is Health.UNKNOWN)
            for one in tasks
            if one.task and (one.task.job_id, one.task.group) == (job_id, dependency.group)
            if one.phase in BEFORE_ENDING and not one.quick_restarts
        ]
        if dependency.is_away or (is_starting and all(is_starting)):
            return dependency.group
    return ""


def _dependencies(job: Job, tasks: Sequence[Task], name: str) -> Iterator[Dependency]:
    """Yield a group's dependencies.

    A migration does not run again, so yield the migration's own dependencies in its place.
    """
    groups = job.spec.groups
    dependents = [name] if name in groups else []
    for dependent in map(groups.__getitem__, dependents):
        for entry in dependent.depends_on:
            other = entry.removeprefix(f"{job.name}/")
            if other in dependents or other not in groups or not groups[other].count:
                continue
            if groups[other].one_shot:
                dependents.append(other)
                continue
            needs_health = entry not in dependent.depends_on_started
            own = [task for task in tasks if task.group == other]
            yield Dependency(other, needs_health, _is_away(own, needs_health))


def _is_away(tasks: Sequence[Task], needs_health: bool) -> bool:
    """Return True if a service is lost or starting, as opposed to up, broken or finished."""
    if live := [task for task in tasks if task.live]:
        return all(
            task.state is not TaskState.RUNNING or (needs_health and task.health is Health.UNKNOWN)
            for task in live
        ) and not all(map(_follows_crash, live))
    last = max(tasks, key=lambda task: task.fence, default=None)
    return last is None or last.state is TaskState.LOST or last.desired is not Desired.RUN


def _data_up_at_ms(state: ClusterState, job: Job, tasks: Sequence[Task]) -> int:
    times_ms = (
        task.serving_since_ms
        for task in tasks
        if task.is_up
        if stores_joined_data(state, job, task.group) or streamed_volume(job, task.group)
        if not _follows_crash(task)  # two broken services would keep restarting each other
    )
    return max(times_ms, default=0)


def _follows_crash(task: Task) -> bool:
    reasons = {entry.reason for entry in task.history if entry.attempt == task.attempt}
    return task.attempt > 1 and reasons.isdisjoint((INTERRUPTED, VOLUME_HELD))
