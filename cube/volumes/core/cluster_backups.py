"""Decide when to back up the cluster's state and images, and which snapshots to restore."""

import bisect
import datetime
import enum
import re
from collections.abc import Iterable, Iterator, Sequence

import msgspec

from cube.model.cluster import ClusterState
from cube.model.ids import NodeId
from cube.model.job import DriverName
from cube.model.lifecycle import NodeStatus
from cube.volumes.core.restic_listing import ListedSnapshot

INTERVAL_MS = 86_400_000  # an unchanged cluster is saved this often
GAP_MS = 30_000  # the shortest time between two backups
RETRY_MS = 60_000
OLDER_IMAGES_MAX = 2  # how many older image snapshots a restore searches for missing blobs
LAST_KEPT = 10
# How many hours, days, weeks and months keep their last snapshot, by the format of their names.
PERIODS_KEPT = {"%Y-%j %H": 24, "%Y-%j": 7, "%G-%V": 4, "%Y-%m": 6}
_ORDER = re.compile(r"cluster-order:([0-9]{1,18})-([0-9]{1,18})")


class Part(enum.StrEnum):
    """The part of the cluster that a snapshot holds.

    Images are saved separately from the state, because they are large and change less often.
    """

    STATE = "state"
    IMAGES = "images"

    def tag(self, cluster_id: str) -> str:
        return f"cluster-{self.value}:{cluster_id}"


