"""The conditions for a failover that both the state machine and the leader check.

A node is *gone* if it is down or has left. A set is *stranded* if its node is gone or has lost its
engine, and *out of reach* if it is stranded, its data is missing, or its server has a fault.
"""

from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from cube.data.protection.leases import wait_ms
from cube.data.protection.set_plans import protection_of
from cube.data.specs.memory_stores import save_periods_ms
from cube.data.volumes.claims import records_named
from cube.data.volumes.sets import (
    VolumeSet,
    jobs_of_set,
    owners_of_set,
    set_of,
    set_or_alone,
    standbys_of,
    tasks_of_set,
)
from cube.data.volumes.task_volumes import mounted_by
from cube.model.cluster import ClusterState
from cube.model.ids import JobId, NodeId
from cube.model.levels import LEVEL_0_8
from cube.model.lifecycle import NodeStatus
from cube.model.storage.operations import VolumeOperation
from cube.model.storage.requests import OperationKind, StartFailover
from cube.model.storage.standbys import OWNER_ACTIVE_FAILOVERS_MAX, Failover, StandbyCopy
from cube.model.storage.volumes import is_host_directory


class SetLeases(msgspec.Struct, frozen=True):
    """The leases of a volume set's tasks.

    `wait_ms` is how long the node must be silent until all leased tasks have certainly stopped.
    `unleased` names a task that has no lease and may therefore run on, or is empty.
    """

    wait_ms: int = 0
    unleased: str = ""


def leases_of_set(state: ClusterState, volume_set: VolumeSet) -> SetLeases:
    node_id = volume_set.node_id
    if (copy := usable_copy(state, volume_set)) is not None and copy.in_sync:
        return SetLeases()  # the old database cannot acknowledge a commit without its standby
    if not is_gone(state, node_id) and _is_unusable(state, node_id, volume_set.names):
        return SetLeases()  # the node stops its tasks, and their replacements wait for that
    waits = [
        (task.name, wait_ms(state.jobs[task.job_id], task))
        for task in tasks_of_set(state, volume_set)
        if not task.has_stopped_with_engine
    ]
    longest_ms = max((needed_ms or 0 for _, needed_ms in waits), default=0)
    if copy is not None and is_last_copy(state, node_id, copy):
        return SetLeases(longest_ms)  # the node keeps its tasks stopped, with or without a lease
    unleased = (name for name, needed_ms in waits if needed_ms is None)
    return SetLeases(longest_ms, min(unleased, default=""))


def is_gone(state: ClusterState, node_id: NodeId) -> bool:
    """Return True if the node is down, has left or was removed, so that its sets may fail over."""
    node = state.nodes.get(node_id)
    return node is None or node.status in (NodeStatus.DOWN, NodeStatus.LEFT)


def _is_unusable(state: ClusterState, node_id: NodeId, names: Sequence[str]) -> bool:
    return bool(state.storage.missing(node_id, names) or state.storage.fault_of(node_id, names))


def may_fail_over(
    state: ClusterState, node_id: NodeId, names: Sequence[str], *, is_automatic: bool
) -> bool:
    """Return True if the volumes are out of reach, or a user asks for a standby that is in sync."""
    is_lossless = state.storage.in_sync(node_id, names) == tuple(names)
    return (is_lossless and not is_automatic) or is_out_of_reach(state, node_id, names)


def is_out_of_reach(state: ClusterState, node_id: NodeId, names: Sequence[str]) -> bool:
    """Return True if the volumes' node, engine or data is gone, or their server has a fault."""
    if is_gone(state, node_id) or _is_unusable(state, node_id, names):
        return True
    volume_set = set_of(state, node_id, names[0])
    return volume_set is not None and given_up_at_ms(state, volume_set) is not None


def is_stranded(state: ClusterState, volume_set: VolumeSet) -> bool:
    """Return True if the set's node is gone, or has lost its engine and given up the set's tasks."""
    return is_gone(state, volume_set.node_id) or given_up_at_ms(state, volume_set) is not None


