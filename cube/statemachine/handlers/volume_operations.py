"""Start, advance and finish moves, backups, restores and failovers (model.storage.operations)."""

import re

import msgspec

from cube.data.deploys.major_upgrades import upgrade_tasks
from cube.data.explain.aftermath import describe_loss
from cube.data.explain.backups import READ_ONLY
from cube.data.protection.failovers import (
    can_switch_over,
    copy_ids,
    failover_obstacle,
    is_out_of_reach,
    lossless_volumes,
    may_fail_over,
    usable_copy,
)
from cube.data.protection.set_plans import is_disposable_set
from cube.data.protection.standby_tasks import newest_task
from cube.data.recovery.standby_backups import backup_node
from cube.data.specs.project_files import is_copy_name
from cube.data.volumes.claims import node_name, records_named, unassigned_copies
from cube.data.volumes.sets import (
    VolumeSet,
    have_stopped,
    is_tied_to_node,
    jobs_of_set,
    set_of,
    set_or_alone,
    tasks_of_set,
)
from cube.model.cluster import ClusterState, Node
from cube.model.diagnostics.explain import Obstacle
from cube.model.ids import NodeId
from cube.model.job import JobType
from cube.model.levels import LEVEL_0_7
from cube.model.lifecycle import Desired, NodeStatus, TaskState
from cube.model.outcome import Done, Outcome, Rejected, RejectReason
from cube.model.previews import room_for
from cube.model.reasons import StopReason
from cube.model.resources import NOTHING
from cube.model.storage.copy_names import is_test_copy
from cube.model.storage.operations import (
    ACTIVE_OPERATIONS_MAX,
    COPY_SEPARATOR,
    DETAIL_CHARS_MAX,
    FINISHED_OPERATIONS_MAX,
    ID_PATTERN,
    STAGING_PREFIX,
    UNASSIGNED_MAX,
    AdvanceVolumeOperation,
    BackupRecord,
    Contents,
    CopyId,
    FailureCode,
    ForgetVolumeCopy,
    OperationStep,
    SetAsideCopy,
    SetAsideReason,
    VolumeData,
    VolumeFailure,
    VolumeOperation,
)
from cube.model.storage.requests import (
    UPGRADE_KINDS,
    OperationKind,
    StartBackup,
    StartClone,
    StartFailover,
    StartImport,
    StartMove,
    StartRestore,
    StartUndo,
    StartVolumeOperation,
    is_for_drain,
    is_standby_backup,
    locked_names,
    new_name,
    written_names,
)
from cube.model.storage.standbys import Failover
from cube.model.storage.volumes import is_host_directory, volumes_of
from cube.statemachine.actors import announce, failure_detail
from cube.statemachine.draft import Draft
from cube.statemachine.handlers.failover_records import abandonment, add_failover
from cube.statemachine.handlers.removals import forget_run
from cube.statemachine.handlers.rewind import rewind
from cube.statemachine.handlers.running_backups import backup_limit, displaced_backups
from cube.statemachine.handlers.standbys import count_failed_failover, swap_roles
from cube.statemachine.handlers.tasks import enter, set_desired
from cube.statemachine.handlers.volume_copies import (
    drop_backups,
    end_reuse,
    keep_moved_copies,
    put_data,
    put_placeholder,
    set_aside,
)
from cube.statemachine.handlers.volumes import prune_copies

# The same rule as for volume names in job files.
_NAME = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]{1,127}")
_STOP_REASONS = {
    OperationKind.MOVE: StopReason.VOLUME_MOVED,
    OperationKind.FAILOVER: StopReason.VOLUME_FAILED_OVER,
}


def start(draft: Draft, request: StartVolumeOperation) -> Outcome:
    """Start an operation on one volume set, and cancel the backups that give way to it."""
    if request.kind in UPGRADE_KINDS:
        return Rejected(RejectReason.INVALID, "only a new version of a job starts an upgrade")
    if request.project or request.batch:
        return Rejected(RejectReason.INVALID, "a part of a project cannot start alone")
    rejection = refusal(draft.base, request)
    if rejection is not None:
        return rejection
    make_way(draft, request)
    add(draft, request)
    return Done()


def make_way(draft: Draft, request: StartVolumeOperation) -> None:
    """Cancel the backups that the request displaces. A scheduled one is then simply due again."""
    failure = VolumeFailure(FailureCode.CANCELLED)
    for backup in () if new_name(request) else displaced_backups(draft.base, request):
        if isinstance(backup.request, StartBackup) and backup.request.is_scheduled:
            set_step(draft, msgspec.structs.replace(backup, failure=failure), OperationStep.FAILED)
        else:
            fail(draft, backup, failure)


