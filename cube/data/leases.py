"""Compute how long a leased task can keep running after its node was last heard from.

See cube/scheduler/singleton.py. The state machine uses these constants too, so changing them
requires a new feature level (levels.py).

A lease comes from the task's group, or is a *project lease*, which a job's own `max_loss` gives to
the tasks that use its joined data, including those of other jobs.

A running task may gain or lose a project lease. The leader relies only on
Task.has_project_lease, and the node enforces the lease whenever that flag may be set: it is set when
the task is placed or after its guard has started, and the guard ends after it has been cleared.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from msgspec.structs import replace

from cube.data.guests import is_protected_guest
from cube.data.projects import parts_of, stores_joined_data
from cube.data.volume_claims import records_named
from cube.data.volume_sets import VolumeSet, jobs_of_set, set_or_alone, sets_of_task
from cube.model.cluster import ClusterState, Job, Node
from cube.model.cluster_warnings import WarningText
from cube.model.ids import JobId, NodeId, TaskId
from cube.model.job import GroupSpec, JobSpec, OnPartition
from cube.model.storage.volumes import volumes_of
from cube.model.task import Task
from cube.model.units import format_duration

# Maximum relative clock drift, in parts per thousand. Quartz drifts by at most 0.1, and NTP slews
# by up to 0.5 on each side.
CLOCK_DRIFT_PER_MILLE = 10
# Allowance for the delay in killing a task: late timers on a busy node, the supervisor's 250 ms
# poll interval, and several rounds of signals.
LATENESS_MS = 2_000
# A project lease is as long as it can be without delaying a failover (projects.FAILOVER_AFTER_MS).
PROJECT_LOST_AFTER_MS = 22_000
PROJECT_STOP_TIMEOUT_MS_MAX = 5_000


def with_project_lease(group: GroupSpec) -> GroupSpec:
    """Return a copy of the group with the terms of a project lease.

    The shortened stop timeout applies only when the lease expires.
    """
    return replace(
        group,
        on_partition=OnPartition.STOP,
        lost_after_ms=group.lost_after_ms if group.is_leased else PROJECT_LOST_AFTER_MS,
        stop_timeout_ms=min(group.stop_timeout_ms, PROJECT_STOP_TIMEOUT_MS_MAX),
    )


def needing_project_lease(state: ClusterState, tasks: Sequence[Task]) -> frozenset[TaskId]:
    """Return the ids of those tasks that should have a project lease."""
    return frozenset(task.id for task in tasks if _needs_project_lease(state, task))


def _needs_project_lease(state: ClusterState, task: Task) -> bool:
    job = owner_of_volumes(state, task)
    if job is None or task.released or task.is_standby:
        return False
    if stores_joined_data(state, job, task.group):
        return True
    sets = sets_of_task(state, task) if job.id in state.volumes else ()
    return any(
        _has_joined_slot(state, job, volume_set) or is_protected_guest(state, volume_set, job.id)
        for volume_set in sets
    )


def starts_with_project_lease(state: ClusterState, job: Job, name: str, group: GroupSpec) -> bool:
    """Return True if a new task of the group is likely to need a project lease.

    Its node corrects a wrong guess, but a host that has just died cannot. A task without a lease
    would then prevent the failover.
    """
    places = {
        (record.node_id, volume)
        for volume in volumes_of(group)
        for record in records_named(state, volume)
        if record.job_id != job.volumes_id
    }
    return stores_joined_data(state, job, name) or any(
        is_protected_guest(state, set_or_alone(state, *place), job.volumes_id) for place in places
    )


def lease_rules_index(state: ClusterState, task: Task) -> int:
    """Return the index of the last change to a job that decides whether the task needs a lease."""
    jobs = [job for found in sets_of_task(state, task) for job in jobs_of_set(state, found)]
    own = owner_of_volumes(state, task) or state.jobs[task.job_id]
    return max(job.modified_index for job in (own, *jobs))


def owner_of_volumes(state: ClusterState, task: Task) -> Job | None:
    """Return the task's job, or the parent of a one-off or a cron run."""
    job = state.jobs.get(task.job_id)
    return job and state.jobs.get(job.volumes_id)


