"""Choose the volume moves for a draining node, and keep the affected tasks running meanwhile.

The draining node proposes the moves itself (cube.volumes.node_loops), normally one at a time.
"""

from collections.abc import Iterator

import msgspec

from cube.data.volumes.sets import (
    VolumeSet,
    jobs_of_set,
    owners_of_set,
    set_or_alone,
    sets_on,
    tasks_of_set,
)
from cube.model.backoff import doubling_ms
from cube.model.cluster import ClusterState
from cube.model.ids import NodeId, TaskId
from cube.model.job import DriverName, VolumeOptions
from cube.model.reasons import StopReason
from cube.model.storage.operations import OperationStep, VolumeOperation, id_from_seed
from cube.model.storage.requests import OperationKind, StartMove, is_for_drain
from cube.scheduler.move_targets import best_target, running_batch_task
from cube.scheduler.peer_moves import awaited_turn
from cube.scheduler.work import WorkDraft
from cube.statemachine.handlers.running_backups import displaced_backups
from cube.statemachine.handlers.volume_operations import refusal

# Delay before a failed move is tried again. It doubles with each failure.
RETRY_MS = 10_000
RETRY_MAX_MS = 600_000
FAILURE_MEMORY_MS = 3_600_000  # older failures do not count
# how often to re-examine a task that is spared past the drain's deadline
RECHECK_INTERVAL_MS = 5_000
# After this long, a move holds up only the volumes of the same application or job.
TURN_MS = 600_000
MOVES_MAX = 4  # with this many running, a drain starts no move
_DRAIN_REASONS = (StopReason.DRAIN, StopReason.DRAIN_DEADLINE)


def next_move(state: ClusterState, node_id: NodeId, now_ms: int, seed: str) -> StartMove | None:
    """Return the volume move that the draining node should start now, or None.

    `seed` determines the move's id. If the volumes are being backed up, the move waits. After the
    drain's deadline, the move starts anyway and cancels the backup. It waits for the peers of its
    tasks even then.
    """
    running = [
        one
        for one in state.storage.active()
        if one.request.kind is OperationKind.MOVE and one.request.source == node_id
    ]
    if len(running) >= MOVES_MAX or any(now_ms < one.started_at_ms + TURN_MS for one in running):
        return None
    moving = (set_or_alone(state, node_id, one.request.volume) for one in running)
    busy_owners = {owner for one in moving for owner in owners_of_set(state, one)}
    for volume_set, request in possible_moves(state, node_id, now_ms, seed):
        if not busy_owners.isdisjoint(owners_of_set(state, volume_set)):
            continue
        is_due = _retry_at_ms(state, volume_set, now_ms) <= now_ms
        is_idle = running_batch_task(state, volume_set) is None
        deadline_ms = state.nodes[node_id].drain_deadline_ms or 0
        if now_ms < deadline_ms and displaced_backups(state, request):
            continue
        if awaited_turn(state, volume_set, now_ms):
            continue
        if is_due and is_idle and refusal(state, request) is None:
            return request
    return None


def possible_moves(
    state: ClusterState, node_id: NodeId, now_ms: int, seed: str
) -> Iterator[tuple[VolumeSet, StartMove]]:
    """Yield each volume set that a drain can move off the node, with the command that moves it.

    Volume sets with live tasks come first. Temporary obstacles are ignored: other operations, batch
    tasks and back-off.
    """
    sets = sets_on(state, node_id)
    sets.sort(key=lambda found: not any(task.live for task in tasks_of_set(state, found)))
    for volume_set in sets:
        if request := _move_of(state, volume_set, now_ms, seed):
            yield volume_set, request


def spare_moving_tasks(draft: WorkDraft) -> None:
    """Keep a drain from stopping tasks whose volumes are moving or are waiting to move.

    Once a volume set's move has failed, the drain's deadline applies to its tasks again, unless
    they are waiting for a peer.
    """
    state = draft.state
    if draft.job.volumes_id not in state.volumes:
        return
    drained = {task_id for task_id, reason in draft.stops if reason in _DRAIN_REASONS}
    spared: set[TaskId] = set()
    for node_id in {state.tasks[task_id].node_id for task_id in drained}:
        for volume_set in sets_on(state, node_id):
            own = drained.intersection(task.id for task in tasks_of_set(state, volume_set))
            if own and _will_move(state, volume_set, draft.now_ms):
                spared |= own
    if spared:
        draft.stops = [stop for stop in draft.stops if stop[0] not in spared]
        draft.wake(draft.now_ms + RECHECK_INTERVAL_MS)


def _will_move(state: ClusterState, volume_set: VolumeSet, now_ms: int) -> bool:
    if any(operation.is_active for operation in _moves_of(state, volume_set)):
        return True
    if running_batch_task(state, volume_set):
        return False
    if _failures(state, volume_set, now_ms) and not awaited_turn(state, volume_set, now_ms):
        return False
    return _move_of(state, volume_set, now_ms, seed="") is not None


def _move_of(
    state: ClusterState, volume_set: VolumeSet, now_ms: int, seed: str
) -> StartMove | None:
    """Return the command that moves the volume set to the best node, or None if it must stay."""
    jobs = [job for job in jobs_of_set(state, volume_set) if not job.deleted]
    options = [job.spec.volumes.get(n, VolumeOptions()) for job in jobs for n in volume_set.names]
    if not jobs or not all(option.move for option in options):
        return None
    source = state.nodes.get(volume_set.node_id)
    if source is None or DriverName.DOCKER not in source.facts.drivers:
        return None  # a node without Docker does not run the loop that starts moves
    failed_on = [failed.request.target for failed in _failures(state, volume_set, now_ms)]
    target = best_target(state, volume_set, now_ms, avoid=failed_on)
    if target is None:
        return None
    request = StartMove(
        id=id_from_seed(seed),
        names=volume_set.names,
        source=volume_set.node_id,
        target=target.id,
        for_drain=True,
    )
    idle = msgspec.structs.replace(state.storage, operations=())
    return None if refusal(msgspec.structs.replace(state, storage=idle), request) else request


def _moves_of(state: ClusterState, volume_set: VolumeSet) -> list[VolumeOperation]:
    return [
        operation
        for operation in state.storage.operations
        if operation.request.kind is OperationKind.MOVE
        and operation.request.source == volume_set.node_id
        and not set(operation.request.names).isdisjoint(volume_set.names)
    ]


def _failures(state: ClusterState, volume_set: VolumeSet, now_ms: int) -> list[VolumeOperation]:
    """Return the drain's recent failed attempts to move the volume set, oldest first."""
    return [
        operation
        for operation in _moves_of(state, volume_set)
        if is_for_drain(operation.request)
        and operation.step is OperationStep.FAILED
        and operation.step_at_ms + FAILURE_MEMORY_MS > now_ms
    ]


def _retry_at_ms(state: ClusterState, volume_set: VolumeSet, now_ms: int) -> int:
    failures = _failures(state, volume_set, now_ms)
    if not failures:
        return 0
    return failures[-1].step_at_ms + doubling_ms(len(failures), RETRY_MS, RETRY_MAX_MS)
