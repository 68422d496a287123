"""Validate a volume move or restore and predict its effect, before any task is stopped."""

import asyncio
from collections.abc import Iterator, Sequence

import msgspec

from cube.api.call import Call
from cube.api.errors import Problem, refused
from cube.api.going_back import rewind_warnings
from cube.api.handlers.storage.lookup import (
    choose_snapshot,
    find_set_aside,
    find_volume,
    require_plain_default,
    require_repository,
)
from cube.api.handlers.storage.snapshots import SLOW, read_snapshots
from cube.api.handlers.storage.space import space_of
from cube.api.lookup import find_node
from cube.api.render import rfc3339
from cube.api.render_volumes import snapshot_view
from cube.api.slots import SlotState, state_of_slot
from cube.data.explain.failures import describe_failure, volumes_named
from cube.data.explain.standbys import describe_copy, describe_fault, describe_rescue
from cube.data.protection.failovers import can_switch_over, is_gone, is_stranded, usable_copy
from cube.data.recovery.migrations import Rewind, rewind_of
from cube.data.recovery.project_backups import is_project, project_sets
from cube.data.recovery.volume_options import archives_wal, backup_options
from cube.data.volumes.claims import node_name, unassigned_copies
from cube.data.volumes.data_names import data_label
from cube.data.volumes.sets import VolumeSet, jobs_of_set, set_or_alone, sets_on
from cube.model.cluster import TIME_OFF_MS, ClusterState, Job, Node
from cube.model.diagnostics.dry_run import JobEffect
from cube.model.errors import VolumeFailed
from cube.model.job import DriverName, JobType, MountType
from cube.model.lifecycle import NodeStatus
from cube.model.outcome import RejectReason
from cube.model.storage.operations import SetAsideCopy, VolumeData
from cube.model.storage.requests import (
    OperationKind,
    StartClone,
    StartMove,
    StartRestore,
    StartVolumeOperation,
    new_name,
)
from cube.model.storage.standbys import StandbyCopy
from cube.model.storage.volumes import is_common_host_path
from cube.model.units import format_size, format_time
from cube.model.views.dry_runs import VolumeSetView
from cube.model.views.volumes import BackupView, MovePlan, ReplacePlan, RestorePlan, VolumeSpace
from cube.ports.volumes import VolumeSnapshot, WalSpan
from cube.scheduler.move_targets import best_target, move_obstacles, running_batch_task
from cube.scheduler.peer_moves import majority_at_risk
from cube.scheduler.volume_drains import possible_moves
from cube.scheduler.why.shared_hosts import shared_after
from cube.scheduler.why.standbys import reopening_commands
from cube.statemachine.handlers.volume_operations import refusal
from cube.volumes.core.moves import app_of_volume, space_needed_bytes
from cube.volumes.core.owners import changed_owners

# Upper estimates for the time that a move's final pass takes. `scripts/bench volumes` checks
# them.
LAST_PASS_S = 2.0
LAST_PASS_S_PER_BYTE = 20 / 1e9


def check_start(state: ClusterState, request: StartVolumeOperation) -> None:
    """Raise Problem if the state machine would reject the request."""
    rejection = refusal(state, request)
    if rejection is None:
        return
    problem = refused(rejection)
    # The client sent no body, so do not report an invalid one.
    if rejection.reason is RejectReason.INVALID:
        raise Problem("refused", problem.detail, hint="cube volume ls")
    target = state.nodes.get(request.target)
    runs_tasks = request.kind is not OperationKind.BACKUP and not new_name(request)
    if runs_tasks and target and target.status is NodeStatus.READY and not target.accepts_tasks:
        problem.hint = "\n".join(reopening_commands(target))
    for other in state.storage.active():
        if any(other.uses(request.source, name) for name in request.names):
            problem.hint = f"wait for it, or stop it: cube volume cancel {request.volume}"
    raise problem


