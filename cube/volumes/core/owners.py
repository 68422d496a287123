"""Decide whether Cube may read a Docker volume on behalf of the jobs that refer to it.

A job gets a record for every volume in its spec, even if the node then refuses to mount the volume.
Any copy is labelled as belonging to the job, so copying must follow the same rules as mounting.
"""

from collections.abc import Iterable

from cube.model.cluster import ClusterState
from cube.model.ids import NodeId
from cube.model.security.apps import NameKind, owner_of
from cube.model.storage.operations import ANONYMOUS_NAME, COPY_SEPARATOR, FailureCode, VolumeFailure
from cube.model.storage.volumes import Volume
from cube.ports.volumes import VolumeSnapshot
from cube.volumes.core.moves import app_of_volume, backup_owner


def access_failure(
    state: ClusterState,
    node_id: NodeId,
    engine_name: str,
    *,
    cluster_label: str,
    app_label: str,
    allows_foreign: bool,
) -> VolumeFailure | None:
    """Return why the node must not read the Docker volume with these labels, or None if it may.

    `allows_foreign` is True if the node lets jobs mount volumes that the cluster did not create.
    """
    is_own = cluster_label == state.cluster_id
    if not (is_own or allows_foreign or state.storage.is_adopted(engine_name, node_id)):
        return VolumeFailure(FailureCode.FOREIGN, engine_name)
    records = [
        record
        for of_job in state.volumes.values()
        for record in of_job.values()
        if engine_name.startswith(record.name) and _is_copy_of(state, record, node_id, engine_name)
    ]
    accepted = {_required_app(state, record, engine_name) for record in records}
    if not accepted or "" in accepted or (is_own and app_label in accepted):
        return None
    return VolumeFailure(FailureCode.NOT_ASSIGNED, records[0].name)


def _is_copy_of(state: ClusterState, record: Volume, node_id: NodeId, name: str) -> bool:
    """Return True if the node's Docker volume is the volume's current copy or one of its standby's."""
    if record.node_id == node_id:
        return state.storage.data_of(node_id, record.name).engine_name == name
    standby = state.storage.standby_of(record.node_id, record.name)
    copy_id = name.removeprefix(record.name + COPY_SEPARATOR)
    return standby is not None and (node_id, record.name, copy_id) in standby.docker_volumes()


def _required_app(state: ClusterState, record: Volume, engine_name: str) -> str:
    """Return the application for which the volume must have been created, or "" if any will do."""
    name = NameKind.VOLUME.of(record.name)
    owner = owner_of(state.apps, name)
    if owner and name in state.apps[owner].claimed:
        # The engine creates an anonymous volume for a task, without a label.
        return "" if ANONYMOUS_NAME.fullmatch(engine_name) else owner
    if record.is_anonymous:
        return ""  # the job's own task created it
    app = owner_of(state.apps, NameKind.JOB.of(record.job))
    return app if app and not state.apps[app].may_use(name) else ""


def changed_owners(
    state: ClusterState, snapshot: VolumeSnapshot, names: Iterable[str]
) -> list[str]:
    """Return those of `names` that the backup holds for another application than their present one.

    A series alone does not identify the owner, because a new volume can have the series of a deleted
    one. All volumes outside applications count as having the same owner.
    """
    return [
        name
        for name in names
        if name in snapshot.series and snapshot.apps.get(name, "") != backup_owner(state, name)
    ]


def is_backup_of_app(state: ClusterState, snapshot: VolumeSnapshot, name: str, app: str) -> bool:
    """Return True if the backup holds the application's data under the volume name `name`."""
    if tagged := snapshot.apps.get(name):
        return tagged == app
    return app_of_volume(state, name) == app and not backup_owner(state, name)
