"""Convert the records of volume operations and standbys into API views."""

from collections.abc import Iterable, Iterator, Sequence

import msgspec

from cube.api.render import rfc3339
from cube.data.explain.aftermath import describe_failover, project_of
from cube.data.explain.failures import cannot, describe_failure, describe_missing_set_aside
from cube.data.explain.standbys import (
    WatchedSet,
    describe_lost_copy,
    describe_rescue,
    describe_unsuitable,
    freeze_hint,
    stream_cause,
    was_lossless,
)
from cube.data.protection.standby_tasks import is_checked, is_leaving
from cube.data.recovery.abandoned_copies import as_abandoned
from cube.data.specs.project_files import main_volume
from cube.data.volumes.data_names import data_label
from cube.model.cluster import ClusterState
from cube.model.ids import NodeId
from cube.model.storage.copy_names import is_test_copy
from cube.model.storage.operations import (
    MOVED_COPY_KEEP_MS,
    ORIGINAL_SUFFIX,
    FailureCode,
    OperationStep,
    SetAsideCopy,
    SetAsideReason,
    VolumeData,
    VolumeOperation,
)
from cube.model.storage.requests import (
    OperationKind,
    StartRestore,
    StartVolumeOperation,
    new_name,
    set_aside_source,
)
from cube.model.storage.standbys import Failover
from cube.model.views.volumes import (
    BackupView,
    FailoverView,
    OperationView,
    SetAsideView,
    StandbyView,
    TimeRange,
)
from cube.ports.volumes import VolumeSnapshot
from cube.scheduler.why.standbys import describe_outlook, standby_problem
from cube.volumes.core.owners import changed_owners


def _name_of(state: ClusterState, node_id: NodeId, recorded: str) -> str:
    return state.nodes[node_id].name if node_id in state.nodes else recorded or node_id


def listed_operations(state: ClusterState) -> list[VolumeOperation]:
    """Return the operations for a history, without the restores that fill temporary copies."""
    return [one for one in state.storage.operations if not is_test_copy(new_name(one.request))]


def operation_view(state: ClusterState, operation: VolumeOperation) -> OperationView:
    request = operation.request
    failure = operation.failure
    name = main_volume(request.names)
    target = _name_of(state, request.target, operation.target_name)
    parts = state.storage.parts_with(request)
    options = _retry_options(request, parts, target)
    if source := set_aside_source(request):  # the retry command names the old data, not the volume
        copy = state.storage.set_aside_for(request).get(name)
        name = copy.reference if copy else source + ORIGINAL_SUFFIX * (source == name)
    kind = request.kind
    why = None
    if failure is not None:
        why = describe_failure(failure, kind, request.project or name, target, options)
        why = msgspec.structs.replace(why, what=cannot(kind, name, target))
    if source and failure is not None and failure.code is FailureCode.NO_DATA:
        why = describe_missing_set_aside(name, source, target)
    elif why is not None and (hint := _missing_data_hint(state, operation)):
        why = msgspec.structs.replace(why, hint=hint)
    elif why and failure and (hint := freeze_hint(state, request.source, name, failure)):
        why = msgspec.structs.replace(why, hint=f"{hint}\n{why.hint}")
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
        snapshot=request.snapshot if isinstance(request, StartRestore) else "",
        until=rfc3339(request.until_ms) if isinstance(request, StartRestore) else None,
        as_name=new_name(request),
        failure=why,
        project=request.project,
        parts=tuple(part.id for part in parts),
        warnings=tuple(_backup_warnings(state, parts)) if kind is OperationKind.BACKUP else (),
    )


def _retry_options(
    request: StartVolumeOperation, parts: Sequence[VolumeOperation], target: str
) -> str:
    copy = new_name(request) and f" --as {new_name(request)}"
    if not isinstance(request, StartRestore):
        return copy
    requests = [part.request for part in parts] or [request]
    is_replay = all(isinstance(other, StartRestore) and other.until_ms for other in requests)
    at = rfc3339(request.until_ms) if is_replay else request.snapshot[:8]
    return f" --at {at}{copy}" if parts else f" --at {at} --node {target}{copy}"


def _backup_warnings(state: ClusterState, parts: Sequence[VolumeOperation]) -> Iterator[str]:
    """Yield warnings about omitted or inconsistent volumes in a finished project backup."""
    if not parts or any(part.step is not OperationStep.DONE for part in parts):
        return
    if (job := state.job_named(parts[0].request.project)) is None:
        return
    names = {record.name for record in state.volumes.get(job.id, {}).values()}
    for name in sorted(names.difference(*(part.request.names for part in parts))):
        yield f"{name} is not included, because it is not backed up as a volume of this project"
    frozen = [part.request.volume for part in parts if part.backup is None]
    if len(frozen) > 1 and not job.stopped:
        text = f"{', '.join(frozen)} were not copied at one instant, and may disagree"
        advice = "; to change that, set max_loss for the whole project (docs/guides/protect.md)"
        yield text if job.spec.max_loss_ms else text + advice