def add(draft: Draft, request: StartVolumeOperation) -> None:
    """Record the start of an operation that has been checked."""
    volume_set = set_of(draft.base, *request.key)
    if request.kind is OperationKind.BACKUP and volume_set is not None:
        target = backup_node(draft.base, volume_set, draft.now_ms)
        request = msgspec.structs.replace(request, target=target)
    operation = VolumeOperation(
        request=request,
        started_at_ms=draft.now_ms,
        step_at_ms=draft.now_ms,
        source_name=node_name(draft.base, *request.key),
        target_name=draft.base.name_of_node(request.target),
    )
    _put(draft, operation)


def refusal(state: ClusterState, request: StartVolumeOperation) -> Rejected | None:
    """Return why the operation cannot start, or None if it can."""
    if problem := _malformed(request):
        return Rejected(RejectReason.INVALID, problem)
    volume_set = _set_of_request(state, request)
    if volume_set is None:
        source = state.name_of_node(request.source)
        return Rejected(RejectReason.NOT_FOUND, f"there is no volume {request.volume} on {source}")
    if request.target not in state.nodes:
        return Rejected(RejectReason.NOT_FOUND, f"there is no node {request.target}")
    if len(state.storage.active()) >= ACTIVE_OPERATIONS_MAX:
        return Rejected(
            RejectReason.LIMIT,
            f"too many volume operations are running (the limit is {ACTIVE_OPERATIONS_MAX})",
        )
    is_new = new_name(request) or (request.kind is OperationKind.IMPORT and not volume_set.records)
    if is_new and len(unassigned_copies(state)) >= UNASSIGNED_MAX:
        return Rejected(
            RejectReason.LIMIT,
            f"too many restored volumes are not used by any job (the limit is {UNASSIGNED_MAX})",
        )
    if isinstance(request, StartFailover) and (
        problem := failover_obstacle(state, request, volume_set)
    ):
        return Rejected(RejectReason.REFUSED, problem)
    if problem := _conflict(state, request) or _obstacle(state, request, volume_set):
        return Rejected(RejectReason.REFUSED, problem)
    if request.kind is OperationKind.BACKUP and (
        problem := backup_limit(state, request, volume_set)
    ):
        return Rejected(RejectReason.LIMIT, problem)
    return None


def _set_of_request(state: ClusterState, request: StartVolumeOperation) -> VolumeSet | None:
    """Return the volume set that the operation reads. Set-aside data is a set without tasks."""
    copies = state.storage.set_aside_for(request)
    if isinstance(request, StartUndo | StartClone) and copies.keys() != set(request.names):
        return None
    if isinstance(request, StartClone):
        is_named = copies[request.volume].engine_name == request.set_aside
        alone = VolumeSet(node_id=request.source, names=request.names, slots=(), records=())
        return alone if is_named else None
    if isinstance(request, StartImport | StartUndo):
        return set_or_alone(state, *request.key)
    return set_of(state, *request.key)


def _malformed(request: StartVolumeOperation) -> str:
    if not ID_PATTERN.fullmatch(request.id) or not request.names:
        return "an operation needs an id and at least one volume"
    if len(set(request.names)) < len(request.names):
        return "a volume is listed more than once"
    match request:
        case StartMove() if request.source == request.target:
            return f"volume {request.volume} is already on that node"
        case StartBackup() if request.source != request.target:
            return "a backup must be requested on the node that has the volume"
        case StartClone() if request.source != request.target or not request.as_name:
            return "data that was set aside can be restored only under a new name on its own node"
        case StartRestore(snapshot=""):
            return "a restore needs a snapshot"
        case _:
            return _bad_new_name(request)


def _bad_new_name(request: StartVolumeOperation) -> str:
    if len(request.names) > 1 and new_name(request) and not request.project:
        return "only one volume can be restored under a new name"
    is_new = new_name(request) or isinstance(request, StartImport)
    for name in written_names(request) if is_new else ():
        if name.startswith(STAGING_PREFIX):
            return (
                f"names that begin with {STAGING_PREFIX} are reserved for Cube's copies of volumes"
            )
        # Only a project's copy may have the volume of a single file.
        is_reserved = is_copy_name(name) if request.project else COPY_SEPARATOR in name
        if is_reserved or not _NAME.fullmatch(name):
            return "a volume name must consist of 2 to 128 letters, digits, dots, dashes and underscores"
    return ""


