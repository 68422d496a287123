"""Decide which tasks have a *project lease*, which stops them before their copied data fails over.

A lease rules out a second writer. Where there can be none it is only an outage, so a task has one
only while an automatic failover is possible. That includes one which would be delayed, by a lack of
room or by earlier failovers.

Invariant: while Task.has_project_lease is set, the task's node enforces the lease. The leader relies
on nothing else. A new task may start with the flag. A running one changes in these steps:

1. The node asks for a lease, and the log records that entry in Task.lease_index.
2. The node starts a guard, and reports again. That sets the flag, unless the node had yet to see the
   entry, in which case the report is about an earlier guard.
3. When no failover is possible, the log clears both fields. Only then does the guard end.
"""

import functools
from collections.abc import Iterable

from cube.data.protection.failovers import are_streams_in_sync, copy_age_ms, is_gone, usable_copy
from cube.data.protection.set_plans import protection_of
from cube.data.specs.plan import is_joined_volume, stores_joined_data
from cube.data.volumes.claims import records_named
from cube.data.volumes.sets import VolumeSet, set_or_alone, sets_of_task, slots_in_use, standbys_of
from cube.model.attributes import satisfies
from cube.model.cluster import ClusterState, Job, Node
from cube.model.ids import NodeId, TaskId
from cube.model.job import GroupSpec
from cube.model.storage.volumes import volumes_of
from cube.model.task import Task


def needs_lease(state: ClusterState, volume_set: VolumeSet) -> bool:
    """Return True if the set's copied data could fail over automatically if its node fell silent."""
    node = state.nodes.get(volume_set.node_id)
    copy = usable_copy(state, volume_set)
    if node is None or node.has_waived_leases or copy is None or _is_absent(state, copy.node_id):
        return False
    protection = protection_of(state, volume_set)
    if not (protection.copied and protection.is_automatic):
        return False
    if _refuses_tasks(state, volume_set, state.nodes[copy.node_id]):
        return False
    # Without an engine the copy ages, but there may be no new writes to lose.
    age_ms = copy_age_ms(state, copy, state.now_ms)
    is_too_old = age_ms > protection.max_loss_ms and not node.engine_down_at_ms
    if is_too_old or not are_streams_in_sync(state, volume_set):
        return False
    # The state does not say who votes, but the standby's node alone is never a quorum of three.
    third_nodes = (node_id for node_id in state.nodes if node_id not in (node.id, copy.node_id))
    return not all(_is_absent(state, node_id) for node_id in third_nodes)


def _refuses_tasks(state: ClusterState, volume_set: VolumeSet, target: Node) -> bool:
    """Return True if the node with the copy will not run the set's tasks until somebody acts."""
    if not target.eligible or target.drain_deadline_ms is not None:
        return True
    for _, _, group in slots_in_use(state, volume_set):
        if not all(satisfies(target, constraint) for constraint in group.placement.constraints):
            return True
    return bool(standbys_of(state, volume_set).differing_image(target.id))


def _is_absent(state: ClusterState, node_id: NodeId) -> bool:
    """Return True if the node is gone, or its agent has stayed stopped beyond its restart."""
    if is_gone(state, node_id):
        return True
    node = state.nodes[node_id]
    return node.has_waived_leases and not node.restarting_until_ms


def needing_project_lease(state: ClusterState, tasks: Iterable[Task]) -> frozenset[TaskId]:
    """Return the ids of those tasks that should have a project lease."""
    if not state.storage.standbys:
        return frozenset()
    is_leased = functools.cache(functools.partial(needs_lease, state))
    return frozenset(
        task.id
        for task in tasks
        if task.job_id in state.jobs and not (task.released or task.is_standby)
        if any(map(is_leased, sets_of_task(state, task)))
    )


def starts_with_project_lease(state: ClusterState, job: Job, name: str, group: GroupSpec) -> bool:
    """Return True if a new task of the group is likely to need a project lease.

    Its node corrects a wrong guess, but a host that has just died cannot. A task without a lease
    would then prevent the failover.
    """
    if not state.storage.standbys:
        return False
    is_joining = stores_joined_data(state, job, name)
    records = [record for volume in volumes_of(group) for record in records_named(state, volume)]
    records += [
        record
        for record in state.volumes.get(job.volumes_id, {}).values()
        if record.group in (name, group.partner or name)
        or (is_joining and is_joined_volume(job, record))
    ]
    sets = {set_or_alone(state, record.node_id, record.name) for record in records}
    return any(needs_lease(state, volume_set) for volume_set in sets)


def may_hold_leases(state: ClusterState, node_id: NodeId) -> bool:
    """Return True if the node has copied data that is meant to fail over automatically."""
    sets = (found for found in state.storage.protected if found.primary == node_id)
    return any(found.copied and found.is_automatic for found in sets)
