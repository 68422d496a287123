"""Find the Docker volumes that a node may delete because the state records them as obsolete."""

from collections.abc import Iterator

import msgspec

from cube.data.protection.set_plans import is_disposable
from cube.data.volumes.claims import records_named
from cube.model.cluster import ClusterState
from cube.model.ids import NodeId
from cube.model.lifecycle import NodeStatus
from cube.model.storage.operations import (
    MOVED_COPY_KEEP_MS,
    OperationStep,
    SetAsideCopy,
    engine_name,
)
from cube.model.storage.requests import OperationKind, written_names
from cube.model.storage.standbys import StandbyCopy
from cube.volumes.core.moves import app_of_volume


class Leftover(msgspec.Struct, frozen=True):
    """A Docker volume to delete.

    `operation_id` is the failed operation that created it, or empty if the volume has a record
    that must be forgotten afterwards.
    """

    engine_name: str
    operation_id: str = ""
    app: str = ""  # see VolumeDisk.remove
    volume: str = ""  # set if it is the redo log of a copy of this volume


def leftovers(state: ClusterState, node_id: NodeId, now_ms: int) -> list[Leftover]:
    """Return the node's Docker volumes to delete.

    These are the volumes left by failed operations, the expired copies left by moves, the
    volumes of purged jobs, and the discarded copies of standbys.
    """
    found = [
        Leftover(engine_name(name, operation.id), operation.id)
        for operation in state.storage.operations
        if not operation.is_active and operation.request.target == node_id
        if operation.step is OperationStep.FAILED or operation.request.kind is OperationKind.CHECK
        if operation.request.kind not in (OperationKind.FAILOVER, OperationKind.UNDO)
        for name in written_names(operation.request)
        if state.storage.data_of(node_id, name).copy_id != operation.id
    ]
    found += [
        Leftover(copy.engine_name, app=_required_app(state, copy))
        for copy in state.storage.set_aside
        if copy.node_id == node_id
        and (copy.is_purged or (copy.expires and copy.at_ms + MOVED_COPY_KEEP_MS <= now_ms))
        and not _is_needed(state, copy)
    ]
    if discarded := [copy for copy in state.storage.discarded if copy.node_id == node_id]:
        # The state machine discards none of these, but a deletion cannot be undone.
        kept = {copy.engine_name for copy in state.storage.copies()}
        found += [
            Leftover(copy.engine_name, volume=copy.name if copy.log_of else "")
            for copy in discarded
            if copy.engine_name not in kept
        ]
    return found


def _required_app(state: ClusterState, copy: SetAsideCopy) -> str:
    """Return the application of a preview's volume, whose name an older volume may have had."""
    return app_of_volume(state, copy.name) if is_disposable(state, copy.name) else ""


def _is_needed(state: ClusterState, copy: SetAsideCopy) -> bool:
    """Return True if the set-aside data is in use again, or may be all that remains of the volume."""
    if state.storage.data_of(copy.node_id, copy.name).copy_id == copy.copy_id:
        return True
    if any(one.uses(copy.node_id, copy.name) for one in state.storage.active()):
        return True
    own = state.nodes.get(copy.node_id)
    for record in records_named(state, copy.name):
        node = state.nodes.get(record.node_id)
        if own is None or node is None or node.status is not NodeStatus.READY:
            return True
        if state.storage.missing(node.id, [copy.name]):
            return True
        may_share_engine = node.facts.advertise == own.facts.advertise
        if may_share_engine and state.storage.data_of(node.id, copy.name).copy_id == copy.copy_id:
            return True
    return False


def unapplied_logs(state: ClusterState, node_id: NodeId) -> Iterator[tuple[str, StandbyCopy]]:
    """Yield each volume and kept copy whose redo log must be applied before the log is deleted."""
    storage = state.storage
    kept = {(copy.node_id, copy.name, copy.copy_id) for copy in storage.set_aside}
    kept.update(volume for standby in storage.standbys for volume in standby.docker_volumes())
    for log in storage.discarded:
        if (
            log.log_of
            and log.node_id == node_id
            and (node_id, log.name, log.log_of.copy_id) in kept
        ):
            yield log.name, log.log_of
