"""Say what a project would lose if only its backups were left, or why that is not known."""

from collections.abc import Sequence

from cube.data.explain.backups import LATE_INTERVALS
from cube.data.recovery.standby_backups import backup_interval_ms
from cube.data.recovery.volume_options import WAL_UPLOAD_MS, archives_wal, is_wal_archived
from cube.data.volumes.sets import VolumeSet
from cube.model.cluster import ClusterState


def loss_ms(state: ClusterState, volume_set: VolumeSet) -> int:
    """Return how far the set's backups may be behind while they work, or 0 if it has none."""
    data = state.storage.data_of(*volume_set.key)
    is_archived = is_wal_archived(state, data) if data.backup else archives_wal(state, volume_set)
    return WAL_UPLOAD_MS if is_archived else backup_interval_ms(state, volume_set)


def troubled(state: ClusterState, sets: Sequence[VolumeSet]) -> list[VolumeSet]:
    """Return the sets whose backups or WAL are not reaching the repository."""

    def is_troubled(volume_set: VolumeSet, name: str) -> bool:
        data = state.storage.data_of(volume_set.node_id, name)
        age_ms = state.now_ms - data.backup.good_until_ms if data.backup else 0
        is_late = age_ms > LATE_INTERVALS * backup_interval_ms(state, volume_set)
        return bool(data.backup_failure or data.archive_failure or is_late)

    backed_up = (one for one in sets if backup_interval_ms(state, one))
    return [one for one in backed_up if any(is_troubled(one, name) for name in one.named_volumes)]
