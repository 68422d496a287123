"""Find the instants to which a whole project can be restored.

These restore points are derived from the repository alone, because a restored cluster's state may
be older than its backups. Each backup of the project's files is a restore point, and databases are
replayed up to its time.
"""

import bisect
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from cube.data.recovery.project_backups import project_records, project_sets
from cube.data.recovery.volume_options import archives_wal, has_options
from cube.data.specs.plan import is_joined
from cube.data.volumes.claims import records_named
from cube.data.volumes.sets import VolumeSet
from cube.model.cluster import ClusterState
from cube.model.storage.operations import VolumeData, data_key
from cube.ports.volumes import VolumeSnapshot
from cube.volumes.core.owners import changed_owners

# Prefer a point with consistent volumes to the newest point if it is at most this much older.
PREFERENCE_MS = 2 * 86_400_000
BASES_TRIED_MAX = 10  # the newest backups may be unfinished, or may have been made without a server


class Source(NamedTuple):
    """A volume in one of the project's sets, and its backups, oldest first."""

    data: VolumeData
    volume_set: VolumeSet
    snapshots: list[VolumeSnapshot]
    is_own: bool
    is_joined: bool
    is_database: bool  # its WAL can be replayed

    @property
    def key(self) -> str:
        return data_key(self.data.node_id, self.data.name)


class Pick(NamedTuple):
    """A volume's data as of `at_ms`. With `until_ms`, WAL is replayed to that time of its server."""

    snapshot: VolumeSnapshot
    at_ms: int
    until_ms: int = 0


class Point(NamedTuple):
    """The project's data as of `at_ms`.

    `picks` is keyed by Source.key, and omits volumes that were created later.
    """

    id: str  # the id of one of the point's snapshots
    at_ms: int
    picks: dict[str, Pick]
    earliest_ms: int  # the time of the point's oldest copy of a project volume
    is_together: bool  # whether the volumes are from one instant or one project backup
    is_foreign: bool  # see BackupView


def with_corrected_times(
    state: ClusterState, snapshots: Sequence[VolumeSnapshot]
) -> list[VolumeSnapshot]:
    """Return the repository's backups, oldest first, with their times corrected for setbacks."""
    jumps = state.storage.clock_jumps
    dated = (
        replace(one, at_ms=jumps.corrected_ms(one.at_ms, one.after_setback_ms)) for one in snapshots
    )
    return sorted(dated, key=lambda snapshot: snapshot.at_ms)


def sources_of(
    state: ClusterState, project: str, snapshots: Sequence[VolumeSnapshot]
) -> Iterator[Source]:
    job = state.job_named(project)
    groups = {record.name: record.group for record in project_records(state, project)}
    for volume_set in project_sets(state, project):
        may_have_wal = len(volume_set.names) == 1 and (not job or has_options(state, volume_set))
        for name in volume_set.named_volumes:
            data = state.storage.data_of(volume_set.node_id, name)
            found = [snapshot for snapshot in snapshots if name in snapshot.series]
            own = [snapshot for snapshot in found if snapshot.series[name] == data.series]
            if all(record.node_id == data.node_id for record in records_named(state, name)):
                # Include the snapshots from before the volume was emptied or recreated.
                own = found[: found.index(own[0])] + own if own else found
            joined = job is not None and is_joined(job, groups.get(name, ""))
            # The archive outlives the job, and the option that turned it on.
            has_wal = may_have_wal and bool(own and own[-1].wal.last_ms)
            is_database = has_wal or archives_wal(state, volume_set)
            yield Source(data, volume_set, own, name in groups, joined, is_database)


def restore_points(state: ClusterState, sources: Sequence[Source]) -> list[Point]:
    """Return the restore points, oldest first.

    Omit any point that lacks a volume set which the project had at that time.
    """
    own = [source for source in sources if source.is_own and source.snapshots]
    files = [source for source in own if not source.is_database]
    main = [source for source in files if source.is_joined] or files or own
    ends_ms: Counter[str] = Counter()
    for source in own:
        for snapshot in source.snapshots:
            ends_ms[snapshot.batch] = max(ends_ms[snapshot.batch], snapshot.at_ms)
    ids = {
        ends_ms[snapshot.batch] if snapshot.batch else snapshot.at_ms: snapshot.id
        for source in main
        for snapshot in source.snapshots
    }
    points = (_point(state, sources, main, ids[at_ms], at_ms) for at_ms in sorted(ids))
    return [point for point in points if not _lacks_set(state, sources, point)]


def _point(
    state: ClusterState, sources: Sequence[Source], main: Sequence[Source], id_: str, at_ms: int
) -> Point:
    # Round down to the oldest files, so that no row is newer than its file.
    instant_ms = min(pick.at_ms for source in main if (pick := _newest(source, at_ms)))
    replays = not main[0].is_database
    picks = {}
    for source in sources:
        pick = _replayed(source, instant_ms) if replays and source.is_database else None
        if pick := pick or _newest(source, at_ms):
            picks[source.key] = pick
    own = [(one.data, picks[one.key]) for one in sources if one.is_own and one.key in picks]
    earliest_ms = min(pick.at_ms for _, pick in own)
    batches = {pick.snapshot.batch or pick.snapshot.id for _, pick in own}
    is_foreign = any(
        pick.snapshot.series[data.name] != data.series
        or changed_owners(state, pick.snapshot, [data.name])
        for data, pick in own
    )
    is_together = earliest_ms == at_ms or len(batches) == 1
    return Point(id_, at_ms, picks, earliest_ms, is_together, is_foreign)


def _last_before(source: Source, at_ms: int) -> list[VolumeSnapshot]:
    end = bisect.bisect_right(source.snapshots, at_ms, key=lambda snapshot: snapshot.at_ms)
    return source.snapshots[max(0, end - BASES_TRIED_MAX) : end]


def _newest(source: Source, at_ms: int) -> Pick | None:
    found = _last_before(source, at_ms)
    return Pick(found[-1], found[-1].at_ms) if found else None


def _replayed(source: Source, at_ms: int) -> Pick | None:
    """Return the database's newest state that is not after this time."""
    picks = []
    for snapshot in _last_before(source, at_ms):
        wanted_ms = at_ms + snapshot.clock_ahead_ms
        if snapshot.wal.start_ms <= wanted_ms:
            until_ms = min(wanted_ms, snapshot.wal.last_ms)
            reached_ms = until_ms - snapshot.clock_ahead_ms if until_ms else snapshot.at_ms
            picks.append(Pick(snapshot, reached_ms, until_ms))
    return max(picks, key=lambda pick: pick.at_ms, default=None)


def _lacks_set(state: ClusterState, sources: Sequence[Source], point: Point) -> bool:
    present = {source.volume_set for source in sources if source.key in point.picks}
    return any(
        source.volume_set not in present
        and (source.snapshots or has_options(state, source.volume_set))
        and any(record.created_at_ms < point.at_ms for record in source.volume_set.records)
        for source in sources
    )


def points_with_id(points: Sequence[Point], prefix: str) -> list[Point]:
    """Return the points whose id begins with this, or else the first with such a snapshot."""
    if named := [point for point in points if point.id.startswith(prefix)]:
        return named
    for point in points:
        if any(pick.snapshot.id.startswith(prefix) for pick in point.picks.values()):
            return [point]
    return []


def best_point(points: Sequence[Point]) -> Point:
    """Return the newest recent point whose volumes are consistent, or else the newest point."""
    newest = points[-1]
    recent = (point for point in reversed(points) if newest.at_ms - point.at_ms <= PREFERENCE_MS)
    return next((point for point in recent if point.is_together and not point.is_foreign), newest)
