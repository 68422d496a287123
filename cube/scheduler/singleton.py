"""Decide when a slot may be refilled even though its old task's exit was never confirmed.

This module does no I/O. A leased task (see cube.data.protection.leases) runs while a leader
acknowledges its node's heartbeats, and for `lost_after` beyond that. The node measures this time on
its own clock, starting when it *sent* the last acknowledged heartbeat. It then stops the task
regardless of connectivity, and sends SIGKILL after `stop_timeout`. The leader therefore needs no
confirmation from the node; it only has to wait.

The wait starts when this leader last received a heartbeat, or else when it became leader. An
earlier leader cannot have granted a lease after that point. A leader grants a lease only after
committing a barrier in its own term (LeaderLoop.lease), and it cannot commit once a later term has
begun. Without the barrier, a partitioned leader would grant leases for as long as it believed that
it was the leader: LEADER_FALLBACK_MS (1.5 s), or longer if it was paused. With the barrier, the
safety margin only has to cover clock drift and delays, not elections.

Times are monotonic, because setting the wall clock forward must not end a wait.

A database on a network share has no lease unless it asks for one, so its slot waits for the node.

If the agent is dead, a process is stopped by its supervisor, and a container by its guard
(drivers/docker/leases). docs/reference/nodes.md lists the cases in which the guarantee does not hold, such
as a paused virtual machine. Tasks receive CUBE_FENCE to protect themselves in those cases.
"""

from collections.abc import Mapping, Sequence

import msgspec

from cube.data.protection.leases import silence_ms, wait_ms
from cube.data.specs.database_servers import is_network_database
from cube.data.volumes.claims import records_named
from cube.data.volumes.sets import set_of
from cube.model.cluster import ClusterState, Job, Node
from cube.model.ids import NodeId
from cube.model.job import GroupSpec
from cube.model.lifecycle import NodeStatus, TaskState
from cube.model.reasons import StopReason
from cube.model.storage.requests import OperationKind
from cube.model.task import Task

_DEAD_STATUSES = (NodeStatus.DOWN, NodeStatus.LEFT)


class LeaseWait(msgspec.Struct, frozen=True):
    """The reason why a slot cannot be filled yet.

    `until_ms` is when the wait ends on the leader's clock, provided that the leader does not change
    and the node stays silent. It is 0 if only a report from the node can end the wait.
    """

    until_ms: int
    detail: str


def leased_slots(
    state: ClusterState,
    job: Job,
    group: GroupSpec,
    tasks: Sequence[Task],
    slots: Sequence[int],
    now_ms: int,
    silent_ms: Mapping[NodeId, int] | None,
) -> dict[int, LeaseWait]:
    """Return those `slots` that must stay empty because an old task may still be running.

    `tasks` holds all tasks of the group. `silent_ms` maps each node to a lower bound on the time
    since its last acknowledged heartbeat. It is None if the caller is not the leader, in which case
    the times in the state are used.
    """
    waits: dict[int, LeaseWait] = {}
    if not (group.is_leased or is_network_database(group)):
        tasks = [task for task in tasks if task.has_project_lease and not _was_awaited(state, task)]
    for task in tasks:
        if task.released or not (group.at_most_one or task.state is TaskState.LOST):
            continue
        if task.has_stopped_with_engine and (
            task.ending or _is_replaced_by(job, group, slots, task)
        ):
            continue
        if task.is_abandoned and not group.at_most_one:
            continue
        wait = _held_by(state, job, task, now_ms, silent_ms)
        if wait is None:
            continue
        for slot in slots if group.at_most_one else (task.slot,):
            if slot in slots and _is_longer(wait, waits.get(slot)):
                waits[slot] = wait
    return waits


def _was_awaited(state: ClusterState, task: Task) -> bool:
    """Return True if a failover has already waited for the task's lease to expire."""
    return task.stop_reason is StopReason.VOLUME_FAILED_OVER and not any(
        failover.was_source_up
        for failover in state.storage.failovers
        if failover.source == task.node_id and failover.at_ms >= task.created_at_ms
    )


def _is_replaced_by(job: Job, group: GroupSpec, slots: Sequence[int], task: Task) -> bool:
    """Return True if filling these slots keeps the lost task from resuming."""
    return task.job_id == job.id and job.spec.groups.get(task.group) is group and task.slot in slots


