"""Decide whether and when a volume set fails over automatically, and when it may be fenced.

The leader acts on these decisions, and `cube why` and `cube status` report them.
"""

import enum
import itertools
from collections.abc import Iterator, Mapping

import msgspec

from cube.data.explain.standbys import describe_manual, failovers_of
from cube.data.protection.failovers import (
    are_streams_in_sync,
    copy_age_ms,
    given_up_at_ms,
    is_gone,
    is_stranded,
    lacks_last_copy,
    leases_of_set,
    unacknowledged_failovers,
    usable_copy,
)
from cube.data.protection.set_plans import protection_of
from cube.data.recovery.volume_options import backup_options
from cube.data.volumes.sets import (
    VolumeSet,
    set_of,
    sets_on,
    slots_in_use,
    standbys_of,
    tasks_of_set,
)
from cube.model.backoff import doubling_ms
from cube.model.cluster import ClusterState
from cube.model.ids import NodeId
from cube.model.lifecycle import GIVE_UP_MS, NodeStatus
from cube.model.storage.operations import OperationStep, id_from_seed
from cube.model.storage.requests import OperationKind, StartFailover
from cube.model.storage.standbys import FAILOVER_ATTEMPTS_MAX, FenceFailover, Standby
from cube.model.storage.streams import ServerFault
from cube.model.units import format_time
from cube.scheduler.liveness import NODE_GRACE_MS
from cube.scheduler.move_targets import move_obstacles
from cube.statemachine.handlers.volume_operations import refusal

# Delay before a failed automatic failover is tried again. It doubles with each failure.
RETRY_MS = 5_000
RETRY_MAX_MS = 60_000
FAULT_WAIT_MS = 60_000  # how long a database's server may have a fault before it fails over
# A fault that appears this soon after a failover for another may have come along with the data.
RECURRENCE_MS = 3_600_000
FAULT_FAILOVERS_MAX = 2  # in a row
# Limit the writes that repeated host failures can lose before a user notices.
LOSSES_MAX = 6
LOSS_WINDOW_MS = 3_600_000


class Blocker(enum.StrEnum):
    """The reason why a volume set does not fail over automatically.

    The comments describe what Outlook.detail holds.
    """

    IN_PROGRESS = "in_progress"  # the id of the failover that has already started
    MANUAL = "manual"  # why the set is not ProtectedSet.is_automatic
    NO_COPY = "no_copy"  # no standby copy has all of the set's volumes
    NOT_IN_SYNC = "not_in_sync"  # the database has acknowledged commits without its standby
    NODE_REMOVED = "node_removed"  # nothing is known about its tasks any more
    NOT_NEEDED = "not_needed"  # the set's jobs are stopped or scaled down
    NO_LEASE = "no_lease"  # the name of the task that could still be running
    TOO_OFTEN = "too_often"  # the time until which LOSSES_MAX applies
    TOO_OLD = "too_old"  # the copy is more than max_loss behind
    SHUT_DOWN = "shut_down"  # the host shut down in order, but could not send a last copy
    GAVE_UP = "gave_up"  # a failover was cancelled, needed consent, or failed too often
    TARGET_UNFIT = "target_unfit"  # why the copy's node cannot run the tasks
    IMAGE_DIFFERS = "image_differs"  # the name of an image that is another on the copy's node
    NODE_UP = "node_up"  # nothing else is in the way, but the set's node is not down
    RECOVERING = "recovering"  # the database's server is replaying its WAL
    RECURRING = "recurring"  # a failover has not cured the server's fault
    REFUSED = "refused"  # the state machine's reason, such as a restore in progress


class Outlook(msgspec.Struct, frozen=True):
    """A prediction of an automatic failover. Without a `blocker`, it starts at `at_ms`."""

    blocker: Blocker | None = None
    detail: str = ""
    at_ms: int = 0