def _conflict(state: ClusterState, request: StartVolumeOperation) -> str:
    """Describe the operation that has the same id or is using one of the volumes, if any."""
    copies = state.storage.copies()
    used = [*(one.copy_id for one in copies), *(one.id for one in state.storage.failovers)]
    is_new = request.kind is not OperationKind.UPGRADE  # an upgrade continues its check
    if is_new and (state.storage.operation(request.id) or request.id in used):
        return f"operation {request.id} already exists"
    wanted = [(request.source, name) for name in locked_names(request)]
    wanted += [(request.target, name) for name in written_names(request)]
    displaced = displaced_backups(state, request)
    for other in state.storage.active():
        for node_id, name in wanted:
            if other.uses(node_id, name) and other not in displaced:
                kind = other.request.kind.value
                return f"{'an' if kind[0] in 'iu' else 'a'} {kind} of volume {name} is in progress"
    return ""


def _obstacle(state: ClusterState, request: StartVolumeOperation, volume_set: VolumeSet) -> str:
    """Describe why the volumes or the nodes rule out the operation, or return ""."""
    for node_id in _needed_nodes(request):
        node = state.nodes.get(node_id)
        if node is None or node.status is not NodeStatus.READY:
            status = "removed" if node is None else node.status.value
            return f"node {node_name(state, node_id, request.volume)} is {status}"
    source = state.nodes.get(request.source)
    if is_for_drain(request) and (source is None or source.drain_deadline_ms is None):
        return f"node {state.name_of_node(request.source)} is not being drained"
    if request.kind is OperationKind.MOVE:
        for name in volume_set.names:
            if is_host_directory(name):
                return f"its tasks also use the host directory {name}, which cannot move"
    if not _matches(request, volume_set):
        return f"the volumes {', '.join(volume_set.named_volumes)} must be handled together"
    missing = state.storage.missing(request.source, request.names)
    if missing and request.kind in (OperationKind.MOVE, OperationKind.BACKUP):
        return f"the data of volume {missing[0]} is missing; see `cube status`"
    if request.kind is OperationKind.BACKUP and is_disposable_set(state, volume_set):
        return f"volume {request.volume} belongs to a preview, and previews are not backed up"
    if request.kind is OperationKind.BACKUP:
        return str(READ_ONLY) if state.settings.volumes.is_read_only else ""
    if _relocates(request) and is_tied_to_node(state, volume_set):
        return f"volume {request.volume} is mounted by a group that runs on every node"
    # A drain waits for one-offs by itself, and would take a refusal as final.
    ignores_one_offs = new_name(request) or is_for_drain(request) or _leaves_fault(state, request)
    for task in () if ignores_one_offs else tasks_of_set(state, volume_set):
        is_awaited = request.kind is OperationKind.MOVE and state.jobs[task.job_id].scheduled_group
        if task.one_off and not (task.ended or is_awaited):
            return f"the one-off command {task.name} is using the volume; wait for it, or stop it"
    target = state.nodes[request.target]
    if not new_name(request) and not target.accepts_tasks:
        return f"node {target.name} is not accepting new tasks"
    if name := _taken_name(state, request):
        return f"node {target.name} already has a volume {name}"
    if name := _mounted_everywhere(state, written_names(request)):
        return f"volume {name} is mounted by a group that runs on every node"
    return ""


def _leaves_fault(state: ClusterState, request: StartVolumeOperation) -> bool:
    """Return True if the operation takes a database away from a server that seems to be broken."""
    if state.storage.fault_of(request.source, request.names):
        return request.kind in (OperationKind.FAILOVER, OperationKind.MOVE)
    # A user who asks for this may know more than Cube does.
    is_failover = request.kind is OperationKind.FAILOVER
    return is_failover and not is_out_of_reach(state, request.source, request.names)


def _needed_nodes(request: StartVolumeOperation) -> tuple[NodeId, ...]:
    """Return the nodes that must stay up.

    A backup on a standby's node needs the volume's own node too, or it would delay a failover.
    """
    if request.kind in (OperationKind.MOVE, OperationKind.BACKUP):
        return request.source, request.target
    return (request.target,)


def _relocates(request: StartVolumeOperation) -> bool:
    """Return True if the volumes' tasks will run on another node afterwards."""
    return request.source != request.target and not new_name(request)