def _missing_data_hint(state: ClusterState, operation: VolumeOperation) -> str:
    """Say what the standby still offers if the operation found no data, or return ""."""
    request = operation.request
    failure = operation.failure
    is_missing = failure is not None and failure.code is FailureCode.NO_DATA
    if not is_missing or request.kind is OperationKind.RESTORE:
        return ""
    if request.kind is OperationKind.FAILOVER:
        return describe_lost_copy(state, state.storage.standby_of(*request.key))
    return describe_rescue(state, *request.key)


def last_backup_view(data: VolumeData) -> BackupView | None:
    if data.backup is None:
        return None
    backup = data.backup
    return BackupView(
        snapshot=backup.snapshot, at=rfc3339(backup.good_until_ms), size_bytes=backup.size_bytes
    )


def restorable_times(
    state: ClusterState, snapshots: Iterable[VolumeSnapshot], data: VolumeData
) -> tuple[TimeRange, ...]:
    """Return the ranges of seconds to whose end a database can be restored."""
    starts_ms: dict[int, int] = {}  # by end, so that adjoining spans are merged
    for one in snapshots:
        if one.wal.last_ms and not snapshot_view(state, one, data).foreign:
            starts_ms[one.wal.end_ms] = starts_ms.pop(one.wal.start_ms, one.wal.start_ms)
    return tuple(
        TimeRange(whole_second(start_ms), whole_second(end_ms - 1000))
        for end_ms, start_ms in starts_ms.items()
        if start_ms // 1000 < end_ms // 1000
    )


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
    is_stray = copy.reason is SetAsideReason.STRAY
    abandoned = as_abandoned(state, copy)
    return SetAsideView(
        name=copy.engine_name,
        reference=copy.reference,
        volume=copy.name,
        node_name=state.name_of_node(copy.node_id),
        replaced_by="replacement" if is_stray else copy.replaced_by.value,
        at=rfc3339(copy.at_ms),
        expires_at=rfc3339(copy.at_ms + MOVED_COPY_KEEP_MS) if expires else None,
        lossless=was_lossless(state, copy),
        label=data_label(state, (copy.name,)),
        abandoned_by=abandoned.argument(state) if abandoned else "",
        files=abandoned.status.files if abandoned else 0,
    )


def whole_second(at_ms: int) -> str | None:
    """Format a time as RFC 3339, rounded down to the second that the texts show."""
    return rfc3339(at_ms - at_ms % 1000)


def standby_view(
    state: ClusterState,
    watched: WatchedSet,
    now_ms: int,
    *,
    is_automatic: bool,
    keeps_quorum: bool,
    has_quorum: bool,
) -> StandbyView:
    standby = watched.standby
    copy = watched.copy
    protection = watched.protection
    has_rounds = bool(protection.copied) and not watched.is_streamed
    stream = watched.stream if watched.is_streamed else None
    since = None
    reason = describe_unsuitable(state, watched.volume_set)
    if standby is not None and stream is not None and watched.is_unprotected:
        since = whole_second(stream.since_ms)
        reason = stream_cause(state, standby)[0]
    checked = standby is not None and is_checked(state, standby) and not is_leaving(state, standby)
    return StandbyView(
        status=watched.status.value,
        node="" if standby is None else state.name_of_node(standby.target),
        interval=protection.interval_ms / 1000 if has_rounds else 0.0,
        copy_node="" if copy is None else state.name_of_node(copy.node_id),
        good_until=None if copy is None else whole_second(copy.complete_until_ms(now_ms)),
        size_bytes=0 if copy is None else copy.size_bytes,
        sent_bytes=0 if copy is None else copy.sent_bytes,
        pause=0.0 if copy is None else copy.freeze_ms / 1000,
        automatic=is_automatic,
        keeps_quorum=keeps_quorum,
        in_sync=watched.in_sync,
        streaming=watched.is_streamed,
        checked=checked,
        refused=checked and stream is not None and stream.refusal is not None,
        unprotected_since=since,
        reason=reason,
        lag_bytes=0 if stream is None else stream.lag_bytes,
        max_loss=protection.max_loss_ms / 1000 if has_rounds else 0.0,
        failover_after=protection.failover_after_ms / 1000,
        problem=standby_problem(state, watched, now_ms),
        outlook=describe_outlook(state, watched, now_ms, has_quorum=has_quorum),
    )


def failover_view(state: ClusterState, failover: Failover) -> FailoverView:
    return FailoverView(
        id=failover.id,
        volumes=failover.names,
        source=failover.source_name,
        target=failover.target_name,
        at=rfc3339(failover.at_ms),
        good_until=whole_second(failover.good_until_ms),
        last_seen=rfc3339(failover.last_seen_ms),
        stopped_by=rfc3339(failover.stopped_by_ms),
        automatic=failover.is_automatic,
        acknowledged=failover.is_acknowledged,
        summary=describe_failover(state, failover),
        lossless=failover.is_lossless,
        project=project_of(state, failover.names),
    )
