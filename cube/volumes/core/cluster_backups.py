"""Decide when to back up the cluster's state and images, and which snapshots to restore."""

import datetime
import enum
from collections.abc import Sequence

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
# restic's retention policy, which applies to state and image snapshots separately
KEEP = {"last": 10, "hourly": 24, "daily": 7, "weekly": 4, "monthly": 6}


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


class SavedPart(msgspec.Struct, frozen=True):
    """The content and monotonic time of this node's last backup of the cluster's state or images."""

    content: object
    at_ms: int


def cluster_snapshots(listed: ListedSnapshot) -> list[ClusterSnapshot]:
    """Return an entry for each of the snapshot's cluster tags. Volume backups have none."""
    return [
        ClusterSnapshot(
            id=listed.id,
            at_ms=round(datetime.datetime.fromisoformat(listed.time).timestamp() * 1000),
            cluster_id=tag.removeprefix(part.tag("")),
            part=part,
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


def states_matching(snapshots: Sequence[ClusterSnapshot], prefix: str) -> list[ClusterSnapshot]:
    """Return each cluster's newest saved state whose id begins with `prefix`, oldest first."""
    newest: dict[str, ClusterSnapshot] = {}
    for snapshot in sorted(snapshots, key=lambda snapshot: snapshot.at_ms, reverse=True):
        if snapshot.part is Part.STATE and snapshot.id.startswith(prefix):
            newest.setdefault(snapshot.cluster_id, snapshot)
    return list(reversed(newest.values()))


def images_for(snapshots: Sequence[ClusterSnapshot], state: ClusterSnapshot) -> list[str]:
    """Return the ids of the snapshots that may hold the saved state's images, likeliest first.

    These are the last image snapshot before the state, the first after it, and a few older ones.
    """
    images = sorted(
        (snapshot.at_ms, snapshot.id)
        for snapshot in snapshots
        if (snapshot.part, snapshot.cluster_id) == (Part.IMAGES, state.cluster_id)
    )
    before = [id_ for at_ms, id_ in reversed(images) if at_ms <= state.at_ms]
    after = [id_ for at_ms, id_ in images if at_ms > state.at_ms]
    return before[:1] + after[:1] + before[1 : 1 + OLDER_IMAGES_MAX]
