"""Carry out backups and restores for cube.volumes.operation_loop."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from functools import partial

import msgspec

from cube.data.protection.set_plans import is_streamed
from cube.data.recovery.project_backups import are_all_copied, is_replayable, may_copy
from cube.data.recovery.volume_options import backup_options, before_commands, is_lone_database
from cube.data.volumes.sets import VolumeSet, set_of, set_or_alone, tasks_of_set
from cube.model.cluster import ClusterState
from cube.model.errors import DriverFailed, VolumeFailed
from cube.model.launch import ExecResult
from cube.model.lifecycle import TaskState
from cube.model.storage.operations import BackupRecord, FailureCode, engine_name
from cube.model.storage.requests import (
    StartBackup,
    StartClone,
    StartRestore,
    StartUndo,
    written_names,
)
from cube.model.task import Task
from cube.ports.volume_backups import BackupRepository, StagedCopy, Staging
from cube.ports.volumes import OnProgress, VolumeDisk
from cube.volumes.cleanup_loop import finish_kept_copies
from cube.volumes.core.backup_schedule import series_of
from cube.volumes.core.moves import app_of_volume, backup_owner
from cube.volumes.core.restic_output import (
    BATCH_TAG,
    SETBACK_TAG,
    app_tags,
    retention_tag,
    size_tags,
    volume_tags,
)
from cube.volumes.core.retention import retention_of
from cube.volumes.moves import PullImage, check_space, pull_images
from cube.volumes.operation_loop import RunningOperation
from cube.volumes.standby_loop import StandbyLoop

BEFORE_TIMEOUT_MS = 3_600_000
ROUND_TIMEOUT_S = 1_800.0  # how long a backup waits for the standby's round

Execute = Callable[[Task, tuple[str, ...], int], Awaitable[ExecResult]]
# Copies a volume's database without a freeze, or yields None if it cannot.
BaseBackup = Callable[[str], contextlib.AbstractAsyncContextManager[StagedCopy | None]]
# Uploads a volume's newest WAL, and checks that it continues the base backup with the given id.
ExtendBackup = Callable[[str, str], Awaitable[None]]


async def back_up(
    operation: RunningOperation[StartBackup],
    repository: BackupRepository,
    staging: Staging,
    execute: Execute,
    base_backup: BaseBackup | None = None,
    extend: ExtendBackup | None = None,
) -> BackupRecord:
    """Store a point-in-time copy of the operation's volumes in the repository."""
    await repository.ensure()  # check the repository before freezing any task
    request = operation.request
    if request.batch:
        await operation.wait_until(partial(may_copy, request))
    for task, command in before_commands(operation.state, _set_of(operation)):
        if task.state is TaskState.RUNNING:
            await _run_before(execute, task, command)
    state = operation.state
    volume_set = _set_of(operation)
    tasks = [task.id for task in tasks_of_set(state, volume_set)]
    options = backup_options(state, volume_set)
    volumes = _current_copies(state, volume_set)
    async with contextlib.AsyncExitStack() as stack:
        copy = None
        if base_backup is not None and _has_base_backups(state, volume_set):
            copy = await stack.enter_async_context(base_backup(volume_set.named_volumes[0]))
        is_base = copy is not None and is_replayable(state, volume_set)
        if copy is None:
            frozen = staging.copy(volumes, tasks, options.pause_max_ms)
            copy = await stack.enter_async_context(frozen)
        if missing := operation.state.storage.missing(volume_set.node_id, volumes):
            raise VolumeFailed(FailureCode.NO_DATA, missing[0])
        if request.batch:
            copy = msgspec.structs.replace(copy, tags=(*copy.tags, BATCH_TAG + request.batch))
        record = await _upload(state, volume_set, copy, repository, operation.report)
    if request.batch and is_base and extend is not None:
        await operation.announce_ready(record)
        await operation.wait_until(partial(are_all_copied, request))
        await extend(request.volume, record.snapshot)
    return record


def _has_base_backups(state: ClusterState, volume_set: VolumeSet) -> bool:
    """Return True if the set is a database whose server has been found suitable, or is streamed."""
    has_timeline = bool(state.storage.data_of(*volume_set.key).timeline)
    return is_lone_database(state, volume_set) and (has_timeline or is_streamed(state, volume_set))


async def back_up_standby(
    operation: RunningOperation[StartBackup],
    repository: BackupRepository,
    staging: Staging,
    standbys: StandbyLoop,
) -> BackupRecord:
    """Store a new round of the standby on this node in the repository.

    restic reads the standby's copy itself. Later rounds wait in the redo log meanwhile.
    """
    await repository.ensure()
    await operation.wait_until(partial(may_copy, operation.request))
    state = operation.state
    volume_set = _set_of(operation)
    missing = VolumeFailed(FailureCode.NO_DATA, volume_set.name)
    standby = state.storage.standby_of(*volume_set.key)
    if standby is None or not await _refresh(standbys, standby.id):
        raise missing
    async with standbys.reading(standby.id) as good:
        if good is None or good.names != volume_set.names:
            raise missing
        volumes = {name: engine_name(name, good.copy_id) for name in good.names}
        batch = operation.request.batch
        copy = StagedCopy(
            volumes=volumes,
            sizes=await staging.sizes(volumes),
            at_ms=good.at_ms,
            freeze_ms=good.freeze_ms,
            tags=(BATCH_TAG + batch,) if batch else (),
        )
        return await _upload(state, volume_set, copy, repository, operation.report)