def _ways_without_source(
    state: ClusterState, volume_set: VolumeSet, data: VolumeData, reference: str, target: Node
) -> Iterator[str]:
    """Yield the commands that could replace a move from a node that is gone, the best first."""
    if _newer_standby(state, volume_set, data.backup.at_ms if data.backup else 0):
        yield f"cube volume failover {reference}    (uses its standby)"
    elif data.backup is not None:
        yield f"cube volume restore {data.name} --node {target.name}    (uses a backup)"
    else:
        if data.node_id in state.nodes:
            yield f"bring {state.name_of_node(data.node_id)} back"
        else:
            yield f"cube volume recover {data.name} --empty    (starts without its data)"
        if state.settings.volumes.repository:
            yield f"cube volume history {reference}    (looks for backups; none is known)"


async def plan_move(
    call: Call, id_: str, reference: str, node: str
) -> tuple[StartVolumeOperation, MovePlan]:
    """Return the command that starts a move, and its effect. Raise Problem if it cannot succeed."""
    state = call.state
    data, volume_set = find_volume(state, reference)
    target = find_node(state, node) if node else best_target(state, volume_set, state.now_ms)
    if target is None:
        hint = f"cube volume move {reference} NODE --dry-run    (shows what NODE lacks)"
        raise Problem("refused", "no other node can run its tasks", hint=hint)
    source = state.nodes.get(data.node_id)
    if source is None or source.may_be_removed:
        own = node_name(state, data.node_id, data.name)
        detail = f"volume {data.name} was lost with the former node {own}"
        if source is not None:
            detail = f"volume {data.name} is on {own}, which is {status_of(source)}"
        hints = _ways_without_source(state, volume_set, data, reference, target)
        raise Problem("refused", detail, hint="\n".join(hints))
    names = volume_set.named_volumes
    request = StartMove(id=id_, names=names, source=source.id, target=target.id)
    check_start(state, request)
    check_fit(state, volume_set, target, f"cube volume move {reference}")
    copy = usable_copy(state, volume_set)
    is_switchover = can_switch_over(state, volume_set, target.id)
    fault = describe_fault(state, state.storage.standby_of(source.id, data.name))
    if fault and copy is not None and copy.in_sync and not is_switchover:
        hint = f"cube volume failover {reference}    (uses its standby; then move it)"
        raise Problem("refused", fault, hint=hint)
    interruption_s = None
    if is_switchover and copy and not copy.in_sync:  # a full disk could not even be measured
        standbys = state.storage.standbys_of(source.id, names)
        size_bytes: int | None = sum(
            standby.copy.size_bytes for standby in standbys if standby.copy
        )
        space = await space_of(call, target, [])
    else:
        copies = [state.storage.data_of(source.id, name).engine_name for name in names]
        used, space = await asyncio.gather(
            space_of(call, source, copies), space_of(call, target, [])
        )
        size_bytes = None if used.unmeasured else sum(used.sizes.values())
        if not is_switchover:
            check_free_space(space, sum(used.sizes.values()))
    if size_bytes is not None and not is_switchover:
        interruption_s = round(max(LAST_PASS_S, size_bytes * LAST_PASS_S_PER_BYTE), 1)
    warnings = bind_mount_warnings(state, volume_set, target)
    if (task := running_batch_task(state, volume_set)) is not None:
        is_awaited = state.jobs[task.job_id].scheduled_group
        when = "within a few minutes" if is_awaited else "while the data is being copied"
        warnings += (f"the move will fail unless {task.name} finishes {when}",)
    for job in jobs_of_set(state, volume_set):
        moves = {
            (name, at): target.name for job_id, name, at in volume_set.slots if job_id == job.id
        }
        warnings += tuple(shared_after(state, job, moves))
    if risk := majority_at_risk(state, volume_set, state.now_ms):
        warnings += (risk.reason,)
    return request, MovePlan(
        volumes=names,
        source=source.name,
        target=target.name,
        tasks=service_tasks(state, volume_set, with_ended=False),
        size_bytes=size_bytes,
        free_bytes=space.free_bytes,
        interruption_max=interruption_s,
        warnings=warnings,
        costs_majority=risk is not None,
        switchover=is_switchover,
        label=data_label(state, names),
    )


