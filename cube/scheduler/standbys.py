"""Choose the node for each volume set's standby, and decide when to replace or end a standby.

A set's own node proposes these changes (cube.volumes.node_loops), so nothing changes while
that node is down. A new target does not endanger the last good copy, which is kept until the new
target has one.
"""

from collections import Counter
from collections.abc import Iterator

from cube.data.protection.failovers import is_gone
from cube.data.protection.set_plans import protection_of
from cube.data.protection.standby_tasks import reusable_copies
from cube.data.recovery.volume_options import has_options
from cube.data.volumes.claims import everywhere_claims
from cube.data.volumes.replaced_volumes import is_being_given_up
from cube.data.volumes.sets import (
    VolumeSet,
    sets_on,
    slots_in_use,
    standby_limit,
    standbys_of,
    tasks_of_set,
)
from cube.model.cluster import ClusterState, Node
from cube.model.diagnostics.explain import Obstacle, Reason
from cube.model.ids import NodeId
from cube.model.lifecycle import INTERRUPTED, NodeStatus
from cube.model.storage.operations import FailureCode, id_from_seed
from cube.model.storage.requests import OperationKind
from cube.model.storage.standbys import (
    MISSED_ROUNDS_MAX,
    REPLACE_AFTER_MS,
    AssignStandby,
    EndStandby,
    Standby,
)
from cube.model.storage.streams import STREAM_REPLACE_AFTER_MS
from cube.scheduler import peers
from cube.scheduler.move_targets import best_target, move_obstacles
from cube.scheduler.standby_room import with_siblings

# Rounds that fail for these reasons would fail on any target.
_SOURCE_FAULTS = (
    FailureCode.FREEZE_TOO_LONG,
    FailureCode.UNSTEADY,
    FailureCode.NO_DATA,
    FailureCode.FOREIGN,
    FailureCode.NOT_ASSIGNED,
)
# These usually pass by themselves, so the target has REPLACE_AFTER_MS to recover.
_PASSING = (Obstacle.NOT_READY, Obstacle.DRIVER, Obstacle.LOW_DISK)
ZONE_LABEL = "zone"
HICCUP_MS = 120_000  # covers a restart of Docker, and the longest delay before the next attempt
REBOOT_MS = 60_000
COPY_BYTES_PER_MS = 10_000  # a cautious guess at the speed of a first round


def next_change(
    state: ClusterState, node_id: NodeId, now_ms: int, seed: str
) -> AssignStandby | EndStandby | None:
    """Return a change to the standbys of the node's volume sets, or None if none is needed.

    `seed` determines a new standby's id.
    """
    node = state.nodes.get(node_id)
    if node is None or node.status is not NodeStatus.READY:
        return None
    return next(_changes(state, node_id, now_ms, seed), None)


def _changes(
    state: ClusterState, node_id: NodeId, now_ms: int, seed: str
) -> Iterator[AssignStandby | EndStandby]:
    unwanted: list[str] = []
    wanted: list[str] = []
    for volume_set in sets_on(state, node_id):
        ids = [standby.id for standby in standbys_of(state, volume_set)]
        protection = protection_of(state, volume_set)
        if not protection.standbys:
            # A volume that no job mounts any more keeps its copy until the volume is removed.
            if ids and has_options(state, volume_set):
                unwanted += ids
            continue
        wanted += ids
        target = standby_target(state, volume_set, now_ms)
        if target is None or _is_being_replaced(state, volume_set):
            continue
        if _is_database_being_given_up(state, volume_set):
            continue  # a rollback would need its stream
        for names in protection.standbys:
            standby = state.storage.standby_of(node_id, names[0])
            present = standby and (standby.target, standby.names, bool(standby.stream))
            planned = target.id, names, names != protection.copied
            if present != planned and not standby_limit(state, volume_set, names):
                id_ = id_from_seed(seed)
                yield AssignStandby(id=id_, source=node_id, target=target.id, names=names)
    yield from (EndStandby(id_) for id_ in unwanted if id_ not in wanted)


