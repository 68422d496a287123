"""Plan the backup and the restore of a whole project, and show its history."""

import itertools
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from cube.api.call import Call
from cube.api.errors import Problem, refused
from cube.api.going_back import restore_commands, rewind_warnings
from cube.api.handlers.storage import plans
from cube.api.handlers.storage.lookup import require_plain_default, require_repository
from cube.api.handlers.storage.plans import RestoreChoice
from cube.api.handlers.storage.snapshots import read_snapshots
from cube.api.lookup import shown
from cube.api.render import rfc3339
from cube.api.render_volumes import failover_view, listed_operations, operation_view, set_aside_view
from cube.data.explain.aftermath import failovers_of_project
from cube.data.explain.failures import describe_failure, volumes_named
from cube.data.protection.failovers import is_gone, is_stranded
from cube.data.recovery.migrations import rewind_of
from cube.data.recovery.project_backups import project_records, project_sets
from cube.data.recovery.volume_options import archives_wal
from cube.data.volumes.claims import all_volumes, node_name, volume_reference
from cube.data.volumes.sets import VolumeSet, set_or_alone
from cube.jobfile.keys import NAME, NAME_ACCEPTED
from cube.model.cluster import ClusterState, Node
from cube.model.errors import VolumeFailed
from cube.model.resources import NOTHING
from cube.model.security.apps import NameKind, owner_of
from cube.model.storage.requests import (
    OperationKind,
    StartProjectOperation,
    StartRestore,
    StartVolumeOperation,
)
from cube.model.storage.volumes import written_by
from cube.model.units import format_duration, format_time
from cube.model.views.volumes import BackupView, RestorePlan, VolumeHistory
from cube.scheduler.move_targets import best_target, move_obstacles, needed_by
from cube.statemachine.handlers.project_operations import refusal
from cube.volumes.core.owners import is_backup_of_app
from cube.volumes.core.restore_points import (
    Pick,
    Point,
    Source,
    best_point,
    points_with_id,
    restore_points,
    sources_of,
)

# Backups are listed in whole seconds, so a shorter gap means that the user has chosen one.
GAP_MS_MIN = 1_000


def checked(
    state: ClusterState, project: str, parts: Sequence[StartVolumeOperation]
) -> StartProjectOperation:
    """Return the command that starts the parts. Raise Problem if it would be rejected."""
    command = StartProjectOperation(project, tuple(parts))
    if rejection := refusal(state, command):
        for request in command.requests():
            plans.check_start(state, request)  # raises a Problem with a better hint
        raise refused(rejection)
    return command


async def _read_sources(call: Call, state: ClusterState, project: str) -> list[Source]:
    names = {name for found in project_sets(state, project) for name in found.named_volumes}
    snapshots = await read_snapshots(call, ",".join(sorted(names)))
    if app := call.identity.app:  # the names may have had another owner
        snapshots = [
            snapshot
            for snapshot in snapshots
            if any(is_backup_of_app(state, snapshot, name, app) for name in snapshot.series)
        ]
    return list(sources_of(state, project, snapshots))


def _view(point: Point) -> BackupView:
    sizes = {pick.snapshot.id: pick.snapshot.size_bytes for pick in point.picks.values()}
    return BackupView(
        snapshot=point.id,
        at=rfc3339(point.at_ms),
        size_bytes=sum(sizes.values()),
        foreign=point.is_foreign,
        spread=(point.at_ms - point.earliest_ms) / 1000,
    )


async def history(call: Call, project: str) -> VolumeHistory:
    """Return the instants to which a project can be restored, and its recent operations."""
    state = call.state
    names = {record.name for record in project_records(state, project)}
    sources = []
    failure = None
    try:
        if state.settings.volumes.repository:
            sources = await _read_sources(call, state, project)
    except VolumeFailed as error:
        failure = describe_failure(error.failure, OperationKind.RESTORE, project, "the node")
    return VolumeHistory(
        name=project,
        node_name="",
        project=project,
        backups=tuple(map(_view, restore_points(state, sources))),
        operations=tuple(
            operation_view(state, operation)
            for operation in listed_operations(state)
            if not names.isdisjoint(operation.request.names)
        ),
        set_aside=tuple(
            set_aside_view(state, copy)
            for copy in state.storage.set_aside
            if copy.name in names and copy.node_id in state.nodes
        ),
        repository_failure=failure,
        failovers=tuple(failover_view(state, one) for one in failovers_of_project(state, project)),
    )