class RestoreChoice(msgspec.Struct, frozen=True, kw_only=True):
    """The parameters of a restore request. Empty fields are chosen automatically."""

    reference: str
    snapshot: str = ""
    at_ms: int | None = None
    node: str = ""
    as_name: str = ""

    @property
    def is_default(self) -> bool:
        return not self.snapshot and self.at_ms is None

    @property
    def at_option(self) -> str:
        """Return the option that chooses the same backup or time, after a space, or ""."""
        at = self.snapshot or rfc3339(self.at_ms)
        return f" --at {at}" if at else ""


def replay_until_ms(newest: VolumeSnapshot, choice: RestoreChoice, now_ms: int) -> int:
    """Return the time up to which a restore replays WAL, or 0 if it only uses a backup."""
    if choice.at_ms is None:
        return newest.wal.last_ms
    if choice.at_ms > max(now_ms + TIME_OFF_MS, newest.wal.last_ms):
        detail = f"{format_time(choice.at_ms)} is in the future"
        raise Problem("refused", detail, hint=f"set --at to a time before {format_time(now_ms)}")
    return choice.at_ms


async def plan_restore(
    call: Call, id_: str, choice: RestoreChoice
) -> tuple[StartVolumeOperation, RestorePlan]:
    """Return the command that starts a restore, and its effect. Raise Problem if it cannot succeed."""
    state = call.state
    if choice.as_name and (aside := find_set_aside(state, choice.reference, choice.node)):
        return _plan_opening(state, id_, aside, choice)
    data, volume_set = find_volume(state, choice.reference)
    _require_repository(state, volume_set, choice.reference)
    source = state.nodes.get(data.node_id)
    target = restore_target(state, volume_set, choice)
    try:
        snapshots = await read_snapshots(call, data.name, choice.snapshot)
    except VolumeFailed as error:
        failure = describe_failure(error.failure, OperationKind.RESTORE, data.name, target.name)
        raise Problem("refused", failure.why, hint=failure.hint) from None
    except Problem as problem:
        if problem.code == SLOW and data.backup and not choice.snapshot:
            command = f"cube volume restore {choice.reference} --at {data.backup.snapshot}"
            problem.hint += f"\n{command}    (its last backup, which needs no list)"
        raise
    if choice.is_default:
        require_plain_default(state, snapshots, data, choice.reference)
    snapshot = choose_snapshot(snapshots, data, choice.snapshot, choice.at_ms)
    # WAL may lead past the newest backup, if that one was made while the server was down.
    own = (one for one in snapshots if not snapshot_view(state, one, data).foreign)
    newest = max([snapshot, *own], key=lambda one: one.reach_ms)
    until_ms = 0
    if not choice.snapshot and archives_wal(state, volume_set):
        until_ms = replay_until_ms(newest, choice, call.api.now_ms())
    relocates = target is not source and not choice.as_name
    names = tuple(name for name in volume_set.named_volumes if name in snapshot.series)
    if relocates and (missing := sorted(set(volume_set.named_volumes) - set(names))):
        raise Problem(
            "refused",
            f"its tasks also use volume {missing[0]}, which is not in that backup",
            hint=f"cube volume restore {choice.reference} --as NAME    (into a new volume)",
        )
    request = StartRestore(
        id=id_,
        names=(data.name,) if choice.as_name else names,
        source=data.node_id,
        target=target.id,
        snapshot=snapshot.id,
        until_ms=until_ms,
        as_name=choice.as_name,
    )
    warnings = owner_warnings(state, snapshot, request.names)
    if warnings and not choice.snapshot:
        # Falling back to an older backup would silently lose data if the volume was only reassigned.
        options = f" --node {target.name}" if choice.node else ""
        options += choice.as_name and f" --as {choice.as_name}"
        command = f"cube volume restore {choice.reference} --at {snapshot.id}{options}"
        raise Problem("refused", warnings[0], hint=f"{command}    (if it is the right data)")
    check_start(state, request)
    warnings += standby_warnings(state, volume_set, until_ms or snapshot.at_ms, choice)
    if choice.is_default and not choice.as_name:
        warnings += tuple(wal_warnings(state, volume_set, newest.wal))
    at_ms = state.storage.clock_jumps.earliest_ms(until_ms or snapshot.at_ms)
    if not choice.as_name:
        # The whole project could only go back to its files' backup, which would lose more.
        verb = "" if until_ms else "restore"
        warnings += tuple(project_warnings(state, volume_set, verb, choice.at_option))
        warnings += tuple(migration_warnings(state, request, at_ms))
    if relocates:
        warnings += bind_mount_warnings(state, volume_set, target)
        check_fit(state, volume_set, target, f"cube volume restore {choice.reference} --node")
    is_whole = len(request.names) == len(snapshot.series)  # only the backup's total size is known
    check_free_space(await space_of(call, target, []), snapshot.size_bytes if is_whole else 0)
    return request, RestorePlan(
        volumes=request.names,
        source=node_name(state, data.node_id, data.name),
        source_id=data.node_id,
        source_status=status_of(source),
        target=target.name,
        backup=snapshot_view(state, snapshot, data),
        tasks=() if choice.as_name else service_tasks(state, volume_set),
        other_tasks=() if choice.as_name else other_tasks(state, request, at_ms),
        as_name=choice.as_name,
        warnings=warnings,
        until=rfc3339(until_ms) if until_ms else None,
    )


