"""Change a job's version and its database's copy in one step. See cube.data.deploys.major_upgrades."""

from msgspec.structs import replace

from cube.data.deploys.major_upgrades import (
    database_volumes,
    image_changes,
    mounted_at,
    upgrade_of,
    upgrade_spec,
    upgrade_tasks,
    version_for,
    working_version,
)
from cube.data.specs.databases import postgres_major
from cube.data.volumes.sets import jobs_of_set, set_or_alone
from cube.model import commands as c
from cube.model.cluster import Job, JobVersion
from cube.model.ids import JobId, TaskId
from cube.model.lifecycle import NodeStatus
from cube.model.outcome import Done, JobAccepted, Outcome, Rejected, RejectReason
from cube.model.proxy_trust import is_operator
from cube.model.security.apps import NameKind, owner_of
from cube.model.storage.operations import (
    ACTIVE_OPERATIONS_MAX,
    AdvanceVolumeOperation,
    FailureCode,
    OperationStep,
    VolumeFailure,
    VolumeOperation,
    engine_name,
    id_from_seed,
)
from cube.model.storage.requests import UPGRADE_KINDS, OperationKind, StartCheck, StartUpgrade
from cube.model.storage.volumes import Volume
from cube.statemachine.draft import Draft
from cube.statemachine.handlers import (
    apps,
    deployments,
    one_offs,
    stored,
    versions,
    volume_operations,
)
from cube.statemachine.handlers.standbys import set_copy_aside

ACTIVE_UPGRADES_MAX = 10  # any deployer can start one, so they must leave room for failovers


def supersede(draft: Draft, job: Job) -> Rejected | None:
    """Make way for a change to the job: cancel its check, or refuse during its upgrade."""
    found = upgrade_of(draft.base, job)
    operation = found and draft.storage.operation(found.id)
    if operation is None or not operation.is_active:
        return None
    if operation.request.kind is OperationKind.CHECK:
        volume_operations.fail(draft, operation, VolumeFailure(FailureCode.CANCELLED))
        return None
    name = operation.request.volume
    return Rejected(
        RejectReason.REFUSED,
        f"the database in volume {name} is being upgraded; wait, or have an operator run "
        f"`cube volume cancel {name}`",
    )


def begin(
    draft: Draft, job: Job, wanted: JobVersion, trusted_roles: tuple[str, ...], *, may_upgrade: bool
) -> Outcome | None:
    """Make the version wait for a check of its database. Return None if it need not wait."""
    changes = image_changes(draft.base, job, wanted)
    if not changes:
        return None
    if trusted_roles and not is_operator(draft.trust, draft.actor):
        return Rejected(RejectReason.FORBIDDEN, "only an operator may trust a database's roles")
    record = changes[0].volume
    if problem := _obstacle(draft, job, record, wanted):
        what = f"cannot change the major version of PostgreSQL in volume {record.name}: {problem}"
        return Rejected(RejectReason.REFUSED, what) if changes[0].is_certain else None
    if rejection := apps.check_spec(draft, wanted.spec) if draft.apps else None:
        return rejection
    request = StartCheck(
        id=id_from_seed(f"{job.id}/{draft.index}/{draft.now_ms}"),
        names=(record.name,),
        source=record.node_id,
        target=record.node_id,
        may_upgrade=may_upgrade,
        trusted_roles=trusted_roles,
    )
    volume_operations.add(draft, request)
    # The one-off's job keeps it as version 0, and thereby keeps its secrets, configs and images.
    waiting = replace(wanted, version=0)
    entry = replace(wanted, version=job.version + 1)
    _start_task(draft, job, record, request.id, upgrade_tasks(request.id).new, entry, waiting)
    return JobAccepted(job.id, job.name, job.version, False, False, operation_id=request.id)


