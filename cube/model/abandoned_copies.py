"""Find the copies that failovers have abandoned, and that may have files to salvage."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from cube.model.cluster import ClusterState
from cube.model.ids import NodeId
from cube.model.storage.operations import Abandonment, SetAsideCopy, VolumeData
from cube.model.units import plural
from cube.model.volume_claims import records_named, volume_reference


class AbandonedCopy(msgspec.Struct, frozen=True):
    """A copy that has not been salvaged, and the data that has taken its place."""

    old: SetAsideCopy
    status: Abandonment
    current: VolumeData
    job: str

    @property
    def needs_attention(self) -> bool:
        return bool(self.status.files) and not self.status.is_acknowledged

    def salvage_argument(self, state: ClusterState) -> str:
        """Return the project's name, unless the command would take that for a volume's."""
        if records_named(state, self.job):
            return volume_reference(state, self.current.node_id, self.current.name)
        return self.job


def abandoned_copies(state: ClusterState) -> list[AbandonedCopy]:
    """Return the copies newest first, so that a file's last version is the one to come back."""
    found = []
    for old in reversed(state.storage.set_aside):
        if old.abandoned is None:
            continue
        records = records_named(state, old.name)
        for record in sorted(records, key=lambda record: (record.is_retired, record.job)):
            current = state.storage.data_of(record.node_id, old.name)
            if current.series == old.series:
                found.append(AbandonedCopy(old, old.abandoned, current, record.job))
                break
    return found


def find_abandoned(state: ClusterState, node_id: NodeId, engine_name: str) -> AbandonedCopy | None:
    for copy in abandoned_copies(state):
        if (copy.old.node_id, copy.old.engine_name) == (node_id, engine_name):
            return copy
    return None


def describe_files(state: ClusterState, copies: Iterable[AbandonedCopy]) -> str:
    """Say how many files each of the copies' nodes has, as in `3 files only on n1`."""
    counts: dict[str, int] = {}
    for copy in copies:
        node = state.name_of_node(copy.old.node_id)
        counts[node] = counts.get(node, 0) + (copy.status.files or 0)
    return ", ".join(f"{plural(count, 'file')} only on {node}" for node, count in counts.items())