def failover_outlook(
    state: ClusterState, volume_set: VolumeSet, now_ms: int, silent_ms: int | None = None
) -> Outlook:
    """Return when the volume set will fail over if its node stays silent, or why it will not.

    `silent_ms` is the leader's lower bound on the node's silence. Other callers omit it, and get an
    estimate. The fence checks the loss again without any estimate, and records a refusal in the
    state, so that all nodes then report it.
    """
    storage = state.storage
    protection = protection_of(state, volume_set)
    # If a database has a fault, this is its standby.
    standby = storage.standby_of_any(volume_set.node_id, volume_set.names)
    if standby is not None and (running := storage.failover_of(standby)):
        return Outlook(Blocker.IN_PROGRESS, running.id)
    if not protection.is_automatic:
        return Outlook(Blocker.MANUAL, describe_manual(state, volume_set))
    if standby is None or (copy := usable_copy(state, volume_set)) is None:
        return Outlook(Blocker.NO_COPY)
    if not are_streams_in_sync(state, volume_set):
        return Outlook(Blocker.NOT_IN_SYNC)
    if (node := state.nodes.get(volume_set.node_id)) is None:
        return Outlook(Blocker.NODE_REMOVED)
    if all(job.stopped for job, _, _ in slots_in_use(state, volume_set)):
        return Outlook(Blocker.NOT_NEEDED)
    leases = leases_of_set(state, volume_set)
    if not copy.in_sync and (blocked := _after_earlier_losses(state, volume_set, now_ms)):
        return blocked
    if lacks_last_copy(state, node.id, copy):
        return Outlook(Blocker.SHUT_DOWN)
    wait_ms = max(protection.failover_after_ms, leases.wait_ms)
    written_until_ms, due_ms = _timing(state, volume_set, wait_ms, now_ms, silent_ms)
    is_complete = copy.in_sync or node.shutdown is not None
    if not is_complete and copy_age_ms(state, copy, written_until_ms) > protection.max_loss_ms:
        return Outlook(Blocker.TOO_OLD)
    if standby.failed_failovers >= FAILOVER_ATTEMPTS_MAX:
        return Outlook(Blocker.GAVE_UP)
    if reasons := move_obstacles(state, volume_set, state.nodes[copy.node_id], now_ms):
        return Outlook(Blocker.TARGET_UNFIT, reasons[0].message)
    if image := standbys_of(state, volume_set).differing_image(copy.node_id):
        return Outlook(Blocker.IMAGE_DIFFERS, image)
    if leases.unleased:  # this comes last, because several of the other blockers end the leases
        return Outlook(Blocker.NO_LEASE, leases.unleased)
    if not is_stranded(state, volume_set):
        if not (standby.stream and standby.fault and node.status is NodeStatus.READY):
            return Outlook(Blocker.NODE_UP)
        if standby.fault is ServerFault.RECOVERING:
            return Outlook(Blocker.RECOVERING)
        if _is_recurring(state, standby, standby.stream.fault_since_ms):
            return Outlook(Blocker.RECURRING)
        if standby.fault is ServerFault.PAUSED:  # Cube itself may have frozen it, for an export
            wait_ms += backup_options(state, volume_set).pause_max_ms
        due_ms = standby.stream.fault_since_ms + max(wait_ms, FAULT_WAIT_MS)
    if rejection := refusal(state, _request(volume_set, copy.node_id, seed="")):
        return Outlook(Blocker.REFUSED, rejection.message)
    return Outlook(at_ms=max(due_ms, _retry_at_ms(state, volume_set, standby.failed_failovers)))


def _timing(
    state: ClusterState, volume_set: VolumeSet, wait_ms: int, now_ms: int, silent_ms: int | None
) -> tuple[int, int]:
    """Return when the set's host or engine was last known to work, and when a failover is due."""
    node = state.nodes[volume_set.node_id]
    if (given_up_ms := given_up_at_ms(state, volume_set)) is not None:
        if tasks_of_set(state, volume_set):  # the node has already waited for its engine
            return given_up_ms, given_up_ms + wait_ms
        return given_up_ms, max(given_up_ms + wait_ms, node.engine_down_at_ms + GIVE_UP_MS)
    estimate_ms = node.status_at_ms - NODE_GRACE_MS if is_gone(state, node.id) else now_ms
    last_seen_ms = estimate_ms if silent_ms is None else now_ms - silent_ms
    return min(estimate_ms, last_seen_ms), last_seen_ms + wait_ms