def migration_warnings(
    state: ClusterState, request: StartVolumeOperation, at_ms: int
) -> Iterator[str]:
    """Yield a warning for each migration that is undone if the volumes go back to `at_ms`."""
    for job, effect in _rewinds(state, request, at_ms):
        yield from rewind_warnings(state, job, effect)


def other_tasks(state: ClusterState, request: StartVolumeOperation, at_ms: int) -> tuple[str, ...]:
    """Return the other service tasks that must serve once the volumes have gone back to `at_ms`.

    These are the tasks of the same jobs that serve now, or that restart.
    """
    volume_set = set_or_alone(state, *request.key)
    slots = {
        (job.id, task.group, task.slot)
        for job, effect in _rewinds(state, request, at_ms)
        for task in state.tasks_of_job(job.id)
        if task.live and (task.serving or task.group in effect.restarted)
    }
    others = tuple(slots.difference(volume_set.slots))
    return service_tasks(state, msgspec.structs.replace(volume_set, slots=others))


def _rewinds(
    state: ClusterState, request: StartVolumeOperation, at_ms: int
) -> Iterator[tuple[Job, Rewind]]:
    volume_set = set_or_alone(state, *request.key)
    volumes = [record for record in volume_set.records if record.name in request.names]
    for job in jobs_of_set(state, volume_set):
        yield job, rewind_of(state, job, at_ms, volumes)


def project_warnings(
    state: ClusterState, volume_set: VolumeSet, verb: str, options: str = ""
) -> Iterator[str]:
    """Yield a warning for each project that has other data besides the set.

    With a `verb`, also name the command that takes the whole project back.
    """
    for project in sorted({record.job for record in volume_set.records}):
        names = {name for found in project_sets(state, project) for name in found.named_volumes}
        if (others := sorted(names.difference(volume_set.names))) and is_project(state, project):
            advice = verb and (
                "; to take the whole project back to one instant, and abandon all later writes, "
                f"use cube volume {verb} {project}{options}"
            )
            yield f"this data may then disagree with {volumes_named(tuple(others))}{advice}"


def _plan_opening(
    state: ClusterState, id_: str, aside: SetAsideCopy, choice: RestoreChoice
) -> tuple[StartVolumeOperation, RestorePlan]:
    """Plan to copy data that was set aside into a new volume on the same node."""
    node = state.nodes[aside.node_id]
    if choice.snapshot or choice.at_ms is not None:
        raise Problem("refused", f"{aside.reference} has no backups", hint="leave out --at")
    request = StartClone(
        id=id_,
        names=(aside.name,),
        source=node.id,
        target=node.id,
        as_name=choice.as_name,
        set_aside=aside.engine_name,
    )
    check_start(state, request)
    return request, RestorePlan(
        volumes=request.names,
        source=node.name,
        source_id=node.id,
        source_status=status_of(node),
        target=node.name,
        backup=BackupView(snapshot="", at=rfc3339(aside.at_ms)),
        tasks=(),
        as_name=choice.as_name,
        set_aside=aside.reference,
    )