def _matches(request: StartVolumeOperation, volume_set: VolumeSet) -> bool:
    """Return True if the request names the right volumes for the volume set.

    It must list all of the set's named volumes, except that an in-place restore may list a subset.
    A set that includes host directories can be restored on another node, but cannot be moved.
    """
    if request.kind is OperationKind.MOVE:
        return request.names == volume_set.names == volume_set.named_volumes
    if request.kind is OperationKind.BACKUP or _relocates(request):
        return request.names == volume_set.named_volumes
    return set(request.names) <= set(volume_set.named_volumes)


def _taken_name(state: ClusterState, request: StartVolumeOperation) -> str:
    """Return a volume name that the operation needs but the target node already uses, or ""."""
    if not (new_name(request) or _relocates(request)):
        return ""
    for name in written_names(request):
        is_filled = state.storage.data_of(request.target, name).must_exist
        if is_filled or any(one.node_id == request.target for one in records_named(state, name)):
            return name
    return ""


def _mounted_everywhere(state: ClusterState, names: tuple[str, ...]) -> str:
    """Return the first of `names` that an `everywhere` group mounts, or "" if there is none."""
    mounted = {
        name
        for job in state.jobs.values()
        if not job.deleted and job.spec.has_everywhere
        for group in job.spec.groups.values()
        if job.spec.is_everywhere(group)
        for name in volumes_of(group)
    }
    return next((name for name in names if name in mounted), "")


def advance(draft: Draft, body: AdvanceVolumeOperation) -> Outcome:
    """Take an operation's next step, or fail it if that is no longer possible."""
    operation = draft.storage.operation(body.id)
    if operation is None:
        return Rejected(RejectReason.NOT_FOUND, f"there is no volume operation {body.id}")
    if operation.step is body.step is OperationStep.COPYING and is_standby_backup(
        operation.request
    ):
        _hand_back(draft, operation)
        return Done()
    if operation.step is body.step:
        return Done(changed=False)
    if not _may_follow(operation, body):
        kind, step = operation.request.kind.value, operation.step.value
        return Rejected(
            RejectReason.REFUSED, f"the {kind} cannot go from {step} to {body.step.value}"
        )
    request = operation.request
    if body.failure is not None:
        fail(draft, operation, body.failure)
    elif request.kind is OperationKind.BACKUP:
        _record_backup(draft, request, backup=body.backup)
        set_step(draft, operation, OperationStep.DONE)
    elif failure := late_failure(draft.base, request) or _switchover_failure(
        draft.base, operation, body
    ):
        fail(draft, operation, failure)
    else:
        if body.is_switchover:
            operation = msgspec.structs.replace(operation, is_lossless=True)
        if body.step is OperationStep.DONE:
            switch(draft, operation, body.backup)
        set_step(draft, operation, body.step)
    prune_copies(draft)
    return Done()


def _switchover_failure(
    state: ClusterState, operation: VolumeOperation, body: AdvanceVolumeOperation
) -> VolumeFailure | None:
    """Return a failure if the operation counts on a standby that is not in sync on its target."""
    request = operation.request
    volume_set = set_or_alone(state, *request.key)
    is_ready = can_switch_over(state, volume_set, request.target)
    if (body.is_switchover or operation.is_lossless) and not is_ready:
        return VolumeFailure(FailureCode.REPLICATION, "the standby is not in sync")
    return None


def _hand_back(draft: Draft, operation: VolumeOperation) -> None:
    """Let the volumes' own node make the backup that the standby's node could not make."""
    request = msgspec.structs.replace(operation.request, target=operation.request.source)
    back = msgspec.structs.replace(operation, request=request, target_name=operation.source_name)
    set_step(draft, back, OperationStep.COPYING)


def _may_follow(operation: VolumeOperation, body: AdvanceVolumeOperation) -> bool:
    kind = operation.request.kind
    if not operation.is_active or (body.step is OperationStep.FAILED) != (body.failure is not None):
        return False
    if body.step is OperationStep.FAILED:
        return True
    if body.is_switchover and (kind, body.step) != (OperationKind.MOVE, OperationStep.HOLDING):
        return False
    has_backup = body.backup is not None
    if kind is not OperationKind.RESTORE and (kind is OperationKind.BACKUP) != has_backup:
        return False
    if kind is OperationKind.MOVE and operation.step is OperationStep.COPYING:
        return body.step is OperationStep.HOLDING
    if kind is OperationKind.FAILOVER and operation.step is OperationStep.COPYING:
        return False  # only the leader knows when the leases have ended (FenceFailover)
    return body.step is OperationStep.DONE


