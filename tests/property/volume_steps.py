"""Draw the likely next step of a volume operation or a standby."""

from collections.abc import Callable, Sequence
from typing import Any

from hypothesis import strategies as st

from cube.data.recovery.project_backups import backups_of, project_sets
from cube.data.volumes.sets import sets_on
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.ids import NodeId
from cube.model.lifecycle import NodeStatus
from cube.model.storage import operations as v
from cube.model.storage import standbys as sb
from cube.model.storage.requests import (
    OperationKind,
    StartFailover,
    StartProjectOperation,
    StartRestore,
    StartVolumeOperation,
)
from tests.support.volume_operations import request_of

Draw = Callable[[st.SearchStrategy[Any]], Any]


def likely_operation(draw: Draw, state: ClusterState) -> c.Body | None:
    """Draw the next step of an active volume operation, or the start of a new operation."""
    for operation in state.storage.active():
        kind = operation.request.kind
        if kind is OperationKind.MOVE and operation.step is v.OperationStep.COPYING:
            return v.AdvanceVolumeOperation(operation.id, v.OperationStep.HOLDING)
        if kind is OperationKind.FAILOVER and operation.step is v.OperationStep.COPYING:
            return sb.FenceFailover(term=1, id=operation.id, silent_ms=100_000)
        record = v.BackupRecord(snapshot="snapshot", at_ms=state.now_ms)
        backup = record if kind is OperationKind.BACKUP else None
        return v.AdvanceVolumeOperation(operation.id, v.OperationStep.DONE, backup=backup)
    sets = [found for node_id in sorted(state.nodes) for found in sets_on(state, node_id)]
    if not sets:
        return None
    found, kind = draw(st.sampled_from(sets)), draw(st.sampled_from(OperationKind))
    if kind in (OperationKind.BACKUP, OperationKind.RESTORE) and draw(st.booleans()):
        return _project_operation(draw, state, found.records[0].job, kind)
    earlier = [one for one in state.storage.set_aside if one.name in found.names]
    if kind is OperationKind.UNDO and earlier:
        copy = draw(st.sampled_from(earlier))
        together = state.storage.set_aside_with(copy.node_id, copy.engine_name)
        return request_of(
            kind,
            id=f"operation{state.index}",
            names=tuple(name for name in found.names if name in together),
            source=found.node_id,
            target=copy.node_id,
            set_aside=copy.engine_name,
        )
    return request_of(
        kind,
        id=f"operation{state.index}",
        names=found.names,
        source=found.node_id,
        target=found.node_id if kind is OperationKind.BACKUP else draw(_nodes(state)),
        snapshot="snapshot" if kind is OperationKind.RESTORE else "",
    )


def _project_operation(
    draw: Draw, state: ClusterState, project: str, kind: OperationKind
) -> c.Body:
    parts: Sequence[StartVolumeOperation] = backups_of(
        project_sets(state, project), f"operation{state.index}x"
    )
    if kind is OperationKind.RESTORE:
        other = draw(st.sampled_from(["", "", "staging"]))
        parts = [
            StartRestore(
                id=part.id,
                names=part.names,
                source=part.source,
                target=draw(_nodes(state)),
                snapshot="snapshot",
                snapshots=((part.names[0], "snapshot"),),
                as_name=other,
            )
            for part in parts
        ]
    return StartProjectOperation(project, tuple(parts))


def _nodes(state: ClusterState) -> st.SearchStrategy[NodeId]:
    return st.sampled_from([*sorted(state.nodes), NodeId("id-n3")])


def likely_standby(draw: Draw, state: ClusterState) -> c.Body | None:
    """Draw a command that leads a volume set towards a failover, or that changes its standby."""
    if state.storage.active():
        return likely_operation(draw, state)
    sets = [found for node_id in sorted(state.nodes) for found in sets_on(state, node_id)]
    step = draw(st.sampled_from(["on", "on", "on", "round", "assign", "end"]))
    if step == "assign" or not state.storage.standbys:
        if not sets:
            return None
        found, id_ = draw(st.sampled_from(sets)), f"standby{state.index}"
        target = draw(_nodes(state))
        return sb.AssignStandby(id=id_, source=found.node_id, target=target, names=found.names)
    standby = draw(st.sampled_from(state.storage.standbys))
    if step == "end":
        return sb.EndStandby(standby.id)
    if step == "round" or standby.copy is None:
        copy = sb.StandbyCopy(node_id=standby.target, copy_id=standby.copy_id, at_ms=state.now_ms)
        return sb.RecordStandbyRound(id=standby.id, round=standby.round + 1, copy=copy)
    if standby.source in state.nodes and state.nodes[standby.source].status is not NodeStatus.DOWN:
        return c.SetNodeStatus(1, standby.source, NodeStatus.DOWN)
    return StartFailover(
        id=f"operation{state.index}",
        names=standby.names,
        source=standby.source,
        target=standby.copy.node_id,
    )
