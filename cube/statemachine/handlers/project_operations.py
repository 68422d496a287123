"""Back up, restore or revert all volume sets of a project. See StartProjectOperation."""

from collections.abc import Sequence

from msgspec.structs import replace

from cube.data.deploys.database_outsiders import has_had_outsiders
from cube.data.recovery.project_backups import project_records, written_originals
from cube.data.volumes.claims import records_named
from cube.model.cluster import ClusterState
from cube.model.job import JobSpec
from cube.model.levels import LEVEL_0_8
from cube.model.outcome import Done, Outcome, Rejected, RejectReason
from cube.model.security.apps import NameKind, owner_of
from cube.model.storage.copy_names import copied_name
from cube.model.storage.operations import (
    PARTS_MAX,
    AdvanceVolumeOperation,
    FailureCode,
    OperationStep,
    VolumeData,
    VolumeFailure,
    VolumeOperation,
)
from cube.model.storage.requests import (
    OperationKind,
    StartBackup,
    StartClone,
    StartProjectOperation,
    StartRestore,
    StartUndo,
    StartVolumeOperation,
    new_name,
    written_names,
)
from cube.model.storage.volumes import Volume, retired_id
from cube.statemachine.draft import Draft
from cube.statemachine.handlers import apps, volume_operations, volumes
from cube.statemachine.handlers.volume_copies import put_data

_KINDS = ({StartBackup}, {StartRestore}, {StartUndo})
_KINDS_0_8 = (*_KINDS, {StartClone}, {StartClone, StartRestore})


def start(draft: Draft, body: StartProjectOperation) -> Outcome:
    if rejection := refusal(draft.base, body):
        return rejection
    for request in body.requests():
        volume_operations.make_way(draft, request)
        volume_operations.add(draft, request)
    return Done()


def refusal(state: ClusterState, body: StartProjectOperation) -> Rejected | None:
    """Return why the operation cannot start, or None if it can."""
    requests = body.requests()
    if len(requests) > PARTS_MAX:
        why = f"it has more than {PARTS_MAX} sets of volumes; name them one at a time"
        return Rejected(RejectReason.LIMIT, why)
    kinds = _KINDS_0_8 if state.level >= LEVEL_0_8 else _KINDS
    if not body.project or {type(request) for request in requests} not in kinds:
        return Rejected(RejectReason.INVALID, "the parts must all be backups, restores or undos")
    read = [(request.source, name) for request in requests for name in request.names]
    written = [(request.target, name) for request in requests for name in written_names(request)]
    if len(set(read)) < len(read) or len(set(written)) < len(written):
        return Rejected(RejectReason.REFUSED, "two volumes with one name cannot share a node")
    for request in requests:
        if problem := _copy_obstacle(state, request):
            return Rejected(RejectReason.REFUSED, problem)
        if rejection := volume_operations.refusal(state, request):
            return rejection
    return None


def job_refusal(state: ClusterState, spec: JobSpec) -> Rejected | None:
    """Reject a project's copy if its file gives a volume of the original a fixed name."""
    if not (records := written_originals(state, spec)):
        return None
    changes = {
        f"from {record.name} to {copied_name(record.name, record.job, spec.name)}"
        for record in records
    }
    return Rejected(
        RejectReason.REFUSED,
        f"{spec.name} is a copy of {records[0].job}, but would write to the original's data; in "
        f"the file for {spec.name}, change the volume's name {' and '.join(sorted(changes))}",
    )


def _copy_obstacle(state: ClusterState, request: StartVolumeOperation) -> str:
    if not (other := new_name(request)):
        return ""
    if state.job_named(other) or project_records(state, other):
        return f"project {other} already exists"
    app = owner_of(state.apps, NameKind.JOB.of(other))
    for name in written_names(request):
        if records_named(state, name):
            return f"volume {name} already exists"
        if (owner := owner_of(state.apps, NameKind.VOLUME.of(name))) not in ("", app):
            return f"volume {name} belongs to application {owner}"
    if {record.name for record in _originals(state, request)} != set(request.names):
        return f"the volumes of {request.project} have been moved or removed"
    return ""


def _originals(state: ClusterState, request: StartVolumeOperation) -> list[Volume]:
    records = [one for one in project_records(state, request.project) if one.name in request.names]
    if isinstance(request, StartClone):
        return records  # a failover has left its data on another node
    return [record for record in records if record.node_id == request.source]


def advance(draft: Draft, body: AdvanceVolumeOperation) -> Outcome | None:
    """Make a part wait for the others. Return None if the step is an ordinary one."""
    operation = draft.storage.operation(body.id)
    if operation is None or not (operation.request.project and operation.is_active) or body.failure:
        return None
    is_backup = operation.request.kind is OperationKind.BACKUP
    if body.step is not (OperationStep.READY if is_backup else OperationStep.DONE):
        return None
    volume_operations.set_step(draft, replace(operation, backup=body.backup), OperationStep.READY)
    parts = draft.storage.parts_with(operation.request)
    if not is_backup and all(part.step is OperationStep.READY for part in parts):
        _finish(draft, parts)
    return Done()


def _finish(draft: Draft, parts: Sequence[VolumeOperation]) -> None:
    """Make the copies of all parts current, or none."""
    for part in parts:
        failure = volume_operations.late_failure(draft.base, part.request)
        if problem := _copy_obstacle(draft.base, part.request):
            failure = VolumeFailure(FailureCode.REFUSED, problem)
        if failure is not None:
            volume_operations.fail(draft, part, failure)
            return
    if new_name(parts[0].request):
        for part in parts:
            _hand_over(draft, part.request)
    else:
        for part in parts:
            _switch(draft, part)
        volumes.prune_copies(draft)
    for part in parts:
        volume_operations.set_step(draft, part, OperationStep.DONE)


def _switch(draft: Draft, part: VolumeOperation) -> None:
    request = part.request
    volume_operations.switch(draft, part, part.backup)
    for name in request.names:
        if isinstance(request, StartRestore) and not request.snapshot_of(name):
            # As a new volume, it gets the files and the owner that the image has at its path.
            data = draft.storage.data_of(request.target, name)
            put_data(draft, replace(data, must_exist=False, backup=None))


def _hand_over(draft: Draft, request: StartVolumeOperation) -> None:
    """Record the new volumes as those of a removed job, which the next job of that name inherits."""
    other = new_name(request)
    names = dict(zip(request.names, written_names(request), strict=True))
    for name in names.values():
        data = VolumeData(
            node_id=request.target, name=name, series=f"{request.target}.{request.id}"
        )
        put_data(draft, replace(data, copy_id=request.id, must_exist=True))
        apps.own_volume(draft, other, name, is_assigned=True)
    for record in _originals(draft.base, request):
        draft.put_volume(
            Volume(
                name=names[record.name],
                node_id=request.target,
                job_id=retired_id(other),
                job=other,
                group=record.group,
                slot=record.slot,
                created_at_ms=draft.now_ms,
                target=record.target,
                copied_from=(*record.copied_from[:1], request.project),
                had_guests=has_had_outsiders(draft.base, record),
            )
        )
