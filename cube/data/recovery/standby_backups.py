"""Choose the node that makes a volume set's backup."""

from cube.data.protection.set_plans import protection_of
from cube.data.recovery.volume_options import backup_options, before_commands, is_lone_database
from cube.data.volumes.sets import VolumeSet
from cube.model.cluster import ClusterState
from cube.model.ids import NodeId
from cube.model.lifecycle import NodeStatus
from cube.model.storage.standbys import MISSED_ROUNDS_MAX

HOURLY_MS = 3_600_000


def backup_node(state: ClusterState, volume_set: VolumeSet, now_ms: int) -> NodeId:
    """Return the node of the set's standby if that is up to date, or else the set's own node.

    A `before` command and a database's base backup can only run on the set's own node.
    """
    standby = state.storage.standby_of(*volume_set.key)
    if standby is None or standby.copy is None or standby.stream:
        return volume_set.node_id
    if before_commands(state, volume_set) or is_lone_database(state, volume_set):
        return volume_set.node_id
    node = state.nodes.get(standby.target)
    late_ms = MISSED_ROUNDS_MAX * protection_of(state, volume_set).interval_ms
    is_usable = (
        node is not None
        and node.status is NodeStatus.READY
        and standby.failure is None
        and standby.has_own_copy
        and standby.copy.names == volume_set.names
        and now_ms - standby.copy.at_ms < late_ms
    )
    return standby.target if is_usable else volume_set.node_id


def has_hourly_backups(state: ClusterState, volume_set: VolumeSet) -> bool:
    """Return True if the set is copied in rounds, and its file names no other interval."""
    protection = protection_of(state, volume_set)
    is_default = not backup_options(state, volume_set).has_backup_interval
    has_database = bool(protection.streamed) or is_lone_database(state, volume_set)
    is_copied = bool(protection.copied) and not has_database
    return is_default and is_copied and not before_commands(state, volume_set)


def backup_interval_ms(state: ClusterState, volume_set: VolumeSet) -> int:
    """Return the time between the backups of a set that keeps changing, or 0 if it has none."""
    return (
        HOURLY_MS
        if has_hourly_backups(state, volume_set)
        else backup_options(state, volume_set).backup_ms
    )