async def plan_restore(
    call: Call, id_: str, choice: RestoreChoice
) -> tuple[StartProjectOperation, RestorePlan]:
    """Return the command that restores a project, and its effect. Raise Problem if it cannot."""
    state = call.state
    project = choice.reference
    require_repository(state)
    if choice.as_name:
        _check_new_name(state, project, choice.as_name)
    try:
        sources = await _read_sources(call, state, project)
    except VolumeFailed as error:
        failure = describe_failure(error.failure, OperationKind.RESTORE, project, "the node")
        raise Problem("refused", failure.why, hint=failure.hint) from None
    points = _candidates(state, sources, choice)
    point = best_point(points)
    if point.is_foreign and not choice.snapshot:
        detail = "the backup is from before a volume was emptied, recreated or given another owner"
        raise Problem(
            "refused", detail, hint=f"{_command(choice, point)}    (if it is the right data)"
        )
    warnings: list[str] = []
    if until_ms := _last_commit_ms(sources, choice, call.api.now_ms()):
        picks = {key: Pick(pick.snapshot, until_ms, until_ms) for key, pick in point.picks.items()}
        point = point._replace(at_ms=until_ms, earliest_ms=until_ms, picks=picks)
        if choice.is_default and not choice.as_name and archives_wal(state, sources[0].volume_set):
            warnings += plans.wal_warnings(
                state, sources[0].volume_set, sources[0].snapshots[-1].wal
            )
    elif point is not points[-1]:
        warnings.append(
            "there is a newer backup, whose volumes may disagree; to use it: "
            + _command(choice, points[-1])
        )
    parts = _parts(state, id_, sources, point, choice)
    if state.job_named(project) is None and any(part.until_ms for part in parts):
        detail = f"{project} has been removed, and Cube needs its image to recover the database"
        hint = f"cube run compose.yaml --project {project} --detach    (then restore it)"
        raise Problem("refused", detail, hint=hint)
    command = checked(state, project, parts)
    warnings += _data_warnings(state, sources, point, choice)
    if choice.as_name:
        warnings += _copy_warnings(state, choice)
    else:
        at_ms = state.storage.clock_jumps.earliest_ms(point.earliest_ms)
        warnings += side_effects(state, project, parts, at_ms)
        warnings += _newer_commits(state, sources, point)
        if choice.at_ms and not choice.snapshot and choice.at_ms <= call.api.now_ms():
            warnings += _exact_alternative(state, sources, point, choice.at_ms)
        for part in parts:
            warnings += _part_warnings(state, part, point)
    lost = [part for part in parts if part.source not in state.nodes]
    worst = lost or [part for part in parts if is_gone(state, part.source)] or parts
    return command, RestorePlan(
        project=project,
        volumes=tuple(name for part in parts for name in part.names),
        source=", ".join(sorted({node_name(state, *part.key) for part in worst})),
        source_id="",
        source_status=plans.status_of(state.nodes.get(worst[0].source)),
        target=", ".join(sorted({state.name_of_node(part.target) for part in parts})),
        backup=_view(point),
        tasks=() if choice.as_name else restarted_tasks(state, project),
        as_name=choice.as_name,
        warnings=tuple(dict.fromkeys(warnings)),
        until=rfc3339(until_ms),
    )


def _command(choice: RestoreChoice, point: Point) -> str:
    copy = choice.as_name and f" --as {choice.as_name}"
    return f"cube volume restore {choice.reference} --at {point.id[:8]}{copy}"


def _check_new_name(state: ClusterState, project: str, other: str) -> None:
    if not NAME.fullmatch(other):
        raise Problem("refused", f"{shown(other)} is not a valid project name", hint=NAME_ACCEPTED)
    if state.job_named(other) or project_records(state, other):
        hint = "choose another name"
        if other != project:
            hint += f", or delete {other} and its data first: cube rm {other} --purge"
        raise Problem("refused", f"project {other} already exists", hint=hint)