def _is_database_being_given_up(state: ClusterState, volume_set: VolumeSet) -> bool:
    return any(
        is_being_given_up(state, record)
        for record in volume_set.records
        if state.storage.data_of(record.node_id, record.name).is_replicated
    )


def standby_target(state: ClusterState, volume_set: VolumeSet, now_ms: int) -> Node | None:
    """Return the node that should have the set's standby, or None if no other host can have it.

    A poor target is kept if there is no better one.
    """
    standbys = standbys_of(state, volume_set)
    standby = standbys.leader
    present = None if standby is None else state.nodes.get(standby.target)
    if old_primary := _rewindable(state, volume_set, standby, now_ms):
        return old_primary
    worse: set[NodeId] = set()
    same_zone = _same_zone(state, volume_set.node_id)
    is_good = present is not None and all(
        _is_good(state, volume_set, other, present, now_ms)
        for other in standbys
        if other.target == present.id
    )
    if standby and present and is_good:
        if standby.stream is not None and standby.has_own_copy:
            return present  # its database would be unprotected until another one had been filled
        # Peers may have arrived on the node since it was chosen.
        worse = _as_crowded(state, volume_set, present)
        if len(worse) == len(state.nodes) and present.id in same_zone:
            worse = same_zone
        if len(worse) == len(state.nodes):
            return present
    source = state.nodes.get(volume_set.node_id)
    if source is None or not everywhere_claims(state).keys().isdisjoint(volume_set.names):
        return present  # a group on every node has its own volume of that name there
    excluded = {
        node.id
        for node in state.nodes.values()
        if node is present or node.id in worse or node.facts.advertise == source.facts.advertise
    }
    state = with_siblings(state, volume_set, is_kept=False)
    # The disk that a database has just had to leave may still be broken.
    left = [
        copy.node_id
        for copy in state.storage.set_aside
        if copy.name in volume_set.names and not copy.is_reusable
    ]
    broken = left[-1:] if protection_of(state, volume_set).streamed else []
    avoid = [*same_zone, *broken, *broken]  # a broken disk is worse than the same zone
    return best_target(state, volume_set, now_ms, avoid, excluded) or present


def _same_zone(state: ClusterState, node_id: NodeId) -> set[NodeId]:
    """Return the nodes with the same `zone` label as this one, or none if it has no such label."""
    node = state.nodes.get(node_id)
    zone = node.label(ZONE_LABEL) if node else None
    return {one.id for one in state.nodes.values() if zone and one.label(ZONE_LABEL) == zone}


def _rewindable(
    state: ClusterState, volume_set: VolumeSet, standby: Standby | None, now_ms: int
) -> Node | None:
    """Return an earlier primary whose copy can be rewound, unless the standby is further along."""
    if not protection_of(state, volume_set).is_lone_database:
        return None
    data = state.storage.data_of(*volume_set.key)
    copies = reusable_copies(state.storage, data)
    if standby is not None and (stream := standby.stream) is not None:
        will_reuse = stream.database is None and standby.target in copies
        is_ahead = standby.has_own_copy or stream.is_reused or will_reuse
        if is_ahead and not is_gone(state, standby.target):
            return None
    nodes = map(state.nodes.get, copies)
    usable = (one for one in nodes if one and not move_obstacles(state, volume_set, one, now_ms))
    return next(usable, None)


def _as_crowded(state: ClusterState, volume_set: VolumeSet, target: Node) -> set[NodeId]:
    """Return the set's own node, and those with at least as many members of its quorum as `target`."""
    counts: Counter[NodeId] = Counter()
    for job, name, _ in slots_in_use(state, volume_set):
        counts += peers.crowding(state, job, name)[0]
    if not (limit := counts[target.id]):
        return set(state.nodes)
    return {one for one in state.nodes if one == volume_set.node_id or counts[one] >= limit}