def _obstacle(draft: Draft, job: Job, record: Volume, wanted: JobVersion) -> str:
    if record.group not in wanted.spec.groups:
        return f"{record.group} would also be renamed; deploy one change at a time"
    node = draft.node(record.node_id)
    if node is None or node.status is not NodeStatus.READY or node.engine_down_at_ms:
        return "its node is not ready"
    if node.drain_deadline_ms is not None:
        return f"node {node.name} is being drained"
    active = draft.storage.active()
    upgrades = sum(one.request.kind in UPGRADE_KINDS for one in active)
    if upgrades >= ACTIVE_UPGRADES_MAX or len(active) >= ACTIVE_OPERATIONS_MAX:
        return "too many volume operations are running"
    users = jobs_of_set(draft.base, set_or_alone(draft.base, record.node_id, record.name))
    names = [NameKind.VOLUME.of(record.name), *(NameKind.JOB.of(one.name) for one in users)]
    app = owner_of(draft.apps, NameKind.JOB.of(job.name))
    if any(owner_of(draft.apps, name) != app for name in names):
        return "the volume and the jobs that mount it do not belong to the same application"
    return ""


def _start_task(
    draft: Draft,
    job: Job,
    record: Volume,
    operation_id: str,
    task_id: TaskId,
    entry: JobVersion,
    waiting: JobVersion,
) -> None:
    copy = engine_name(record.name, operation_id)
    spec = upgrade_spec(entry.spec, record, copy, waiting.spec.groups[record.group].user)
    place = c.StartOneOff(
        job=job.name, group=record.group, slot=record.slot, node_id=record.node_id, task_id=task_id
    )
    one_offs.start_standby(draft, place, job, entry, spec, copy, waiting)


def advance(draft: Draft, body: AdvanceVolumeOperation) -> Outcome:
    """Advance any operation, and change the job too if it is a check, an upgrade or its undo."""
    operation = draft.storage.operation(body.id)
    if operation is None or not operation.is_active or body.failure or body.step is operation.step:
        return volume_operations.advance(draft, body)
    request = operation.request
    is_undone = request.kind is OperationKind.UNDO and body.step is OperationStep.DONE
    if is_undone and (found := version_for(draft.base, request)):
        failure = _undo(draft, operation, *found)
    elif request.kind in UPGRADE_KINDS and body.step in (OperationStep.HOLDING, OperationStep.DONE):
        failure = _take_step(draft, operation, body.step)
    else:
        return volume_operations.advance(draft, body)
    if failure is not None:
        volume_operations.fail(draft, operation, failure)
    return Done()


def _take_step(
    draft: Draft, operation: VolumeOperation, step: OperationStep
) -> VolumeFailure | None:
    request = operation.request
    ids = upgrade_tasks(request.id)
    task = draft.task(ids.new)
    if task is None or not task.live:  # the job has been stopped or removed
        return VolumeFailure(FailureCode.CANCELLED)
    child = draft.base.jobs[task.job_id]
    job = draft.base.jobs[child.parent]
    waiting = child.versions[0]
    if job.version >= child.version:  # a secret or a config may have changed meanwhile
        waiting = replace(waiting, uses=stored.uses_of(draft, waiting.spec))
    later = draft.storage.operations[draft.storage.operations.index(operation) :]
    for other in (one for one in later if one.request.kind is not OperationKind.BACKUP):
        if other.step is OperationStep.DONE and other.uses(*request.key):
            return VolumeFailure(FailureCode.REFUSED, "the volume's data was replaced meanwhile")
    if failure := _refusal(draft, job, waiting):
        return failure
    if step is OperationStep.HOLDING:
        record = draft.volume(job.id, task.group, task.slot, request.volume)
        if record is None or record.node_id != request.source or task.group not in job.spec.groups:
            return VolumeFailure(FailureCode.JOB_CHANGED)
        return _hold(draft, operation, job, record, waiting)
    if request.kind is OperationKind.CHECK:
        volume_operations.set_step(draft, operation, step)
        versions.commit(
            draft,
            job,
            waiting,
            "submitted",
            may_restore_groups=True,
            is_rollback=waiting.is_rollback,
        )
        return None
    if (old := draft.task(ids.old)) is None:
        return VolumeFailure(FailureCode.CANCELLED)
    return _switch(draft, operation, job, waiting, old.version)