def _candidates(
    state: ClusterState, sources: Sequence[Source], choice: RestoreChoice
) -> list[Point]:
    """Return the points that the request allows, oldest first. Raise Problem if there are none."""
    project = choice.reference
    hint = f"cube volume history {project}"
    if not (points := restore_points(state, sources)):
        lacking = next((source.data.name for source in sources if not source.snapshots), "")
        detail = f"project {project} has no complete backup{lacking and f'; {lacking} has none'}"
        saved = {
            source.volume_set: volume_reference(state, source.data.node_id, source.data.name)
            for source in sources
            if source.snapshots
        }
        hint = "\n".join(f"cube volume restore {name}" for name in saved.values())
        raise Problem("not_found", detail, hint=hint or f"cube volume backup {project}")
    if prefix := choice.snapshot:
        found = points_with_id(points, prefix)
        if len(found) != 1:
            detail = f"project {project} has no backup {shown(prefix)}"
            raise Problem("not_found", detail, hint=hint)
        return found
    if choice.at_ms is None:
        for source in () if choice.as_name else sources:
            require_plain_default(state, source.snapshots, source.data, project)
        return points
    if points[0].at_ms > choice.at_ms:
        oldest = format_time(points[0].at_ms)
        detail = f"project {project} has no backup that old; the oldest is from {oldest}"
        raise Problem("not_found", detail, hint=hint)
    return [point for point in points if point.at_ms <= choice.at_ms]


def _last_commit_ms(sources: Sequence[Source], choice: RestoreChoice, now_ms: int) -> int:
    """Return the time to replay the databases to, or 0 if the project has other data too.

    Also return 0 if a snapshot was chosen or a database has no backup.
    """
    if choice.snapshot or not all(source.is_database and source.snapshots for source in sources):
        return 0
    newest = (max(source.snapshots, key=lambda found: found.reach_ms) for source in sources)
    return min(plans.replay_until_ms(snapshot, choice, now_ms) for snapshot in newest)


def _parts(
    state: ClusterState, id_: str, sources: Sequence[Source], point: Point, choice: RestoreChoice
) -> list[StartRestore]:
    parts: list[StartRestore] = []
    for volume_set, members in itertools.groupby(sources, lambda source: source.volume_set):
        found = [source for source in members if source.key in point.picks]
        picks = {source.data.name: point.picks[source.key] for source in found}
        names = tuple(source.data.name for source in found if source.is_own)
        if not names and (choice.as_name or volume_set.node_id in state.nodes):
            continue
        target = _target(state, volume_set, choice, parts)
        if target.id != volume_set.node_id and not choice.as_name:
            names = volume_set.named_volumes
            command = f"cube volume restore {choice.reference} --node"
            plans.check_fit(state, volume_set, target, command)
            reserved = state.reserved.get(target.id, NOTHING) + needed_by(state, volume_set)
            state = replace(state, reserved=state.reserved.set(target.id, reserved))
        parts.append(
            StartRestore(
                id=id_,
                names=names,
                source=volume_set.node_id,
                target=target.id,
                snapshot=point.id,
                snapshots=tuple((name, picks[name].snapshot.id) for name in names if name in picks),
                until_ms=max((pick.until_ms for pick in picks.values()), default=0),
                as_name=choice.as_name,
            )
        )
    return parts


def _target(
    state: ClusterState,
    volume_set: VolumeSet,
    choice: RestoreChoice,
    earlier: Sequence[StartVolumeOperation],
) -> Node:
    """Choose a set's node. Sets that shared a lost node stay together, and others stay apart."""
    target = plans.restore_target(state, volume_set, choice)
    has_directory = volume_set.names != volume_set.named_volumes
    if choice.node or target.id == volume_set.node_id or has_directory:
        return target
    for part in earlier:
        node = state.nodes[part.target]
        is_neighbour = part.source == volume_set.node_id != node.id
        if is_neighbour and not move_obstacles(state, volume_set, node, state.now_ms):
            return node
    return best_target(state, volume_set, state.now_ms, [part.target for part in earlier]) or target


def restarted_tasks(state: ClusterState, project: str) -> tuple[str, ...]:
    """Return the names of the service tasks that run again once the project's data is replaced."""
    job = state.job_named(project)
    tasks = [] if job is None else state.tasks_of_job(job.id)
    slots = {(task.job_id, task.group, task.slot) for task in tasks if task.live}
    sets = project_sets(state, project)
    slots.update(slot for volume_set in sets for slot in volume_set.slots)
    return plans.service_tasks(state, replace(sets[0], slots=tuple(slots)))


def side_effects(
    state: ClusterState, project: str, parts: Sequence[StartVolumeOperation], at_ms: int
) -> Iterator[str]:
    """Yield warnings about the data that does not go back to `at_ms`, and about migrations."""
    included = {(part.source, name) for part in parts for name in part.names}
    records = all_volumes(state, retired=state.job_named(project) is None)
    names = {
        record.name
        for record in records
        if record.job == project and (record.node_id, record.name) not in included
    }
    for name in sorted(names):
        yield f"{name} is not included, and stays as it is now"
    if job := state.job_named(project):
        yield from rewind_warnings(state, job, rewind_of(state, job, at_ms))