def late_failure(state: ClusterState, request: StartVolumeOperation) -> VolumeFailure | None:
    """Return a failure if the cluster has changed so that the operation cannot finish."""
    if isinstance(request, StartFailover) and not may_fail_over(
        state, request.source, request.names, is_automatic=request.is_automatic
    ):
        return VolumeFailure(FailureCode.NODE_RETURNED, state.name_of_node(request.source))
    written = written_names(request)
    if name := _taken_name(state, request) or _mounted_everywhere(state, written):
        return VolumeFailure(FailureCode.NAME_TAKEN, name)
    if new_name(request):
        return None
    volume_set = _set_of_request(state, request)
    if volume_set is None or not _matches(request, volume_set):
        return VolumeFailure(FailureCode.JOB_CHANGED)
    if isinstance(request, StartFailover) and usable_copy(state, volume_set) is None:
        return VolumeFailure(FailureCode.JOB_CHANGED)  # NO_DATA would forget an intact copy
    target = state.nodes[request.target]
    if not target.accepts_tasks:
        return VolumeFailure(FailureCode.TARGET_UNFIT, Obstacle.NOT_READY.value)
    shortage = _shortage(state, volume_set, target) if _relocates(request) else None
    return None if shortage is None else VolumeFailure(FailureCode.TARGET_UNFIT, shortage.value)


def _shortage(state: ClusterState, volume_set: VolumeSet, target: Node) -> Obstacle | None:
    """Return the resource that the target node lacks for the volume set's tasks, if any."""
    needed = NOTHING
    free = room_for(state, *jobs_of_set(state, volume_set)).free(target)
    for task in tasks_of_set(state, volume_set):
        if task.desired is Desired.RUN:
            needed += task.resources
    for obstacle, amount, available in (
        (Obstacle.CPU, needed.cpu_milli, free.cpu_milli),
        (Obstacle.MEMORY, needed.memory_bytes, free.memory_bytes),
        (Obstacle.DISK, needed.disk_bytes, free.disk_bytes),
    ):
        if amount > max(available, 0):
            return obstacle
    return None


def switch(draft: Draft, operation: VolumeOperation, backup: BackupRecord | None) -> None:
    """Make the operation's copies current. `backup` is the one that a restore has read."""
    _switch(draft, operation)
    if new_name(operation.request):
        return
    rewind(draft, operation, backup)
    if backup is not None:
        _record_backup(draft, operation.request, backup=backup)


def _switch(draft: Draft, operation: VolumeOperation) -> None:
    """Switch to the newly filled Docker volumes, and replace the tasks that used the old ones."""
    request = operation.request
    if new_name(request):
        series = f"{request.target}.{request.id}"
        new = VolumeData(node_id=request.target, name=new_name(request), series=series)
        put_data(draft, msgspec.structs.replace(new, copy_id=request.id, must_exist=True))
        return
    volume_set = _set_of_request(draft.base, request)
    assert volume_set is not None, "checked by late_failure"
    ids: dict[str, CopyId] = dict.fromkeys(request.names, request.id)
    if request.kind is OperationKind.FAILOVER or operation.is_lossless:
        copy = usable_copy(draft.base, volume_set)
        assert copy is not None, "checked by late_failure and _switchover_failure"
        ids.update(copy_ids(draft.base, volume_set, copy))
        if request.kind is OperationKind.FAILOVER:
            _record_failover(draft, operation, draft.now_ms if copy.in_sync else copy.at_ms)
    earlier = draft.storage.set_aside_for(request)
    for name in request.names:
        if name in earlier:
            ids[name] = earlier[name].copy_id
            others = tuple(one for one in draft.storage.set_aside if one is not earlier[name])
            draft.storage = msgspec.structs.replace(draft.storage, set_aside=others)
        _replace_copy(draft, operation, name, ids[name], is_mounted=bool(volume_set.records))
    for record in volume_set.records:
        draft.put_volume(msgspec.structs.replace(record, node_id=request.target, lost_with=""))
    is_streamed = operation.is_lossless and lossless_volumes(draft.base, operation) == request.names
    is_switchover = is_streamed and request.kind is OperationKind.MOVE
    is_broken = _leaves_fault(draft.base, request) or (
        is_switchover and _has_stopped_badly(draft.base, volume_set)
    )
    if is_broken:
        for name in request.names:
            end_reuse(draft, name)  # a rewind would keep any damage
    if is_broken and is_streamed:
        replace_tasks(draft, volume_set, StopReason.VOLUME_FAILED_OVER)
        _abandon_tasks(draft, volume_set)
        return
    replace_tasks(draft, volume_set, _STOP_REASONS.get(request.kind, StopReason.VOLUME_RESTORED))
    if is_switchover and len(request.names) == 1:
        swap_roles(draft, request)