def _require_repository(state: ClusterState, volume_set: VolumeSet, reference: str) -> None:
    try:
        require_repository(state)
    except Problem as problem:
        if is_stranded(state, volume_set) and usable_copy(state, volume_set):
            problem.hint = f"cube volume failover {reference}    (uses its standby)"
        elif rescue := _rescue(state, volume_set):
            problem.hint = rescue
        raise


def _rescue(state: ClusterState, volume_set: VolumeSet) -> str:
    """Say how to use the standby if the set's node is up and known to lack the data."""
    node_id = volume_set.node_id
    name = volume_set.name
    is_missing = state.storage.missing(node_id, volume_set.names)
    return describe_rescue(state, node_id, name) if is_missing else ""


def wal_warnings(state: ClusterState, volume_set: VolumeSet, wal: WalSpan) -> Iterator[str]:
    """Yield what may surprise someone who restores a database without choosing a time."""
    if not archives_wal(state, volume_set):
        if wal.last_ms:
            yield (
                f"commits up to {format_time(wal.last_ms)} are archived; to get them, first run "
                "the job with backups and max_loss, and with no other volume in that service"
            )
    elif wal.is_cut:
        yield "later commits cannot be restored, because the archived WAL has a gap"
    elif wal.last_ms and not is_stranded(state, volume_set):
        yield (
            "every archived commit is replayed, including any mistake; to undo one, set --at to a "
            "time before it"
        )


def standby_warnings(
    state: ClusterState, volume_set: VolumeSet, at_ms: int, choice: RestoreChoice
) -> tuple[str, ...]:
    """Return a warning if a failover would lose less than the restore."""
    copy = _newer_standby(state, volume_set, at_ms)
    if copy is None or choice.as_name:
        return ()
    if not is_stranded(state, volume_set):
        rescue = _rescue(state, volume_set)
        return (f"the standby is newer: {rescue}",) if rescue else ()
    return (
        f"the standby on {state.name_of_node(copy.node_id)} is newer, and {describe_copy(copy)}; "
        f"cube volume failover {choice.reference} would lose less data",
    )


def _newer_standby(state: ClusterState, volume_set: VolumeSet, at_ms: int) -> StandbyCopy | None:
    """Return the standby's copy of the volume set, if it is newer than `at_ms`."""
    copy = usable_copy(state, volume_set)
    return copy if copy is not None and (copy.in_sync or copy.at_ms > at_ms) else None


def owner_warnings(
    state: ClusterState, snapshot: VolumeSnapshot, names: tuple[str, ...]
) -> tuple[str, ...]:
    """Return a warning for each volume that would get the data of another application."""

    def owner(app: str) -> str:
        return f"application {app}" if app else "no application"

    return tuple(
        f"the data in this backup belonged to {owner(snapshot.apps.get(name, ''))}, "
        f"but volume {name} belongs to {owner(app_of_volume(state, name))}"
        for name in changed_owners(state, snapshot, names)
    )


def status_of(node: Node | None) -> str:
    if node is None or node.is_left_behind:
        return "removed"
    return NodeStatus.DOWN.value if node.is_braked else node.status.value


def restore_target(state: ClusterState, volume_set: VolumeSet, choice: RestoreChoice) -> Node:
    """Return the node on which to restore the volume.

    Prefer the requested node, then the volume's current node, then any suitable node.
    """
    if choice.node:
        return find_node(state, choice.node)
    source = state.nodes.get(volume_set.node_id)
    if source is not None and not (source.may_be_removed or is_stranded(state, volume_set)):
        return source
    if choice.as_name:
        nodes = [node for node in state.nodes.values() if node.accepts_tasks and has_engine(node)]
        target = min(nodes, key=lambda node: node.name, default=None)
    else:
        target = _recovered_on(state, volume_set) or best_target(state, volume_set, state.now_ms)
    if target is None:
        raise Problem(
            "refused",
            "its node is gone, and no other node can run its tasks",
            hint=f"cube volume restore {choice.reference} --node NODE    (shows what NODE lacks)",
        )
    return target