def _is_good(
    state: ClusterState, volume_set: VolumeSet, standby: Standby, target: Node, now_ms: int
) -> bool:
    if target.drain_deadline_ms is None and _has_hiccup(state, volume_set, target, now_ms):
        # Some of a node's attributes are unknown while its engine is down.
        is_unknown = bool(target.engine_down_at_ms)
        return is_unknown or not lasting_obstacles(state, volume_set, target, now_ms)
    jumps = state.storage.clock_jumps
    if (stream := standby.stream) is not None:
        is_away = target.status is not NodeStatus.READY or target.drain_deadline_ms is not None
        is_failing = standby.failures >= MISSED_ROUNDS_MAX and not stream.refusal
        if is_away or is_failing:  # a host that is being rebooted is back before a new copy is made
            since_ms = target.status_at_ms if standby.in_sync else stream.since_ms
            since_ms = max(since_ms, standby.assigned_at_ms)
            is_recent = jumps.elapsed_ms(since_ms, now_ms) < STREAM_REPLACE_AFTER_MS
            return is_recent or (standby.in_sync and target.status is NodeStatus.READY)
    elif target.status is not NodeStatus.READY:
        absent_ms = jumps.elapsed_ms(target.status_at_ms, now_ms)
        if absent_ms >= _absence_ms_max(state, volume_set, standby):
            return False
    source = state.nodes.get(volume_set.node_id)
    failure = None if source is not None and source.engine_down_at_ms else standby.failure
    if failure and failure.code not in _SOURCE_FAULTS and standby.failures >= MISSED_ROUNDS_MAX:
        interval_ms = protection_of(state, volume_set).interval_ms
        due_ms = 0 if standby.copy is None else standby.copy.complete_until_ms(now_ms) + interval_ms
        if jumps.elapsed_ms(max(due_ms, standby.assigned_at_ms), now_ms) >= REPLACE_AFTER_MS:
            return False
    return not lasting_obstacles(state, volume_set, target, now_ms)


def _absence_ms_max(state: ClusterState, volume_set: VolumeSet, standby: Standby) -> int:
    """Return how long to wait for the standby's node to return before choosing another.

    A set cannot keep its `max_loss` meanwhile, so it waits only as long as a new copy would take.
    """
    if not (is_gone(state, standby.target) and protection_of(state, volume_set).is_automatic):
        return REPLACE_AFTER_MS
    if standby.copy is None or not standby.has_own_copy:
        return 0
    return min(max(REBOOT_MS, standby.copy.size_bytes // COPY_BYTES_PER_MS), REPLACE_AFTER_MS)


def _has_hiccup(state: ClusterState, volume_set: VolumeSet, target: Node, now_ms: int) -> bool:
    """Return True if a recent pause or restart of Docker may explain the standby's failures."""
    times_ms = [
        entry.at_ms
        for task in tasks_of_set(state, volume_set)
        for entry in task.history
        if entry.reason == INTERRUPTED
    ]
    if target.engine_down_at_ms:
        times_ms.append(target.engine_down_at_ms)
    if target.status is NodeStatus.SUSPECT:
        times_ms.append(target.status_at_ms)
    jumps = state.storage.clock_jumps
    return any(jumps.elapsed_ms(at_ms, now_ms) < HICCUP_MS for at_ms in times_ms)


def lasting_obstacles(
    state: ClusterState, volume_set: VolumeSet, target: Node, now_ms: int
) -> list[Reason]:
    """Return why the node cannot run the set's tasks, except for reasons that usually pass."""
    state = with_siblings(state, volume_set, is_kept=True)
    reasons = move_obstacles(state, volume_set, target, now_ms)
    return [one for one in reasons if one.code not in _PASSING]


def _is_being_replaced(state: ClusterState, volume_set: VolumeSet) -> bool:
    return any(
        operation.uses(volume_set.node_id, name)
        for operation in state.storage.active()
        if operation.request.kind is not OperationKind.BACKUP
        for name in volume_set.names
    )