def _has_stopped_badly(state: ClusterState, volume_set: VolumeSet) -> bool:
    """Return True if a switchover's database has failed or does not stop, before any fault is recorded."""
    task = newest_task(state, volume_set, volume_set.name)
    has_failed = task is not None and task.state is TaskState.FAILED and task.desired is Desired.RUN
    return has_failed or not have_stopped(state, volume_set)


def _abandon_tasks(draft: Draft, volume_set: VolumeSet) -> None:
    """Let the replacements of a database's tasks start at once. See Task.is_abandoned."""
    reason = StopReason.VOLUME_FAILED_OVER.value
    for old in tasks_of_set(draft.base, volume_set):
        if (task := draft.task(old.id)) is not None and not task.ended:
            message = "its standby has taken over"
            lost = enter(draft, task, TaskState.LOST, reason=reason, message=message)
            draft.put_task(lost, "state")


def replace_tasks(draft: Draft, volume_set: VolumeSet, reason: StopReason) -> None:
    """Stop the set's tasks, so that the scheduler starts new ones with the current copies."""
    for task in tasks_of_set(draft.base, volume_set):
        # A lost task would otherwise resume when its node returns.
        if not task.ended or task.state is TaskState.LOST:
            set_desired(draft, task, Desired.STOP, reason)
    if reason is not StopReason.VOLUME_MOVED:
        revive_slots(draft, volume_set, reason)
    for job in jobs_of_set(draft.base, volume_set):
        runs = () if job.cron is None else [draft.job(run.job_id) for run in job.cron.active]
        for changed in filter(None, (job, *runs)):  # the event also wakes the scheduler
            draft.put_job(changed, reason.value)


def _record_failover(draft: Draft, operation: VolumeOperation, good_until_ms: int) -> None:
    request = operation.request
    assert isinstance(request, StartFailover)
    failover = Failover(
        id=request.id,
        names=request.names,
        series=tuple(draft.storage.data_of(request.source, name).series for name in request.names),
        source=request.source,
        target=request.target,
        source_name=operation.source_name,
        target_name=operation.target_name,
        at_ms=draft.now_ms,
        good_until_ms=good_until_ms,
        last_seen_ms=operation.last_seen_ms,
        stopped_by_ms=operation.stopped_by_ms,
        is_automatic=request.is_automatic,
        is_lossless=operation.is_lossless,
        in_sync=lossless_volumes(draft.base, operation),
        fault=draft.storage.fault_of(request.source, request.names),
    )
    add_failover(draft, failover)


def revive_slots(draft: Draft, volume_set: VolumeSet, reason: StopReason) -> None:
    """Make the scheduler immediately replace the ended task in each of the set's service slots.

    The task may have failed because of bad data, which has now been replaced.
    """
    for job_id, name, slot in volume_set.slots:
        job = draft.job(job_id)
        group = None if job is None else job.spec.groups.get(name)
        if job is None or group is None or job.spec.type is not JobType.SERVICE or group.one_shot:
            continue
        tasks = [task for task in draft.tasks_of_group(job_id, name) if task.slot == slot]
        last = max(tasks, key=lambda task: task.fence, default=None)
        if last is not None and last.ended and last.desired is Desired.RUN:
            stopped = msgspec.structs.replace(last, desired=Desired.STOP, desired_reason=reason)
            draft.put_task(stopped, "desired")