class ClusterSnapshot(msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot in the repository that holds either a cluster's state or its images."""

    id: str
    at_ms: int
    cluster_id: str
    part: Part
    era: str = ""  # see order_tag; empty before Cube 0.8
    index: int = 0


class SavedPart(msgspec.Struct, frozen=True):
    """The content and monotonic time of this node's last backup of the cluster's state or images."""

    content: object
    at_ms: int


def order_tag(state: ClusterState) -> str:
    """Return a tag that orders a cluster's snapshots whatever its clocks show.

    The log's index only grows within an *era*, which ends when a restored cluster takes over.
    """
    return f"cluster-order:{state.settings.volumes.resumed_at_ms}-{state.index}"


def cluster_snapshots(listed: ListedSnapshot) -> list[ClusterSnapshot]:
    """Return an entry for each of the snapshot's cluster tags. Volume backups have none."""
    order = next(filter(None, map(_ORDER.fullmatch, listed.tags or ())), None)
    return [
        ClusterSnapshot(
            id=listed.id,
            at_ms=round(datetime.datetime.fromisoformat(listed.time).timestamp() * 1000),
            cluster_id=tag.removeprefix(part.tag("")),
            part=part,
            era=order[1] if order else "",
            index=int(order[2]) if order else 0,
        )
        for tag in listed.tags or ()
        for part in Part
        if tag.startswith(part.tag(""))
    ]


def writer(state: ClusterState) -> NodeId | None:
    """Return the node that backs up the cluster, or None if no node can.

    Of the ready nodes with a healthy Docker driver, the one with the lowest id is chosen.
    """
    return min(
        (
            node.id
            for node in state.nodes.values()
            if node.status is NodeStatus.READY
            and (driver := node.facts.drivers.get(DriverName.DOCKER)) is not None
            and driver.healthy
        ),
        default=None,
    )


def essentials(state: ClusterState) -> object:
    """Return a value that changes whenever a restore would bring back something different.

    Data that changes often is ignored: tasks, nodes, cron runs and each volume's backups after its
    first.
    """
    data = {
        (volume.job_id, volume.key): state.storage.data_of(volume.node_id, volume.name)
        for volumes in state.volumes.values()
        for volume in volumes.values()
    }
    return (
        {job.id: (job.versions, job.stopped) for job in state.jobs.values() if job.listed},
        {
            key: (volume.node_id, volume.series, volume.backup is None, volume.is_unchanged)
            for key, volume in data.items()
        },
        state.settings,
        state.trust,
        state.stored,
        state.certificates,
        state.repositories,
        state.apps,
        {name: known.own for name, known in state.dns_names.items()},
    )


def is_due(saved: SavedPart | None, content: object, now_ms: int) -> bool:
    """Return True if a backup is due. `content` is the current value to compare with `saved`."""
    if saved is None:
        return True
    age_ms = now_ms - saved.at_ms
    return age_ms >= INTERVAL_MS or (age_ms >= GAP_MS and content != saved.content)


def _oldest_first(snapshots: Sequence[ClusterSnapshot]) -> list[ClusterSnapshot]:
    """Sort snapshots by their index within an era, and the eras by the time of their last snapshot."""
    by_era: dict[tuple[str, str], list[ClusterSnapshot]] = {}
    for snapshot in sorted(snapshots, key=lambda one: (one.index, one.at_ms)):
        by_era.setdefault((snapshot.cluster_id, snapshot.era or snapshot.id), []).append(snapshot)
    eras = sorted(by_era.values(), key=lambda era: era[-1].at_ms)
    return [snapshot for era in eras for snapshot in era]


def states_matching(snapshots: Sequence[ClusterSnapshot], prefix: str) -> list[ClusterSnapshot]:
    """Return each cluster's newest saved state whose id begins with `prefix`, oldest first."""
    newest: dict[str, ClusterSnapshot] = {}
    for snapshot in reversed(_oldest_first(snapshots)):
        if snapshot.part is Part.STATE and snapshot.id.startswith(prefix):
            newest.setdefault(snapshot.cluster_id, snapshot)
    return list(reversed(newest.values()))


def images_for(snapshots: Sequence[ClusterSnapshot], state: ClusterSnapshot) -> list[str]:
    """Return the ids of the snapshots that may hold the saved state's images, likeliest first.

    These are the last image snapshot before the state, the first after it, and a few older ones.
    """
    own = [
        one for one in snapshots if (one.part, one.cluster_id) == (Part.IMAGES, state.cluster_id)
    ]
    ids = [one.id for one in _oldest_first([*own, state])]
    position = ids.index(state.id)
    before, after = ids[:position][::-1], ids[position + 1 :]
    return before[:1] + after[:1] + before[1 : 1 + OLDER_IMAGES_MAX]


def expired_snapshots(
    snapshots: Sequence[ClusterSnapshot], backups_ms: Iterable[int]
) -> list[ClusterSnapshot]:
    """Return those of one cluster's snapshots that may be deleted.

    `backups_ms` has the times of the volumes' backups. Each keeps the states just before and after
    it, because a deploy is saved with a delay. Each state that is kept keeps its images.
    """
    states = [one for one in snapshots if one.part is Part.STATE]
    images = [one for one in snapshots if one.part is Part.IMAGES]
    kept = {*_recent(states), *_recent(images)}
    states.sort(key=lambda one: one.at_ms)
    for at_ms in backups_ms:
        after = bisect.bisect(states, at_ms, key=lambda one: one.at_ms)
        kept.update(one.id for one in states[max(0, after - 1) : after + 1])
    for state in states:
        if state.id in kept:
            kept.update(images_for(images, state)[:2])
    return [one for one in snapshots if one.id not in kept]


def _recent(snapshots: Sequence[ClusterSnapshot]) -> Iterator[str]:
    """Yield the ids that LAST_KEPT and PERIODS_KEPT keep. Periods without snapshots do not count."""
    newest_first = _oldest_first(snapshots)[::-1]
    yield from (one.id for one in newest_first[:LAST_KEPT])
    for pattern, count in PERIODS_KEPT.items():
        last: dict[str, str] = {}
        for snapshot in newest_first:
            at = datetime.datetime.fromtimestamp(snapshot.at_ms // 1000, datetime.UTC)
            last.setdefault(at.strftime(pattern), snapshot.id)
        yield from list(last.values())[:count]
