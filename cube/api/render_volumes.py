"""Convert the records of moves, backups and restores into API views."""

from __future__ import annotations

from cube.api.render import rfc3339
from cube.model.cluster import ClusterState
from cube.model.diagnostics.volume_failures import describe_failure
from cube.model.ids import NodeId
from cube.model.storage.operations import (
    MOVED_COPY_KEEP_MS,
    OperationKind,
    SetAsideCopy,
    VolumeData,
    VolumeOperation,
)
from cube.model.views.volumes import BackupView, FailureView, OperationView, SetAsideView
from cube.ports.volumes import VolumeSnapshot
from cube.volumes.core.owners import changed_owners


def _name_of(state: ClusterState, node_id: NodeId, recorded: str) -> str:
    return state.nodes[node_id].name if node_id in state.nodes else recorded or node_id


def operation_view(state: ClusterState, operation: VolumeOperation) -> OperationView:
    request, failure = operation.request, operation.failure
    name = request.names[0]
    target = _name_of(state, request.target, operation.target_name)
    options = request.snapshot and f" --at {request.snapshot[:8]} --node {target}"
    options += request.as_name and f" --as {request.as_name}"
    kind = request.kind
    why = None if failure is None else describe_failure(failure, kind, name, target, options)
    return OperationView(
        id=request.id,
        kind=kind.value,
        volumes=request.names,
        source=_name_of(state, request.source, operation.source_name),
        source_removed=request.source not in state.nodes,
        target=target,
        step=operation.step.value,
        started_at=rfc3339(operation.started_at_ms),
        step_at=rfc3339(operation.step_at_ms),
        snapshot=request.snapshot,
        as_name=request.as_name,
        failure=why,
    )


def last_backup_view(data: VolumeData) -> BackupView | None:
    if data.backup is None:
        return None
    backup = data.backup
    return BackupView(
        snapshot=backup.snapshot, at=rfc3339(backup.at_ms), size_bytes=backup.size_bytes
    )


def backup_failure_view(data: VolumeData, node: str) -> FailureView | None:
    if data.backup_failure is None:
        return None
    return describe_failure(data.backup_failure, OperationKind.BACKUP, data.name, node)


def snapshot_view(state: ClusterState, snapshot: VolumeSnapshot, data: VolumeData) -> BackupView:
    return BackupView(
        snapshot=snapshot.id,
        at=rfc3339(snapshot.at_ms),
        size_bytes=snapshot.size_bytes,
        foreign=snapshot.series.get(data.name) != data.series
        or bool(changed_owners(state, snapshot, [data.name])),
    )


def set_aside_view(state: ClusterState, copy: SetAsideCopy) -> SetAsideView:
    expires = copy.expires
    return SetAsideView(
        name=copy.engine_name,
        reference=copy.reference,
        volume=copy.name,
        node_name=state.name_of_node(copy.node_id),
        replaced_by=copy.replaced_by.value,
        at=rfc3339(copy.at_ms),
        expires_at=rfc3339(copy.at_ms + MOVED_COPY_KEEP_MS) if expires else None,
    )