def _refusal(draft: Draft, job: Job, entry: JobVersion) -> VolumeFailure | None:
    if missing := stored.lost(draft, entry.uses):
        return VolumeFailure(FailureCode.REFUSED, f"{missing} has been removed")
    if why := apps.revoked(draft, entry.spec):
        return VolumeFailure(FailureCode.REFUSED, why)
    # The rejection could name a job that the application's tokens may not see.
    if versions.refusal(draft, job, entry):
        return VolumeFailure(FailureCode.REFUSED, "the job's version no longer fits the cluster")
    return None


def _hold(
    draft: Draft, operation: VolumeOperation, job: Job, record: Volume, waiting: JobVersion
) -> VolumeFailure | None:
    """Turn a check into an upgrade, which stops the database and starts the old image's task."""
    check = operation.request
    if not (isinstance(check, StartCheck) and check.may_upgrade):
        return VolumeFailure(FailureCode.CANCELLED)
    request = StartUpgrade(id=check.id, names=check.names, source=check.source, target=check.target)
    if problem := _left_behind(draft, job, record, waiting):
        return VolumeFailure(FailureCode.REFUSED, problem)
    if rejection := volume_operations.refusal(draft.base, request):
        return VolumeFailure(FailureCode.REFUSED, rejection.message)
    volume_operations.make_way(draft, request)
    working = working_version(draft.base, job, record.group)
    _start_task(draft, job, record, request.id, upgrade_tasks(request.id).old, working, waiting)
    volume_operations.set_step(draft, replace(operation, request=request), OperationStep.HOLDING)
    return None


def _left_behind(draft: Draft, job: Job, record: Volume, waiting: JobVersion) -> str:
    """Return why the upgrade would leave some other server unable to read its data, or ""."""
    for change in image_changes(draft.base, job, waiting):
        if change.volume != record:
            return (
                f"volume {change.volume.name} gets a new image too; change one database at a time"
            )
    major = postgres_major(waiting.spec.groups[record.group].image)
    for other in database_volumes(draft.base, job):
        group = waiting.spec.groups.get(other.group)
        if group is None or other.name != record.name or not mounted_at(group, other):
            continue
        if postgres_major(group.image) not in ("", major):
            return f"{other.group} also writes to the volume, so it needs the new image too"
    return ""


def _undo(
    draft: Draft, operation: VolumeOperation, job: Job, entry: JobVersion
) -> VolumeFailure | None:
    upgraded = {copy.name for copy in draft.storage.set_aside if copy.job_id == job.id}
    for change in image_changes(draft.base, job, entry):
        name = change.volume.name
        if name not in operation.request.names and (change.is_certain or name in upgraded):
            why = f"v{entry.version} cannot read volume {name} any more; undo its upgrade first"
            return VolumeFailure(FailureCode.REFUSED, why)
    failure = _refusal(draft, job, entry) or _switch(draft, operation, job, entry, job.version)
    if failure is None and job.stopped and (started := draft.job(job.id)):
        closed = deployments.close(draft, started, "the job was stopped")
        draft.put_job(replace(closed, stopped=True), "")
    return failure


def _switch(
    draft: Draft, operation: VolumeOperation, job: Job, entry: JobVersion, old_version: int
) -> VolumeFailure | None:
    """Make the operation's copy and `entry` current. The previous copies need `old_version`."""
    request = operation.request
    if failure := volume_operations.late_failure(draft.base, request):
        return failure
    series = {name: draft.storage.data_of(request.source, name).series for name in request.names}
    # Until a new standby is filled, no other host has any of the data.
    set_copy_aside(draft, *request.key, request.kind)
    volume_operations.advance(draft, AdvanceVolumeOperation(request.id, OperationStep.DONE))
    copies = []
    for copy in draft.storage.set_aside:
        if copy.name not in series or copy.series not in ("", series[copy.name]):
            copies.append(copy)
        elif (copy.job_id, copy.job_version) == (job.id, entry.version):
            copies.append(replace(copy, job_id=JobId(""), job_version=0))
        else:
            marked = replace(copy, job_id=job.id, job_version=old_version)
            copies.append(copy if copy.job_id else marked)
    draft.storage = replace(draft.storage, set_aside=tuple(copies))
    versions.commit(draft, job, entry, "submitted", may_go_back=False)
    return None
