"""Explain why tasks are waiting for their volumes, and suggest restores, for `cube why`."""

from collections.abc import Iterator, Sequence

from cube.data.explain.missing_data import describe_missing, remedies
from cube.data.explain.standbys import describe_lost_copy, describe_return, watched_set
from cube.data.recovery.volume_options import is_wal_archived
from cube.data.volumes.claims import volume_reference
from cube.data.volumes.sets import set_of, tasks_of_set
from cube.data.volumes.task_volumes import mounted_by
from cube.model.cluster import ClusterState, Job
from cube.model.diagnostics.explain import AWAITS_PEER, Explanation, ExplanationKind, Reason
from cube.model.diagnostics.refusals import VOLUME_MISSING
from cube.model.lifecycle import NodeStatus
from cube.model.storage.operations import OperationStep, VolumeData, VolumeOperation
from cube.model.storage.requests import OperationKind, StartMove
from cube.model.storage.volumes import Volume, is_host_directory
from cube.model.task import Task
from cube.model.units import format_duration
from cube.scheduler.locality import local_volumes
from cube.scheduler.peer_moves import awaited_turn
from cube.scheduler.precheck import draining_nodes
from cube.scheduler.volume_drains import possible_moves
from cube.scheduler.why.group import GroupView, task_count
from cube.scheduler.why.standbys import describe_outlook, failover_hint

HINTS_MAX = 3


def restore_hints(view: GroupView, slots: Sequence[int]) -> list[str]:
    """Suggest a failover or restore for each slot whose volumes are on a node that is down or was removed.

    Each hint names only one of the slot's volumes, because restoring it on another node restores
    the whole volume set.
    """
    state = view.state
    hints: dict[str, None] = {}
    for slot in slots:
        found = local_volumes(state, view.job, view.name, view.group, slot)
        volumes = [volume for volume in found if not is_host_directory(volume.name)]
        if not volumes:
            continue  # a host directory has no backup
        node = state.nodes.get(volumes[0].node_id)
        if node is None or node.status in (NodeStatus.DOWN, NodeStatus.LEFT):
            both = [*_failover_hints(view, volumes[0]), _restore_hint(view, volumes[0])]
            hints |= dict.fromkeys(both)
        if len(hints) > HINTS_MAX:
            break
    return [hint for hint in hints if hint][:HINTS_MAX]


def missing(view: GroupView) -> Iterator[Explanation]:
    """Report the group's volumes whose data has vanished, and where else that data is."""
    state = view.state
    slots: dict[VolumeData, set[int]] = {}
    if any(data.is_missing for data in state.storage.data.values()):
        for task in view.tasks:
            for name in state.storage.missing(task.node_id, mounted_by(state, task)):
                slots.setdefault(state.storage.data_of(task.node_id, name), set()).add(task.slot)
    for data, numbers in slots.items():
        yield view.make(
            sorted(numbers),
            ExplanationKind.WAITING,
            describe_missing(state, data),
            reasons=[
                Reason(
                    VOLUME_MISSING, f"the Docker volume {data.engine_name} was deleted or emptied"
                )
            ],
            cause=describe_missing(state, data),
            hints=remedies(state, data),
            since_ms=data.missing_since_ms,
        )


def _failover_hints(view: GroupView, volume: Volume) -> list[str]:
    state = view.state
    if (standby := state.storage.standby_of(volume.node_id, volume.name)) is None:
        return []
    if salvage := describe_lost_copy(state, standby):
        return [salvage]
    volume_set = set_of(state, volume.node_id, volume.name)
    watched = None if volume_set is None else watched_set(state, volume_set, view.now_ms)
    if watched is None or watched.copy is None:
        return []
    command, effect = failover_hint(state, watched)
    return [f"{command}    {effect}; {describe_outlook(state, watched, view.now_ms)}"]


