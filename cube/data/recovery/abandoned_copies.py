"""Find the copies that failovers have abandoned, and the volumes that they belong to."""

import msgspec

from cube.data.recovery.project_backups import is_project
from cube.data.volumes.claims import records_named, volume_reference
from cube.model.cluster import ClusterState
from cube.model.ids import NodeId
from cube.model.storage.operations import Abandonment, SetAsideCopy, VolumeData
from cube.model.storage.standbys import Failover


class AbandonedCopy(msgspec.Struct, frozen=True):
    """A copy that a failover set aside, and the data that has taken its place."""

    old: SetAsideCopy
    status: Abandonment
    current: VolumeData
    job: str

    @property
    def needs_attention(self) -> bool:
        return bool(self.status.files) and not self.status.is_acknowledged

    def argument(self, state: ClusterState) -> str:
        """Return the command-line argument that selects this copy.

        This is the project's name, or a reference to the volume if commands would mistake the
        project's name for a volume name.
        """
        if records_named(state, self.job) and not is_project(state, self.job):
            return volume_reference(state, self.current.node_id, self.current.name)
        return self.job


def as_abandoned(state: ClusterState, old: SetAsideCopy) -> AbandonedCopy | None:
    """Pair a set-aside copy with its volume.

    Return None if the volume no longer exists, or if the copy was not abandoned by a failover.
    """
    if old.abandoned is None:
        return None
    records = records_named(state, old.name)
    for record in sorted(records, key=lambda record: (record.is_retired, record.job)):
        current = state.storage.data_of(record.node_id, old.name)
        if current.series == old.series:
            return AbandonedCopy(old, old.abandoned, current, record.job)
    return None


def abandoned_copies(state: ClusterState) -> list[AbandonedCopy]:
    """Return the copies newest first, so that the latest version of each file is salvaged."""
    return [copy for old in reversed(state.storage.set_aside) if (copy := as_abandoned(state, old))]


def copies_left_by(state: ClusterState, failover: Failover) -> list[AbandonedCopy]:
    return [
        copy
        for copy in abandoned_copies(state)
        if (copy.old.node_id, copy.old.at_ms) == (failover.source, failover.at_ms)
        if copy.old.name in failover.names
    ]


def find_unsalvaged(state: ClusterState, node_id: NodeId, engine_name: str) -> AbandonedCopy | None:
    for copy in abandoned_copies(state):
        if (copy.old.node_id, copy.old.engine_name) == (node_id, engine_name):
            return None if copy.status.is_closed else copy
    return None