def given_up_at_ms(state: ClusterState, volume_set: VolumeSet) -> int | None:
    """Return when the set's last task had stopped, if its node has lost its engine.

    Return None if the engine responds, or if a task may still be running.
    """
    node = state.nodes.get(volume_set.node_id)
    if node is None or not node.engine_down_at_ms:
        return None
    stopped = tasks_of_set(state, volume_set)
    if not all(task.has_stopped_with_engine for task in stopped):
        return None
    released = [
        task
        for task in state.tasks_of_node(node.id)
        if task.released and not set(volume_set.names).isdisjoint(mounted_by(state, task))
    ]
    ends_ms = [task.finished_at_ms for task in (*stopped, *released)]
    return max(ends_ms, default=node.engine_down_at_ms)


def lacks_last_copy(state: ClusterState, node_id: NodeId, copy: StandbyCopy | None) -> bool:
    """Return True if the node's host has shut down in order, and has writes that `copy` lacks."""
    node = state.nodes.get(node_id)
    if node is None or node.shutdown is None:
        return False
    return copy is None or not (copy.in_sync or node.shutdown.is_complete_copy(copy.at_ms))


def is_last_copy(state: ClusterState, node_id: NodeId, copy: StandbyCopy) -> bool:
    """Return True if the node's host has shut down in order, and `copy` has all of its writes."""
    node = state.nodes.get(node_id)
    shutdown = None if node is None else node.shutdown
    return shutdown is not None and shutdown.is_complete_copy(copy.at_ms)


def usable_copy(state: ClusterState, volume_set: VolumeSet) -> StandbyCopy | None:
    """Return the last good copy of the set, if its tasks can be started with it.

    It may lack volumes that did not exist at its instant. A failover starts those empty. If the set
    has several standbys, the result is as old as the oldest; see also copy_ids().
    """
    found = standbys_of(state, volume_set)
    standbys = (*found.streams, found.copier) if found.copier else found.streams
    copies = [standby.copy for standby in standbys if standby.copy and not standby.does_not_start]
    are_on_one_node = len({copy.node_id for copy in copies}) == 1
    if len(copies) < len(standbys) or not are_on_one_node:
        return None
    base = copies[-1]  # the copier's, if there is one
    names = sorted(name for copy in copies for name in copy.names)
    lacking = set(volume_set.names).difference(names)
    if lacking and not (found.copier and found.copier.has_own_copy):
        return None
    if not all(_is_newer(state, volume_set, name, base) for name in lacking):
        return None
    oldest = min(copies, key=lambda copy: (copy.in_sync, copy.at_ms))
    return replace(base, names=tuple(names), at_ms=oldest.at_ms, in_sync=oldest.in_sync)


def copy_age_ms(state: ClusterState, copy: StandbyCopy, at_ms: int) -> int:
    """Return how old the copy's data is at that time, which is what `max_loss` limits."""
    return state.storage.clock_jumps.elapsed_ms(copy.at_ms, at_ms) + unsaved_ms(state, copy.names)


def unsaved_ms(state: ClusterState, names: Sequence[str]) -> int:
    """Return how long a server of these volumes may keep a write only in memory."""
    if state.level < LEVEL_0_8:
        return 0
    groups: dict[JobId, set[str]] = {}
    for record in (record for name in names for record in records_named(state, name)):
        groups.setdefault(record.job_id, set()).add(record.group)
    periods_ms = (
        period_ms
        for job in filter(None, map(state.jobs.get, groups))
        for name, period_ms in save_periods_ms(state, job.spec).items()
        if name in groups[job.id]
    )
    return max(periods_ms, default=0)


def age_budget_ms(state: ClusterState, volume_set: VolumeSet) -> int:
    """Return the part of `max_loss` that is left for copying the set's files."""
    return protection_of(state, volume_set).max_loss_ms - unsaved_ms(state, volume_set.names)


