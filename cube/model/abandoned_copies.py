"""Find the copies that failovers have abandoned, and the volumes that they belong to."""

from __future__ import annotations

import msgspec

from cube.model.cluster import ClusterState
from cube.model.ids import NodeId
from cube.model.project_backups import is_project
from cube.model.storage.operations import Abandonment, SetAsideCopy, VolumeData
from cube.model.volume_claims import records_named, volume_reference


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
        """Return the project's name, unless a command would take that for a volume's."""
        if records_named(state, self.job) and not is_project(state, self.job):
            return volume_reference(state, self.current.node_id, self.current.name)
        return self.job


def as_abandoned(state: ClusterState, old: SetAsideCopy) -> AbandonedCopy | None:
    """Pair the copy with its volume. Return None if that is gone, or no failover abandoned it."""
    if old.abandoned is None:
        return None
    records = records_named(state, old.name)
    for record in sorted(records, key=lambda record: (record.is_retired, record.job)):
        current = state.storage.data_of(record.node_id, old.name)
        if current.series == old.series:
            return AbandonedCopy(old, old.abandoned, current, record.job)
    return None


def abandoned_copies(state: ClusterState) -> list[AbandonedCopy]:
    """Return the copies newest first, so that a file's last version is the one to come back."""
    return [copy for old in reversed(state.storage.set_aside) if (copy := as_abandoned(state, old))]


def find_unsalvaged(state: ClusterState, node_id: NodeId, engine_name: str) -> AbandonedCopy | None:
    for copy in abandoned_copies(state):
        if (copy.old.node_id, copy.old.engine_name) == (node_id, engine_name):
            return None if copy.status.is_closed else copy
    return None