def _data_warnings(
    state: ClusterState, sources: Sequence[Source], point: Point, choice: RestoreChoice
) -> Iterator[str]:
    for source in sources:
        name = source.data.name
        if (pick := point.picks.get(source.key)) is None or not source.is_own:
            if choice.as_name and source.is_own:
                yield f"{name} is not in this backup, so its copy starts empty"
            continue
        yield from plans.owner_warnings(state, pick.snapshot, (name,))
        if pick.at_ms < point.at_ms:
            yield (
                f"the volumes are not from one instant, and may disagree: {name} was copied "
                f"earlier, at {format_time(pick.at_ms)}"
            )


def _newer_commits(state: ClusterState, sources: Sequence[Source], point: Point) -> Iterator[str]:
    """Yield advice on recovering the commits that a restore discards after a host is lost."""
    if not any(is_stranded(state, source.volume_set) for source in sources):
        return
    for source in sources:
        name = source.data.name
        pick = point.picks.get(source.key)
        last_ms = max((snapshot.wal.last_ms for snapshot in source.snapshots), default=0)
        if pick and source.is_database and (pick.until_ms or pick.at_ms) < last_ms:
            is_lost = is_stranded(state, source.volume_set)
            command = f"restore {name} --at {rfc3339(last_ms)}" if is_lost else f"undo {name}"
            yield (
                f"{name} goes back to the time of the files, although it has later commits; to get "
                f"those without their files, run this afterwards: cube volume {command}"
            )


def _exact_alternative(
    state: ClusterState, sources: Sequence[Source], point: Point, at_ms: int
) -> Iterator[str]:
    """Yield the offer to restore only the databases, if they can get closer to `at_ms`."""
    if any(is_stranded(state, source.volume_set) for source in sources):
        return  # the current files are gone; see _newer_commits()
    own = [source for source in sources if source.is_own]
    exact = [one for one in own if one.key in point.picks and _reaches(state, one, at_ms)]
    kept = tuple(source.data.name for source in own if source not in exact)
    gap_ms = max((at_ms - point.picks[source.key].at_ms for source in exact), default=0)
    if kept and gap_ms >= GAP_MS_MIN:
        databases = volumes_named(tuple(source.data.name for source in exact))
        purpose = "so that all data agrees, " if point.earliest_ms == point.at_ms else ""
        yield (
            f"{purpose}this also abandons the {format_duration(gap_ms)} of writes "
            f"before {format_time(at_ms)}; to take only {databases} back, to exactly that time, "
            f"although it may then disagree with the current {volumes_named(kept)}, run this "
            "instead: " + restore_commands(state, [source.volume_set for source in exact], at_ms)
        )


def _reaches(state: ClusterState, source: Source, at_ms: int) -> bool:
    """Return True if a database on a live node can be replayed to this time."""
    if not (source.snapshots and archives_wal(state, source.volume_set)):
        return False
    if any(one.wal.start_ms <= at_ms < one.wal.end_ms for one in source.snapshots):
        return True
    newest = source.snapshots[-1].wal  # a restore first uploads the rest
    return 0 < newest.end_ms <= at_ms and not (newest.is_cut or source.data.archive_failure)


def _part_warnings(state: ClusterState, part: StartRestore, point: Point) -> Iterator[str]:
    volume_set = set_or_alone(state, *part.key)
    choice = RestoreChoice(reference=part.volume)
    yield from plans.standby_warnings(state, volume_set, point.at_ms, choice)
    if part.source != part.target:
        yield from plans.bind_mount_warnings(state, volume_set, state.nodes[part.target])
    if is_gone(state, part.source):
        node = node_name(state, *part.key)
        former = "" if part.source in state.nodes else "the former "
        yield f"tasks may still be running on {former}{node}; turn that host off if you can"
    for name in sorted(set(part.names).difference(dict(part.snapshots))):
        yield f"{name} is not in this backup, and starts empty"


def _copy_warnings(state: ClusterState, choice: RestoreChoice) -> Iterator[str]:
    project = choice.reference
    other = choice.as_name
    app = owner_of(state.apps, NameKind.JOB.of(other))
    if app not in ("", owner_of(state.apps, NameKind.JOB.of(project))):
        yield f"{other} belongs to application {app}, which will be able to read the data"
    job = state.job_named(project)
    for group in job.spec.groups.values() if job else ():
        for path in written_by(group):
            if "/" in path:
                yield f"{path} is not copied; give {other} another path, or both will write to it"