def _restore_hint(view: GroupView, volume: Volume) -> str:
    state = view.state
    name = volume.name
    for operation in state.storage.active():
        if operation.request.kind is OperationKind.RESTORE and operation.uses(volume.node_id, name):
            target = state.name_of_node(operation.request.target)
            return f"cube volume history {name}    a restore on {target} is in progress"
    if not state.settings.volumes.repository:
        return ""
    node = volume.lost_with or state.name_of_node(volume.node_id)
    records = state.volumes[volume.job_id].values()
    is_ambiguous = any(one.name == name and one.node_id != volume.node_id for one in records)
    chosen = f"{name}@{node}" if is_ambiguous else name
    data = state.storage.data_of(volume.node_id, name)
    if data.backup is None:
        return f"cube volume history {chosen}    checks the repository for backups (none known yet)"
    age = format_duration(max(1000, view.now_ms - data.backup.at_ms))
    # A restored cluster does not know of backups that are newer than its state.
    loss = f"all writes since its backup, {'at most ' if volume.lost_with else ''}{age} ago"
    if is_wal_archived(state, data):
        loss = "about the last minute of commits"
    hint = f"cube volume restore {chosen}    loses {loss}"
    return hint if volume.lost_with else f"{hint}; {describe_return(state, volume.node_id, node)}"


def holding_move(view: GroupView, task: Task) -> VolumeOperation | None:
    """Return the move or upgrade that keeps the task stopped, if there is one."""
    for operation in view.state.storage.operations:
        request = operation.request
        is_held = (
            request.kind is not OperationKind.FAILOVER and operation.step is OperationStep.HOLDING
        )
        if is_held and request.source == task.node_id:
            volume_set = set_of(view.state, *request.key)
            if volume_set is not None and task in tasks_of_set(view.state, volume_set):
                return operation
    return None


def awaiting_peers(state: ClusterState, job: Job, now_ms: int) -> Iterator[Explanation]:
    """Report the tasks that a drain does not move until a peer is ready."""
    for node_id in sorted(draining_nodes(state)):
        for volume_set, request in possible_moves(state, node_id, now_ms, seed=""):
            turn = awaited_turn(state, volume_set, now_ms)
            name = request.volume
            node = state.name_of_node(node_id)
            moves = [one.request for one in state.storage.active() if one.uses(node_id, name)]
            is_manual = any(isinstance(one, StartMove) and not one.for_drain for one in moves)
            if turn is None or turn.task.job_id != job.id or is_manual:
                continue
            reference = volume_reference(state, node_id, name)
            cancel = f"cube volume cancel {reference}; " if moves else ""
            yield Explanation(
                job.name,
                turn.task.group,
                (turn.task.slot,),
                ExplanationKind.WAITING,
                f"the drain of {node} is waiting: {turn.reason}",
                reasons=(Reason(AWAITS_PEER, turn.reason),) if turn.costs_majority else (),
                suggestions=(
                    f"cube task show {turn.peer}    the drain continues once it is ready",
                    f"{cancel}cube volume move --yes {reference}    moves it without waiting",
                ),
            )


def held(view: GroupView) -> Iterator[Explanation]:
    """Report tasks that are stopped while a move copies the final changes to their volumes."""
    grouped: dict[VolumeOperation, list[int]] = {}
    for task in view.live():
        if (operation := holding_move(view, task)) is not None:
            grouped.setdefault(operation, []).append(task.slot)
    for operation, slots in grouped.items():
        name = operation.request.volume
        target = view.state.name_of_node(operation.request.target)
        detail = f"the last changes to volume {name} are being copied to {target}"
        purpose = "a move"
        if operation.request.kind is OperationKind.UPGRADE:
            detail = f"volume {name} is being copied to a new version of PostgreSQL"
            purpose = "an upgrade"
        yield view.make(
            sorted(slots),
            ExplanationKind.WAITING,
            f"{task_count(slots)} stopped for {purpose}: {detail}",
            cause=detail,
            reasons=[Reason("volume_move", detail)],
            hints=[f"cube volume history {name}"],
            since_ms=operation.step_at_ms,
        )
