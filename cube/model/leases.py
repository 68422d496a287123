"""Compute how long a leased task can keep running after its node was last heard from.

See cube/scheduler/singleton.py. The state machine uses these constants too, so changing them
requires a new feature level (levels.py).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from cube.model.cluster import ClusterState, Job, Node
from cube.model.cluster_warnings import WarningText
from cube.model.ids import JobId, NodeId
from cube.model.job import GroupSpec
from cube.model.task import Task
from cube.model.units import format_duration

# Maximum relative clock drift, in parts per thousand. Quartz drifts by at most 0.1, and NTP slews
# by up to 0.5 on each side.
CLOCK_DRIFT_PER_MILLE = 10
# Allowance for the delay in killing a task: late timers on a busy node, the supervisor's 250 ms
# poll interval, and several rounds of signals.
LATENESS_MS = 2_000


def wait_ms(job: Job, task: Task) -> int | None:
    """Return the time from a node's last contact until its task is certain to have stopped.

    Return None if the task has no lease. The longest lease of any job version applies, because the
    node may not have seen the newest version.
    """
    task_group = job.group_of(task)
    if task_group is None or not task_group.is_leased:
        return None
    return max(
        stopped_within_ms(group)
        for version in job.versions
        if (group := version.spec.groups.get(task.group)) is not None and group.is_leased
    )


def stopped_within_ms(group: GroupSpec) -> int:
    """Return the time from a node's last contact until a leased task of this group has stopped."""
    lease_ms = group.lost_after_ms + group.stop_timeout_ms
    return lease_ms + lease_ms * CLOCK_DRIFT_PER_MILLE // 1000 + LATENESS_MS


def leaderless_warning(state: ClusterState, node_id: NodeId) -> WarningText | None:
    """Return what a node without a leader does to its leased tasks, or None if it has none."""
    leased = [
        (task.name, group.lost_after_ms)
        for task in state.tasks_of_node(node_id)
        if task.live and (group := state.group_of(task)) is not None and group.is_leased
    ]
    if not leased:
        return None
    name, lost_after_ms = min(leased)
    more = f" and {len(leased) - 1} more" if len(leased) > 1 else ""
    return WarningText(
        f"{name}{more} will stop after {format_duration(lost_after_ms)} without a leader, when the "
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
