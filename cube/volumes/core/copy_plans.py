"""Decide which data a test copy gets, and which version of the project runs on it.

See cube.model.storage.verifications.
"""

import itertools
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from cube.data.recovery.isolated_specs import runs_alone
from cube.data.recovery.project_backups import is_replayable, project_records
from cube.model.cluster import ClusterState, Job, JobVersion
from cube.model.errors import VolumeFailed
from cube.model.job import JobSpec
from cube.model.storage.operations import FailureCode, OperationStep, SetAsideCopy
from cube.model.storage.requests import (
    OperationKind,
    StartClone,
    StartProjectOperation,
    StartRestore,
    new_name,
)
from cube.model.storage.verifications import CopyChoice, RestoreTest
from cube.model.storage.volumes import volumes_of
from cube.ports.volumes import VolumeSnapshot
from cube.volumes.core.owners import changed_owners
from cube.volumes.core.restore_points import (
    Pick,
    Point,
    Source,
    best_point,
    points_with_id,
    restore_points,
    sources_of,
    with_corrected_times,
)


class Restore(NamedTuple):
    """The backup that a test restores: the data as of `at_ms`, and the version that ran then.

    `omitted` lists the project's volumes that the backup lacks.
    """

    command: StartProjectOperation
    at_ms: int
    size_bytes: int
    version: JobVersion
    omitted: tuple[str, ...]


class _Data(NamedTuple):
    """A restore point, and the project's volumes that it has."""

    id: str
    picks: dict[str, Pick]
    sources: list[Source]


def needed_volumes(state: ClusterState, spec: JobSpec, service: str) -> set[str]:
    """Return the project's volumes that a copy of this version needs for this service."""
    records = project_records(state, spec.name)
    if not runs_alone(spec, service):
        return {record.name for record in records}
    mounted = volumes_of(spec.groups[service])
    return {record.name for record in records if record.name in mounted or record.group == service}


def plan_restore(
    state: ClusterState, job: Job, test: RestoreTest, snapshots: Sequence[VolumeSnapshot]
) -> Restore:
    """Choose the data as `cube volume restore` would. Raise VolumeFailed if it is incomplete."""
    names = needed_volumes(state, job.spec, test.service)
    while True:
        restore = _plan_volumes(state, job, test, snapshots, names)
        needed = needed_volumes(state, restore.version.spec, test.service)
        if needed <= names:
            return restore
        names |= needed  # the version that ran then had more to start


def _plan_volumes(
    state: ClusterState,
    job: Job,
    test: RestoreTest,
    snapshots: Sequence[VolumeSnapshot],
    names: set[str],
) -> Restore:
    choice = test.choice or CopyChoice()
    everything = list(sources_of(state, job.name, with_corrected_times(state, snapshots)))
    sources = [one for one in everything if not names.isdisjoint(one.volume_set.names)]
    if choice.set_aside:
        return _plan_set_aside(state, job, test, choice.set_aside, sources)
    if choice.snapshot:
        data = _data_with_id(state, sources, everything, choice.snapshot)
    elif choice.at_ms:
        data = _data_at(state, sources, choice.at_ms)
    else:
        data = _newest_data(state, sources)
    at_ms = max(data.picks[source.key].at_ms for source in data.sources)
    command = StartProjectOperation(job.name, tuple(_restores(test, data)))
    omitted = _omitted(sources, command)
    return Restore(command, at_ms, _size_bytes(data), _version_at(job, at_ms), omitted)


def _plan_set_aside(
    state: ClusterState, job: Job, test: RestoreTest, engine_name: str, sources: Sequence[Source]
) -> Restore:
    """Copy what was set aside in one instant, and take other volumes from the backup before that."""
    own = {source.data.name for source in sources if source.is_own}
    together = state.storage.set_aside_with(test.node_id, engine_name)
    copies = [copy for name, copy in sorted(together.items()) if name in own]
    if not copies:
        raise VolumeFailed(FailureCode.NO_DATA, engine_name)
    at_ms = copies[0].at_ms
    others = [source for source in sources if source.data.name not in together]
    points = _points_until(state, others, at_ms)
    data = _data_of(best_point(points), others) if points else _Data("", {}, [])
    clones = [_clone(test, copy) for copy in copies]
    command = StartProjectOperation(job.name, (*clones, *_restores(test, data)))
    # Data from before a major upgrade needs the old image.
    upgraded = (job.entry_of(copy.job_version) for copy in copies if copy.job_id == job.id)
    version = next(upgraded, None) or _version_at(job, at_ms)
    return Restore(command, at_ms, _size_bytes(data), version, _omitted(sources, command))