def _after_earlier_losses(
    state: ClusterState, volume_set: VolumeSet, now_ms: int
) -> Outlook | None:
    """Return the outlook if the set's unacknowledged failovers rule out another for now."""
    earlier = unacknowledged_failovers(state, volume_set)
    losses = [one for one in earlier if one.is_automatic and not one.had_last_copy]
    # After a shutdown, the set fails over only to a last copy, which loses nothing.
    if len(losses) < LOSSES_MAX or state.nodes[volume_set.node_id].shutdown:
        return None
    until_ms = losses[-LOSSES_MAX].at_ms + LOSS_WINDOW_MS
    return Outlook(Blocker.TOO_OFTEN, format_time(until_ms)) if now_ms < until_ms else None


def _is_recurring(state: ClusterState, standby: Standby, since_ms: int) -> bool:
    """Return True if a failover would go back to a node with a fault, or be one of too many."""
    recent = list(
        itertools.takewhile(
            lambda one: one.fault and one.is_automatic and since_ms - one.at_ms < RECURRENCE_MS,
            reversed(failovers_of(state, *standby.key)),
        )
    )
    return len(recent) >= FAULT_FAILOVERS_MAX or any(one.source == standby.target for one in recent)


def next_step(
    state: ClusterState, now_ms: int, term: int, seed: str, silent_ms: Mapping[NodeId, int]
) -> FenceFailover | StartFailover | None:
    """Return the command with which the leader fences or starts a failover now, or None.

    `silent_ms` has only the nodes that are down. `seed` determines a new failover's id.
    """
    if fence := next(_fences(state, term, silent_ms), None):
        return fence
    faulty = {one.source for one in state.storage.standbys if one.fault}
    for node_id in sorted({one.source for one in state.storage.standbys}):
        node = state.nodes.get(node_id)
        node_silent_ms = silent_ms.get(node_id)
        if node is None or (
            node_silent_ms is None and not node.engine_down_at_ms and node_id not in faulty
        ):
            continue
        for volume_set in sets_on(state, node_id):
            if (copy := usable_copy(state, volume_set)) is None:
                continue
            is_early = (node_silent_ms or 0) < protection_of(state, volume_set).failover_after_ms
            if is_early and node_id not in faulty and given_up_at_ms(state, volume_set) is None:
                continue  # much cheaper than the outlook, and this runs many times a second
            outlook = failover_outlook(state, volume_set, now_ms, node_silent_ms)
            if outlook.blocker is None and outlook.at_ms <= now_ms:
                return _request(volume_set, copy.node_id, seed)
    return None


def _fences(
    state: ClusterState, term: int, silent_ms: Mapping[NodeId, int]
) -> Iterator[FenceFailover]:
    for operation in state.storage.operations:
        request = operation.request
        if (request.kind, operation.step) == (OperationKind.FAILOVER, OperationStep.COPYING):
            # If the node is back or the set has changed, the fence makes the failover fail.
            volume_set = set_of(state, *request.key)
            needed_ms = 0 if volume_set is None else leases_of_set(state, volume_set).wait_ms
            node_silent_ms = silent_ms.get(request.source, 0)
            if node_silent_ms >= needed_ms:
                yield FenceFailover(term=term, id=request.id, silent_ms=node_silent_ms)


def _request(volume_set: VolumeSet, target: NodeId, seed: str) -> StartFailover:
    return StartFailover(
        id=id_from_seed(seed),
        names=volume_set.names,
        source=volume_set.node_id,
        target=target,
        is_automatic=True,
    )


def _retry_at_ms(state: ClusterState, volume_set: VolumeSet, failures: int) -> int:
    ended_ms = [
        operation.step_at_ms
        for operation in state.storage.operations
        if operation.request.kind is OperationKind.FAILOVER and operation.uses(*volume_set.key)
    ]
    if not failures or not ended_ms:
        return 0
    return max(ended_ms) + doubling_ms(failures, RETRY_MS, RETRY_MAX_MS)