def predecessor_tasks(state: ClusterState, job: Job, name: str, group: GroupSpec) -> list[Task]:
    """Return the tasks of the group's predecessors. They are treated as the group's own tasks.

    A predecessor is a removed job with the same name, an earlier run of the same cron job, or the
    same group before it was renamed.
    """
    # in a group that runs on every node, each slot is tied to one node
    if not (group.is_leased or is_network_database(group)) or job.spec.is_everywhere(group):
        return []
    others = {job_id: state.jobs[job_id] for job_id in state.removed.get(job.name, ())}
    if group.at_most_one:
        parent = state.jobs.get(job.parent)
        runs = [] if parent is None else state.runs_of(parent)
        others |= {run.id: run for run in runs if run.run < job.run}
    predecessors = [
        task
        for other in others.values()
        for task in state.tasks_of_job(other.id)
        if task.group == name or (group.at_most_one and _was_renamed(other, task, job, name))
    ]
    # Only lost tasks matter here, because the removed_groups module stops unfinished tasks first.
    if group.at_most_one:
        own = state.tasks_of_job(job.id)
        predecessors += [
            t for t in own if t.state is TaskState.LOST and _was_renamed(job, t, job, name)
        ]
    return predecessors


def _was_renamed(before: Job, task: Task, job: Job, name: str) -> bool:
    """Return True if the task belongs to a removed singleton group and the group `name` is new."""
    spec = before.spec_of(task.version)
    if spec is None or name in spec.groups or task.group in job.spec.groups:
        return False
    old = spec.groups.get(task.group)
    return old is not None and old.at_most_one


def may_run(
    state: ClusterState, task: Task, now_ms: int, silent_ms: Mapping[NodeId, int] | None
) -> bool:
    """Return True if the scheduler must wait for a stopping task that may still be running.

    If the task's node is dead, only the expiry of a lease proves that the task has exited. If the
    task has no lease, the scheduler does not wait for it.
    """
    node = state.nodes.get(task.node_id)
    if task.has_stopped_with_engine or task.is_abandoned:
        return False
    if node is None or node.status not in _DEAD_STATUSES:
        return True
    needed_ms = wait_ms(state.jobs[task.job_id], task)
    return needed_ms is not None and needed_ms > _silence_ms(node, now_ms, silent_ms)


def _is_longer(wait: LeaseWait, known: LeaseWait | None) -> bool:
    if known is None or wait.until_ms == 0:
        return True
    return known.until_ms != 0 and wait.until_ms > known.until_ms


def _held_by(
    state: ClusterState,
    job: Job,
    task: Task,
    now_ms: int,
    silent_ms: Mapping[NodeId, int] | None,
) -> LeaseWait | None:
    """Return why the task still occupies its slot, or None if it has exited or was abandoned."""
    node = state.nodes.get(task.node_id)
    node_name = task.node_id if node is None else node.name
    unconfirmed = f"{node_name} has not confirmed that {task.name} ({task.id}) has stopped"
    if not task.ended:
        unconfirmed = f"{task.name} ({task.id}) on {node_name} has not stopped yet"
    if node is None or node.status not in _DEAD_STATUSES:
        return LeaseWait(0, unconfirmed)
    # Look up the task's own job, because a task of an earlier cron run belongs to a different job.
    needed_ms = wait_ms(state.jobs.get(task.job_id, job), task)
    if needed_ms is None:
        if _was_abandoned(state, task):
            return None
        detail = f"{unconfirmed}; the task has no lease, so it may keep running"
        if (group := state.group_of(task)) and is_network_database(group):
            detail += (
                f", and write to its share; once {node_name} is off, run cube node rm {node_name}"
            )
        return LeaseWait(0, detail)
    left_ms = needed_ms - _silence_ms(node, now_ms, silent_ms)
    if left_ms <= 0:
        return None
    detail = f"{task.name} ({task.id}) may still be running on {node_name}, which is not responding"
    return LeaseWait(now_ms + left_ms, detail)


def _was_abandoned(state: ClusterState, task: Task) -> bool:
    """Return True if a failover or restore has taken the task's volumes to another node.

    For a task without a lease, only a user can do that, after a warning that it may still run.
    """
    return any(
        (task.job_id, task.group, task.slot) in volume_set.slots
        for aside in state.storage.set_aside
        if aside.node_id == task.node_id and aside.at_ms >= task.created_at_ms
        if aside.replaced_by is not OperationKind.MOVE
        for record in records_named(state, aside.name)
        if record.node_id != task.node_id
        if (volume_set := set_of(state, record.node_id, aside.name)) is not None
    )


def _silence_ms(node: Node, now_ms: int, silent_ms: Mapping[NodeId, int] | None) -> int:
    if silent_ms is not None:
        return silent_ms.get(node.id, 0)
    return silence_ms(node, now_ms)