def _recovered_on(state: ClusterState, volume_set: VolumeSet) -> Node | None:
    """Return another node that already holds data of the same tasks, or None if there is none.

    For example, a host directory that the tasks mount may have been recovered on that node.
    """
    for job_id, group, slot in volume_set.slots:
        for record in state.volumes[job_id].values():
            is_elsewhere = record.node_id != volume_set.node_id and record.node_id in state.nodes
            if is_elsewhere and (record.group, record.slot) == (group, slot):
                return state.nodes[record.node_id]
    return None


def has_engine(node: Node) -> bool:
    return DriverName.DOCKER in node.facts.drivers


def check_fit(state: ClusterState, volume_set: VolumeSet, target: Node, command: str) -> None:
    """Raise Problem if the volume set's tasks cannot run on the target node.

    The hint suggests `command`, followed by the name of a suitable node.
    """
    reasons = move_obstacles(state, volume_set, target, state.now_ms)
    if reasons:
        better = best_target(state, volume_set, state.now_ms)
        raise Problem(
            "refused",
            f"{target.name} cannot run its tasks: {'; '.join(one.message for one in reasons)}",
            hint=f"cube node show {target.name}" if better is None else f"{command} {better.name}",
        )


def check_free_space(space: VolumeSpace, size_bytes: int) -> None:
    needed_bytes = space_needed_bytes(size_bytes)
    if space.free_bytes is not None and needed_bytes > space.free_bytes:
        free, needed = format_size(space.free_bytes), format_size(needed_bytes)
        raise Problem(
            "refused",
            f"{space.node} has {free} free, and the data needs {needed}",
            hint=f"cube node gc {space.node}    (frees disk space), or choose another node",
        )


def replace_plan(
    state: ClusterState, request: StartVolumeOperation, reference: str, consequences: Sequence[str]
) -> ReplacePlan:
    """Return the effect of an import or an undo. Raise Problem if it cannot succeed."""
    check_start(state, request)
    volume_set = set_or_alone(state, *request.key)
    target = state.nodes[request.target]
    tasks = service_tasks(state, volume_set)
    source = node_name(state, *request.key)
    lines = list(consequences)
    if lines and request.source in state.nodes:
        lines.append(f"the current data is set aside on {source}, not deleted")
    if request.source != request.target:
        if reasons := move_obstacles(state, volume_set, target, state.now_ms):
            detail = f"{target.name} cannot run the tasks: {reasons[0].message}"
            raise Problem("refused", detail, hint=f"cube node show {target.name}")
        lines += [f"warning: {one}" for one in bind_mount_warnings(state, volume_set, target)]
    if tasks and is_gone(state, request.source):
        lines.append(f"warning: the tasks may still be running on {source}; turn that host off")
    if tasks:
        lines.append(f"{', '.join(tasks)} will restart on {target.name}")
    return ReplacePlan(
        volumes=request.names,
        reference=reference,
        target=target.name,
        tasks=tasks,
        consequences=tuple(lines),
    )


def service_tasks(
    state: ClusterState, volume_set: VolumeSet, *, with_ended: bool = True
) -> tuple[str, ...]:
    """Return the names of the long-running service tasks that use the volume set.

    `with_ended` includes permanently ended tasks, which a restore restarts but a move does not.
    """
    names = []
    for job_id, group_name, slot in volume_set.slots:
        job = state.jobs.get(job_id)
        if job is None or job.stopped or job.deleted or job.spec.type is not JobType.SERVICE:
            continue
        group = job.spec.groups.get(group_name)
        if group is None or slot >= group.count or group.one_shot:
            continue
        tasks = [
            one for one in state.tasks_under(job) if (one.group, one.slot) == (group_name, slot)
        ]
        slot_state, is_over = state_of_slot(
            state, job, group, sorted(tasks, key=lambda one: one.fence)
        )
        if with_ended or not (is_over or slot_state is SlotState.COMPLETED):
            names.append(f"{job.name}.{group_name}.{slot}")
    return tuple(sorted(names))