async def _refresh(standbys: StandbyLoop, id_: str) -> bool:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(ROUND_TIMEOUT_S):
            return await standbys.refresh(id_)
    return False


async def _upload(
    state: ClusterState,
    volume_set: VolumeSet,
    copy: StagedCopy,
    repository: BackupRepository,
    on_progress: OnProgress,
) -> BackupRecord:
    tags = volume_tags(series_of(state, volume_set)) + size_tags(copy.sizes)
    tags += app_tags({name: backup_owner(state, name) for name in volume_set.named_volumes})
    tags.append(retention_tag(retention_of(backup_options(state, volume_set))))
    tags += [f"{SETBACK_TAG}{last.at_ms}" for last in state.storage.clock_jumps.setbacks[-1:]]
    snapshot = await repository.back_up(copy.volumes, [*tags, *copy.tags], copy.at_ms, on_progress)
    return BackupRecord(
        snapshot=snapshot,
        at_ms=copy.at_ms,
        size_bytes=sum(copy.sizes.values()),
        freeze_ms=copy.freeze_ms,
    )


async def restore(
    operation: RunningOperation[StartRestore],
    repository: BackupRepository,
    disk: VolumeDisk,
    id_: str = "",
    other_bytes: int = 0,
) -> BackupRecord | None:
    """Restore the snapshot `id_`, or the operation's, into new Docker volumes.

    Return the record of the oldest snapshot that was read. The caller needs room for `other_bytes`.
    """
    request = operation.request
    ids = {name: id_ or request.snapshot_of(name) for name in request.names}
    backups = []
    for wanted in sorted(set(ids.values()) - {""}):
        names = [name for name in ids if ids[name] == wanted]
        found = await repository.backups(wanted)
        if missing := [name for name in names if not found or name not in found[0].sizes]:
            raise VolumeFailed(FailureCode.NO_DATA, missing[0])
        backups.append((found[0], names))
    size_bytes = sum(backup.sizes[name] for backup, names in backups for name in names)
    await check_space(disk, size_bytes + other_bytes)
    existing = await disk.names()
    copies = {}
    for name, written in zip(request.names, written_names(request), strict=True):
        copies[name] = engine_name(written, request.id)
        # A request can repeat an old id. restic would write through the links in that copy.
        if copies[name] in existing:
            raise VolumeFailed(FailureCode.NAME_TAKEN, copies[name])
        await disk.create(copies[name], app_of_volume(operation.state, written))
    for backup, names in backups:
        volumes = {name: copies[name] for name in names}
        await repository.restore(backup.snapshot.id, volumes, operation.report)
    if not backups:
        return None
    snapshot = min((backup.snapshot for backup, _ in backups), key=lambda read: read.at_ms)
    jumps = operation.state.storage.clock_jumps
    at_ms = jumps.corrected_ms(snapshot.at_ms, snapshot.after_setback_ms)
    return BackupRecord(snapshot=snapshot.id, at_ms=at_ms, size_bytes=snapshot.size_bytes)


async def open_set_aside(operation: RunningOperation[StartClone], disk: VolumeDisk) -> None:
    """Copy data that was set aside into a new Docker volume."""
    request = operation.request
    # A node that has just returned may not have stopped its old tasks yet.
    if await disk.is_in_use(request.set_aside):
        raise VolumeFailed(FailureCode.IN_USE, request.set_aside)
    await finish_kept_copies(disk, operation.state, request.target, request.names)
    size_bytes = await disk.size_bytes(request.set_aside)
    if size_bytes is None:
        raise VolumeFailed(FailureCode.NO_DATA, request.set_aside)
    await check_space(disk, size_bytes)
    (written,) = written_names(request)
    target = engine_name(written, request.id)
    await disk.create(target, app_of_volume(operation.state, written))
    await disk.copy(request.set_aside, target)


async def undo(
    operation: RunningOperation[StartUndo], disk: VolumeDisk, pull_image: PullImage
) -> None:
    """Make sure that the tasks can start here with the data that was set aside."""
    request = operation.request
    state = operation.state
    await finish_kept_copies(disk, state, request.target, request.names)
    for copy in state.storage.set_aside_for(request).values():
        if await disk.is_in_use(copy.engine_name):
            raise VolumeFailed(FailureCode.IN_USE, copy.engine_name)
        if await disk.size_bytes(copy.engine_name) is None:
            raise VolumeFailed(FailureCode.NO_DATA, copy.engine_name)
    if request.source != request.target:
        await pull_images(pull_image, state, set_or_alone(state, *request.key))


def _set_of(operation: RunningOperation[StartBackup]) -> VolumeSet:
    request = operation.request
    volume_set = set_of(operation.state, *request.key)
    if volume_set is None or volume_set.named_volumes != request.names:
        raise VolumeFailed(FailureCode.JOB_CHANGED)
    return volume_set


def _current_copies(state: ClusterState, volume_set: VolumeSet) -> dict[str, str]:
    data_of = state.storage.data_of
    return {
        name: data_of(volume_set.node_id, name).engine_name for name in volume_set.named_volumes
    }


async def _run_before(execute: Execute, task: Task, command: tuple[str, ...]) -> None:
    """Run a `before` command. Its output may contain secrets, so it is not recorded."""
    try:
        result = await execute(task, command, BEFORE_TIMEOUT_MS)
    except DriverFailed as failure:
        raise VolumeFailed(FailureCode.BEFORE_FAILED, failure.code) from None
    if result.exit_code != 0:
        detail = "timed out" if result.exit_code is None else str(result.exit_code)
        raise VolumeFailed(FailureCode.BEFORE_FAILED, detail)