def _has_joined_slot(state: ClusterState, job: Job, volume_set: VolumeSet) -> bool:
    """Return True if the set has joined data, which tasks of an earlier version may also use."""
    return any(
        job_id == job.id and stores_joined_data(state, job, group)
        for job_id, group, _ in volume_set.slots
    )


def project_loss_ms(spec: JobSpec) -> tuple[int, int]:
    """Return the longest span of writes lost if a project's host dies, and if it is cut off.

    A host that is cut off keeps accepting writes until its leases expire. The second value is
    rounded up to a whole second, and covers every group that may turn out to have joined data.
    """
    groups = (spec.groups[name] for name, part in parts_of(spec).items() if not part.exemption)
    lease_ms = max((stopped_within_ms(with_project_lease(group)) for group in groups), default=0)
    return spec.max_loss_ms, -(-(spec.max_loss_ms + lease_ms) // 1000) * 1000


def lost_after_ms(state: ClusterState, task: Task) -> int | None:
    """Return how long the task runs without a leader, or None if it has no lease."""
    group = state.group_of(task)
    if group is None or not (group.is_leased or task.has_project_lease):
        return None
    return with_project_lease(group).lost_after_ms


def wait_ms(job: Job, task: Task) -> int | None:
    """Return the time from a node's last contact until its task is certain to have stopped.

    Return None if the task has no lease. The longest lease of any job version applies, because the
    node may not have seen the newest version.
    """
    task_group = job.group_of(task)
    if task_group is None or not (task_group.is_leased or task.has_project_lease):
        return None
    return max(
        stopped_within_ms(with_project_lease(group) if task.has_project_lease else group)
        for version in job.versions
        if (group := version.spec.groups.get(task.group)) is not None
        if group.is_leased == task_group.is_leased
    )


def projects_stopped_ms(state: ClusterState, node_id: NodeId) -> int | None:
    """Return how long the node can be silent before an expired project lease stops a task.

    Return None if no live task on the node has a project lease.
    """
    tasks = (task for task in state.tasks_of_node(node_id) if task.live and task.has_project_lease)
    waits_ms = (wait_ms(state.jobs[task.job_id], task) for task in tasks)
    return min(filter(None, waits_ms), default=None)


def stopped_within_ms(group: GroupSpec) -> int:
    """Return the time from a node's last contact until a leased task of this group has stopped."""
    lease_ms = group.lost_after_ms + group.stop_timeout_ms
    return lease_ms + lease_ms * CLOCK_DRIFT_PER_MILLE // 1000 + LATENESS_MS


def leaderless_warning(state: ClusterState, node_id: NodeId) -> WarningText | None:
    """Return what a node without a leader does to its leased tasks, or None if it has none."""
    leased = [
        (task.name, lease_ms)
        for task in state.tasks_of_node(node_id)
        if task.live and (lease_ms := lost_after_ms(state, task))
    ]
    if not leased:
        return None
    name, first_ms = min(leased)
    more = f" and {len(leased) - 1} more" if len(leased) > 1 else ""
    return WarningText(
        f"{name}{more} will stop after {format_duration(first_ms)} without a leader, when the "
        "lease expires",
        "the states shown here are out of date until a leader is back",
    )


def silence_ms(node: Node, now_ms: int) -> int:
    """Return how long a node has been marked as down, measured by the cluster's clock."""
    return max(0, now_ms - node.status_at_ms)


def removal_blocker(
    node: Node, tasks: Iterable[Task], job_of: Callable[[JobId], Job | None], now_ms: int
) -> str:
    """Return the reason why a node that is down cannot be removed yet, or "" if it can.

    A task with a lease may still be running on the node. If the task's record were deleted, a
    replacement would start immediately, and two copies could run at once.
    """
    silent_ms = silence_ms(node, now_ms)
    left_ms: dict[str, int] = {}
    for task in tasks:
        job = job_of(task.job_id)
        needed_ms = None if task.released or job is None else wait_ms(job, task)
        if needed_ms is not None and needed_ms > silent_ms:
            left_ms[task.name] = needed_ms - silent_ms
    if not left_ms:
        return ""
    within = format_duration(max(left_ms.values()))
    return (
        f"{min(left_ms)} may still be running on {node.name}; it will stop automatically within "
        f"{within}"
    )