def _replace_copy(
    draft: Draft, operation: VolumeOperation, name: str, copy_id: CopyId, *, is_mounted: bool
) -> None:
    request = operation.request
    old = draft.storage.data_of(request.source, name)
    is_lossless = name in lossless_volumes(draft.base, operation)
    is_complete = is_lossless or request.kind is OperationKind.MOVE
    if not is_complete:
        end_reuse(draft, name)
    if request.kind not in (OperationKind.MOVE, OperationKind.FAILOVER):
        keep_moved_copies(draft, name)
    if not _continues_wal(draft.base, request, name):
        old = msgspec.structs.replace(old, timeline=old.timeline and request.id)
    if _relocates(request):
        # A later task that mounts this name on the source must not find the outdated data.
        put_placeholder(draft, request.source, name, request.id)
    new = msgspec.structs.replace(
        old, node_id=request.target, copy_id=copy_id, must_exist=True, identity=""
    )
    if request.kind is not OperationKind.MOVE:
        new = msgspec.structs.replace(
            new,
            contents=_known_contents(draft.base, request, old),
            missing_since_ms=0,
            is_unchanged=False,
            databases=old.databases if is_lossless else (),
            may_be_empty=old.may_be_empty and request.kind is OperationKind.FAILOVER,
            emptied_at_ms=0,
        )
    if request.kind in (OperationKind.IMPORT, OperationKind.UNDO, OperationKind.UPGRADE):
        new = msgspec.structs.replace(new, backup=None)  # it is of other data, so a new one is due
    if not is_mounted and not old.must_exist:  # an import has created the volume
        put_data(draft, msgspec.structs.replace(new, series=f"{request.target}.{request.id}"))
        return
    put_data(draft, new)
    standby = draft.base.storage.standby_of(request.source, name)
    beside = standby.beside if standby and is_lossless else ""
    aside = SetAsideCopy(
        node_id=request.source,
        name=name,
        copy_id=old.copy_id,
        replaced_by=request.kind,
        reason=SetAsideReason.MISSING if old.lost else SetAsideReason.REPLACED,
        lost=old.lost,
        series=old.series,
        at_ms=draft.now_ms,
        is_reusable=is_complete and old.is_replicated and not beside,
        beside=beside,
        abandoned=abandonment(draft, operation, old),
    )
    set_aside(draft, aside)


def _continues_wal(state: ClusterState, request: StartVolumeOperation, name: str) -> bool:
    """Return True if the WAL of the new copy cannot contradict that which has been archived."""
    if request.kind is not OperationKind.FAILOVER:
        return request.kind is OperationKind.MOVE
    # A promotion begins one of PostgreSQL's timelines. A copy from a round reuses the old offsets.
    standby = state.storage.standby_of(request.source, name)
    return state.level < LEVEL_0_7 or bool(standby and standby.stream)


def _known_contents(
    state: ClusterState, request: StartVolumeOperation, old: VolumeData
) -> Contents:
    """Return the least that the Docker volume which replaces `old` must hold."""
    if undone := state.storage.set_aside_for(request).get(old.name):
        return undone.lost
    standby = state.storage.standby_of(request.source, old.name)
    copy = standby.copy if standby and request.kind is OperationKind.FAILOVER else None
    # Only the total size of a standby's copy is known.
    has_files = copy is not None and copy.names == (old.name,) and copy.size_bytes > 0
    if not has_files:
        return Contents.ABSENT
    return min(old.contents, Contents.EMPTY) if old.may_be_empty else old.contents


def fail_operations_of(draft: Draft, node: Node) -> None:
    """Fail the operations that cannot continue now that the node is down or removed."""
    for operation in draft.storage.active():
        if is_standby_backup(operation.request) and node.id == operation.request.target:
            _hand_back(draft, operation)
        elif node.id in _needed_nodes(operation.request):
            fail(draft, operation, VolumeFailure(FailureCode.NODE_DOWN, node.name))


def fail_failovers_from(draft: Draft, node: Node) -> None:
    """Abandon the failovers away from a node that has returned, so that no writes are lost."""
    if node.status is NodeStatus.READY:
        return  # it was not away, and is only now falling silent
    for operation in draft.storage.active():
        if (operation.request.kind, operation.request.source) == (OperationKind.FAILOVER, node.id):
            fail(draft, operation, VolumeFailure(FailureCode.NODE_RETURNED, node.name))


def cancel_drain_moves(draft: Draft, node: Node) -> None:
    """Cancel the moves that the node's drain started, unless they have already stopped tasks."""
    for operation in draft.storage.active():
        request = operation.request
        is_copying = operation.step is OperationStep.COPYING
        if is_for_drain(request) and request.source == node.id and is_copying:
            fail(draft, operation, VolumeFailure(FailureCode.CANCELLED))


