"""Decide how many backups may run, and which of them give way to another operation."""

from cube.data.volumes.sets import VolumeSet, active_backups, owners_of_set
from cube.model.cluster import ClusterState
from cube.model.storage.operations import (
    ACTIVE_BACKUPS_MAX,
    OWNER_ACTIVE_BACKUPS_MAX,
    OWNER_BACKUPS_MAX,
    VolumeOperation,
)
from cube.model.storage.requests import (
    OperationKind,
    StartBackup,
    StartVolumeOperation,
    is_for_drain,
)

_URGENT = (OperationKind.FAILOVER, OperationKind.UPGRADE, OperationKind.UNDO)


def backup_limit(state: ClusterState, request: StartVolumeOperation, volume_set: VolumeSet) -> str:
    """Describe the limit that another backup of the volume set would exceed, or return ""."""
    owners = owners_of_set(state, volume_set)
    backups = [one for one in state.storage.active() if one.request.kind is OperationKind.BACKUP]
    nodes = dict.fromkeys(one.request.source for one in backups)
    running = [
        found
        for node_id in nodes
        for other, found in active_backups(state, node_id)
        if not _gives_way(other.request, request)
    ]
    own = [one.node_id for one in running if not owners.isdisjoint(owners_of_set(state, one))]
    if own.count(volume_set.node_id) >= OWNER_BACKUPS_MAX:
        return (
            "too many backups of its job or application are running on its node (the limit is "
            f"{OWNER_BACKUPS_MAX})"
        )
    if len(own) >= OWNER_ACTIVE_BACKUPS_MAX:
        return (
            "too many backups of its job or application are running (the limit is "
            f"{OWNER_ACTIVE_BACKUPS_MAX})"
        )
    return (
        f"too many backups are running (the limit is {ACTIVE_BACKUPS_MAX})"
        if len(backups) >= ACTIVE_BACKUPS_MAX
        else ""
    )


def displaced_backups(state: ClusterState, request: StartVolumeOperation) -> list[VolumeOperation]:
    """Return the running backups to cancel so that the requested operation can start."""
    is_urgent = is_for_drain(request) or request.kind in _URGENT
    return [
        other
        for other in state.storage.active()
        if other.request.kind is OperationKind.BACKUP
        and (is_urgent or _gives_way(other.request, request))
        and any(other.uses(request.source, name) for name in request.names)
    ]


def _gives_way(backup: StartVolumeOperation, request: StartVolumeOperation) -> bool:
    """Return True if `backup` is a scheduled backup that `request` should displace.

    Among backups, only a project backup displaces another, and not if both are scheduled project
    backups.
    """
    if not (isinstance(backup, StartBackup) and backup.is_scheduled):
        return False
    if not isinstance(request, StartBackup):
        return True
    return bool(request.project) and not (request.is_scheduled and backup.project)