def copy_ids(state: ClusterState, volume_set: VolumeSet, usable: StandbyCopy) -> dict[str, str]:
    """Return the suffix of each volume's Docker volume in the set's usable copy."""
    ids = dict.fromkeys(volume_set.names, usable.copy_id)
    for standby in standbys_of(state, volume_set).streams:
        if standby.copy:
            ids[standby.volume] = standby.copy.copy_id
    return ids


def are_streams_in_sync(state: ClusterState, volume_set: VolumeSet) -> bool:
    """Return True unless a streamed database has acknowledged commits without its standby."""
    streamed = protection_of(state, volume_set).streamed
    return state.storage.in_sync(volume_set.node_id, streamed) == streamed


def can_switch_over(state: ClusterState, volume_set: VolumeSet, target: NodeId) -> bool:
    """Return True if the node's standbys have the whole set, or would after one more round."""
    standbys = standbys_of(state, volume_set)
    copy = usable_copy(state, volume_set)
    if copy is None or (copy.node_id, copy.names) != (target, volume_set.names):
        return False
    return all(standby.in_sync if standby.stream else standby.has_own_copy for standby in standbys)


def lossless_volumes(state: ClusterState, operation: VolumeOperation) -> tuple[str, ...]:
    """Return the volumes for which the operation promotes a standby that has every commit."""
    request = operation.request
    promotes = operation.is_lossless or request.kind is OperationKind.FAILOVER
    return state.storage.in_sync(request.source, request.names) if promotes else ()


def _is_newer(state: ClusterState, volume_set: VolumeSet, name: str, copy: StandbyCopy) -> bool:
    """Return True if the volume was created after the copy, and was not filled with older data."""
    data = state.storage.data_of(volume_set.node_id, name)
    if is_host_directory(name) or (data.must_exist and not data.is_adopted):
        return False
    declared = (job.spec.volumes.get(name) for job in jobs_of_set(state, volume_set))
    return not any(options and options.external for options in declared) and all(
        record.created_at_ms > copy.at_ms for record in volume_set.records if record.name == name
    )


def unacknowledged_failovers(state: ClusterState, volume_set: VolumeSet) -> list[Failover]:
    """Return the failovers of the set's volumes that nobody has acknowledged, oldest first."""
    storage = state.storage
    own = {(name, storage.data_of(volume_set.node_id, name).series) for name in volume_set.names}
    return [
        failover
        for failover in storage.failovers
        if not failover.is_acknowledged
        and not own.isdisjoint(zip(failover.names, failover.series, strict=False))
    ]


def failover_obstacle(state: ClusterState, request: StartFailover, volume_set: VolumeSet) -> str:
    """Describe why the volume set cannot fail over to the target node, or return ""."""
    if not may_fail_over(state, request.source, request.names, is_automatic=request.is_automatic):
        return f"node {state.name_of_node(request.source)} is not down"
    copy = usable_copy(state, volume_set)
    if copy is None or copy.node_id != request.target:
        target = state.name_of_node(request.target)
        return f"node {target} has no standby copy of {', '.join(volume_set.names)}"
    return _exceeded_share(state, volume_set) if request.is_automatic else ""


def _exceeded_share(state: ClusterState, volume_set: VolumeSet) -> str:
    """Describe the owner's limit that another automatic failover would exceed, or return ""."""
    owners = owners_of_set(state, volume_set)
    running = (
        set_or_alone(state, *request.key)
        for request in state.storage.running(StartFailover)
        if request.is_automatic
    )
    own = sum(not owners.isdisjoint(owners_of_set(state, other)) for other in running)
    if own >= OWNER_ACTIVE_FAILOVERS_MAX:
        return (
            "too many failovers of its job or application are running (the limit is "
            f"{OWNER_ACTIVE_FAILOVERS_MAX})"
        )
    return ""