def _points_until(state: ClusterState, sources: Sequence[Source], at_ms: int) -> list[Point]:
    """Return the restore points up to this time, also those from before a volume was emptied.

    An earlier owner's are left out, because the project's code would get that data.
    """

    def has_other_owner(point: Point) -> bool:
        picked = (source for source in sources if source.key in point.picks)
        return any(
            changed_owners(state, point.picks[source.key].snapshot, [source.data.name])
            for source in picked
        )

    points = (point for point in restore_points(state, sources) if point.at_ms <= at_ms)
    return [point for point in points if not has_other_owner(point)]


def _data_of(point: Point, sources: Sequence[Source]) -> _Data:
    own = [source for source in sources if source.is_own and source.key in point.picks]
    return _Data(point.id, point.picks, own)


def _newest_data(state: ClusterState, sources: Sequence[Source]) -> _Data:
    if not (points := [point for point in restore_points(state, sources) if not point.is_foreign]):
        recorded = (one.data.name for one in sources if one.data.backup and not one.snapshots)
        if vanished := next(recorded, ""):
            raise VolumeFailed(FailureCode.NO_DATA, vanished)
        raise VolumeFailed(FailureCode.NO_BACKUP)
    data = _data_of(best_point(points), sources)
    for source in data.sources:
        if _has_gap(state, source):
            raise VolumeFailed(FailureCode.WAL_GAP, source.data.name)
    if all(source.is_database for source in data.sources):
        return data._replace(picks={source.key: _last_commit(source) for source in data.sources})
    return data


def _data_at(state: ClusterState, sources: Sequence[Source], at_ms: int) -> _Data:
    """Return the newest backup up to this time. Databases without files go to the exact time."""
    if not (points := _points_until(state, sources, at_ms)):
        raise VolumeFailed(FailureCode.NO_SUCH_BACKUP)
    data = _data_of(best_point(points), sources)
    if all(source.is_database for source in data.sources):
        exact = {key: Pick(pick.snapshot, at_ms, at_ms) for key, pick in data.picks.items()}
        return data._replace(picks=exact)
    return data


def _data_with_id(
    state: ClusterState, sources: Sequence[Source], everything: Sequence[Source], prefix: str
) -> _Data:
    """Return the backup that the history of these volumes, or of their project, lists by this id."""
    for listed in sources, everything:
        found = points_with_id(restore_points(state, listed), prefix)
        if len(found) == 1 and (data := _data_of(found[0], sources)).sources:
            return data
    raise VolumeFailed(FailureCode.NO_SUCH_BACKUP)


def _restores(test: RestoreTest, data: _Data) -> Iterator[StartRestore]:
    for volume_set, members in itertools.groupby(data.sources, lambda source: source.volume_set):
        picks = {source.data.name: data.picks[source.key] for source in members}
        yield StartRestore(
            id=test.id,
            names=tuple(picks),
            source=volume_set.node_id,
            target=test.node_id,
            snapshot=data.id,
            snapshots=tuple((name, pick.snapshot.id) for name, pick in picks.items()),
            until_ms=max(pick.until_ms for pick in picks.values()),
            as_name=test.copy,
        )


def _clone(test: RestoreTest, copy: SetAsideCopy) -> StartClone:
    return StartClone(
        id=test.id,
        names=(copy.name,),
        source=test.node_id,
        target=test.node_id,
        set_aside=copy.engine_name,
        as_name=test.copy,
    )


def _size_bytes(data: _Data) -> int:
    snapshots = (data.picks[source.key].snapshot for source in data.sources)
    return sum({snapshot.id: snapshot.size_bytes for snapshot in snapshots}.values())


def _omitted(sources: Sequence[Source], command: StartProjectOperation) -> tuple[str, ...]:
    filled = {name for part in command.parts for name in part.names}
    return tuple(one.data.name for one in sources if one.is_own and one.data.name not in filled)


def _has_gap(state: ClusterState, source: Source) -> bool:
    """Return True if the database's WAL is cut, unless its data was replaced after the backup.

    New data always begins a new archive, and gets a backup of its own within minutes.
    """
    newest = _farthest(source)
    is_replaced = any(
        one.step is OperationStep.DONE and one.step_at_ms > newest.at_ms
        for one in state.storage.operations
        if one.request.kind is not OperationKind.BACKUP and not new_name(one.request)
        if source.data.name in one.request.names
    )
    return is_replayable(state, source.volume_set) and newest.wal.is_cut and not is_replaced


def _farthest(source: Source) -> VolumeSnapshot:
    return max(source.snapshots, key=lambda snapshot: snapshot.reach_ms)


def _last_commit(source: Source) -> Pick:
    snapshot = _farthest(source)
    return Pick(snapshot, snapshot.reach_ms, snapshot.wal.last_ms)


def _version_at(job: Job, at_ms: int) -> JobVersion:
    """Return the newest version that had been deployed by then, preferably one that has worked."""
    earlier = [entry for entry in job.versions if entry.created_at_ms <= at_ms]
    return max(earlier or job.versions[:1], key=lambda entry: (entry.stable, entry.version))