def bind_mount_warnings(
    state: ClusterState, volume_set: VolumeSet, target: Node
) -> tuple[str, ...]:
    """Return a warning for each bind-mounted host directory that a move would leave behind."""
    warnings = set()
    for job_id, group_name, _ in volume_set.slots:
        job = state.jobs.get(job_id)
        group = None if job is None else job.spec.groups.get(group_name)
        if job is None or group is None:
            continue
        for mount in group.mounts:
            is_common = mount.is_time_zone or is_common_host_path(mount.source)
            is_directory = mount.type is MountType.BIND and not is_common
            if not is_directory and not (mount.type is MountType.FILESYSTEM and mount.is_sticky):
                continue
            if mount.is_sticky:  # such a directory rules out a move
                warnings.add(
                    f"{job.name}/{group_name} keeps data in the host directory {mount.source}, "
                    f"which is not in the backup; it will use what {target.name} has at that "
                    "path, or an empty directory"
                )
            else:
                warnings.add(
                    f"{job.name}/{group_name} mounts the host's {mount.source}, which is not "
                    f"copied; it will see {target.name}'s instead"
                )
    return tuple(sorted(warnings))


def _as_draining(state: ClusterState, node: Node) -> ClusterState:
    draining = msgspec.structs.replace(node, drain_deadline_ms=state.now_ms)
    return msgspec.structs.replace(state, nodes=state.nodes.set(node.id, draining))


def drained_volumes(state: ClusterState, node: Node) -> tuple[VolumeSetView, ...]:
    """Return the node's volume sets, each with the node that a drain would move it to."""
    state = _as_draining(state, node)
    moves = possible_moves(state, node.id, state.now_ms, seed="")
    targets = {found.names: state.name_of_node(request.target) for found, request in moves}
    restored = tuple(
        VolumeSetView(
            volumes=(data.name,),
            engine_names=(data.engine_name,),
            tasks=(),
            target=None,
            reason="it was restored under this name, and no job has mounted it",
        )
        for data in unassigned_copies(state)
        if data.node_id == node.id
    )
    return restored + tuple(
        VolumeSetView(
            volumes=found.names,
            engine_names=tuple(state.storage.data_of(node.id, n).engine_name for n in found.names),
            tasks=service_tasks(state, found),
            target=targets.get(found.names),
            reason="" if found.names in targets else _why_it_stays(state, found),
        )
        for found in sets_on(state, node.id)
    )


def drain_warnings(
    state: ClusterState, node: Node, effects: Sequence[JobEffect]
) -> tuple[str, ...]:
    """Return a warning for each peer that a drain would wait for, or put beside another."""
    state = _as_draining(state, node)
    warnings = [
        f"the drain will wait: {risk.reason}"
        for volume_set, _ in possible_moves(state, node.id, state.now_ms, seed="")
        if (risk := majority_at_risk(state, volume_set, state.now_ms))
    ]
    for effect in effects:
        if job := state.job_named(effect.job):
            moves = {(one.group, one.slot): one.node for one in effect.moves if one.node}
            warnings += shared_after(state, job, moves)
    return tuple(warnings)


def _why_it_stays(state: ClusterState, volume_set: VolumeSet) -> str:
    if volume_set.names != volume_set.named_volumes:
        return "host directories cannot move"
    target = best_target(state, volume_set, state.now_ms)
    reference = f"{volume_set.name}@{state.name_of_node(volume_set.node_id)}"
    command = f"cube volume move {reference} {'NODE' if target is None else target.name}"
    if all(job.deleted for job in jobs_of_set(state, volume_set)):
        return f"no job uses the data; to keep it: {command}"
    if not backup_options(state, volume_set).move:
        return f"the job sets move = false; to move it anyway: {command}"
    if target is None:
        return "no other node can run the tasks"
    return f"{command} --dry-run shows why"