def fail(draft: Draft, operation: VolumeOperation, failure: VolumeFailure) -> None:
    """Mark the operation as failed. For a backup, also record the failure on its volumes."""
    failure = VolumeFailure(failure.code, failure.detail[:DETAIL_CHARS_MAX])
    request = operation.request
    if request.kind is OperationKind.BACKUP:
        previous = draft.storage.data_of(*request.key).backup_failure
        # If only this node cannot find the repository, its repeated failures must not keep
        # invalidating the other nodes' backups.
        if failure.code is FailureCode.REPOSITORY_GONE and failure != previous:
            drop_backups(draft)
        _record_backup(draft, request, failure=failure)
    elif isinstance(request, StartFailover):
        count_failed_failover(draft, request, failure)
    elif operation.step is OperationStep.HOLDING:
        _restart_held(draft, request)
    set_step(draft, msgspec.structs.replace(operation, failure=failure), OperationStep.FAILED)
    cause = VolumeFailure(FailureCode.OTHER_PART, request.volume)
    for part in draft.storage.parts_with(request):
        if part.is_active and request.kind is not OperationKind.BACKUP:
            set_step(draft, msgspec.structs.replace(part, failure=cause), OperationStep.FAILED)


def _restart_held(draft: Draft, request: StartVolumeOperation) -> None:
    """Restart a failed move's tasks that still seem to run, in case their agent died as they stopped."""
    for held in tasks_of_set(draft.base, set_or_alone(draft.base, *request.key)):
        task = draft.task(held.id)
        if task is not None and held.live and held.state is TaskState.RUNNING and not held.one_off:
            draft.put_task(msgspec.structs.replace(task, restart_after=task.attempt), "desired")


def _record_backup(
    draft: Draft,
    request: StartVolumeOperation,
    *,
    backup: BackupRecord | None = None,
    failure: VolumeFailure | None = None,
) -> None:
    node_id = request.source if request.kind is OperationKind.BACKUP else request.target
    if backup is not None:
        at_ms = draft.storage.clock_jumps.reported_ms(backup.at_ms, draft.now_ms)
        backup = msgspec.structs.replace(backup, at_ms=at_ms)
    for name in request.names:
        data = draft.storage.data_of(node_id, name)
        data = msgspec.structs.replace(
            data,
            backup=backup or data.backup,
            backup_failure=failure,
            backup_failures=0 if failure is None else data.backup_failures + 1,
            backup_tried_at_ms=draft.now_ms,
        )
        put_data(draft, data)


def forget(draft: Draft, body: ForgetVolumeCopy) -> Outcome:
    """Drop the record of a copy that its node has deleted."""
    before = draft.storage
    deleted = (body.node_id, body.engine_name)
    draft.storage = msgspec.structs.replace(
        before,
        set_aside=tuple(c for c in before.set_aside if (c.node_id, c.engine_name) != deleted),
        discarded=tuple(c for c in before.discarded if (c.node_id, c.engine_name) != deleted),
    )
    is_changed = draft.storage != before
    prune_copies(draft)
    return Done(changed=is_changed)


def set_step(draft: Draft, operation: VolumeOperation, step: OperationStep) -> None:
    _put(draft, msgspec.structs.replace(operation, step=step, step_at_ms=draft.now_ms))
    if operation.request.kind in UPGRADE_KINDS and step is not OperationStep.HOLDING:
        for task in filter(None, map(draft.task, upgrade_tasks(operation.id))):
            forget_run(draft, task.job_id)


def _put(draft: Draft, operation: VolumeOperation) -> None:
    """Store the operation as the newest one, drop old finished ones, and emit an event."""
    operations = [other for other in draft.storage.operations if other.id != operation.id]
    operations.append(operation)
    is_backup = operation.request.kind is OperationKind.BACKUP
    finished = [
        other.id
        for other in operations
        if not other.is_active and (other.request.kind is OperationKind.BACKUP) == is_backup
    ]
    dropped = set(finished[:-FINISHED_OPERATIONS_MAX])
    kept = tuple(other for other in operations if other.id not in dropped)
    draft.storage = msgspec.structs.replace(draft.storage, operations=kept)
    request = operation.request
    if is_test_copy(new_name(request)):
        return  # the test has events of its own
    detail = failure_detail(operation.failure)
    if (request.kind, operation.step) == (OperationKind.FAILOVER, OperationStep.DONE):
        detail = describe_loss(draft.base, draft.storage.failovers[-1])
    if isinstance(request, StartMove) and request.for_full_disk:
        detail = detail or f"the disk of {operation.source_name} is full or read-only"
    kind = f"volume_{request.kind.value}_{operation.step.value}"
    # A restore under a new name must not read as if it had replaced the original's data.
    names = written_names(request) if new_name(request) else request.names
    announce(draft, kind, ", ".join(names), detail)
