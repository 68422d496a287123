"""Compute how long a leased task can keep running after its node was last heard from.

See cube/scheduler/singleton.py. The state machine uses these constants too, so changing them
requires a new feature level (levels.py).

A lease comes from the task's group, or is a *project lease*; see cube.data.protection.project_leases.
"""

from collections.abc import Callable, Iterable

from msgspec.structs import replace

from cube.model.cluster import ClusterState, Job, Node
from cube.model.cluster_warnings import WarningText
from cube.model.ids import JobId, NodeId
from cube.model.job import GroupSpec, OnPartition
from cube.model.task import Task
from cube.model.units import format_duration

# Maximum relative clock drift, in parts per thousand. Quartz drifts by at most 0.1, and NTP slews
# by up to 0.5 on each side.
CLOCK_DRIFT_PER_MILLE = 10
# Allowance for the delay in killing a task: late timers on a busy node, the supervisor's 250 ms
# poll interval, and several rounds of signals.
LATENESS_MS = 2_000
# A project lease is as long as it can be without delaying a failover (see FAILOVER_AFTER_MS).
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
