"""Determine which slots and groups claim a volume. Unclaimed volumes may be removed on request."""

from collections.abc import Mapping, Set

from cube.model.cluster import ClusterState, Job
from cube.model.cluster_warnings import WarningText
from cube.model.derived import once_per_change
from cube.model.ids import JobId, NodeId
from cube.model.previews import is_preview
from cube.model.security.apps import App
from cube.model.storage.operations import (
    COPY_SEPARATOR,
    ORIGINAL_SUFFIX,
    STAGING_PREFIX,
    VolumeData,
    engine_name,
    is_operation_claim,
)
from cube.model.storage.requests import StartVolumeOperation, locked_names, written_names
from cube.model.storage.standbys import Standby
from cube.model.storage.state import Storage
from cube.model.storage.volumes import Volume, volumes_of
from cube.model.units import listed

NAMES_SHOWN_MAX = 5
WARNINGS_MAX = 10
_STANDBY_CLAIM = "standby "  # the standby's id follows


def claims_of(state: ClusterState, node_id: NodeId, name: str) -> tuple[str, ...]:
    """Return the sorted claims on the Docker volume `name` on this node's host.

    Jobs claim only the Docker volume that holds a volume's current data. A move, backup or restore
    claims the Docker volumes that it reads or fills, as `move ID`, and a standby claims its own as
    `standby ID`; such claims come last.

    A slot's claim is written `job.group.slot`. It remains even if the job is stopped or no longer
    needs the slot. The claim of a group that runs on every node is written `job.group`. Nodes on
    one host may share a container engine and its data, so a claim on one node applies to every node
    on that host.
    """
    host_nodes = _on_same_host(state, node_id)
    storage = state.storage
    claims = {
        f"{volume.job}.{volume.group}.{volume.slot}"
        for volume in all_volumes(state)
        if volume.node_id in host_nodes
        and storage.data_of(volume.node_id, volume.name).engine_name == name
    }
    for mounted, groups in everywhere_claims(state).items():
        if any(storage.data_of(other, mounted).engine_name == name for other in host_nodes):
            claims |= groups
    for operation in storage.active():
        if any(_is_used_by(storage, operation.request, other, name) for other in host_nodes):
            claims.add(f"{operation.request.kind.value} {operation.id}")
    for standby in storage.standbys:
        if any(_is_kept_by(standby, other, name) for other in host_nodes):
            claims.add(f"{_STANDBY_CLAIM}{standby.id}")
    return tuple(sorted(claims, key=lambda claim: (is_operation_claim(claim), claim)))


def _is_kept_by(standby: Standby, node_id: NodeId, name: str) -> bool:
    """Return True if the Docker volume on this node is a copy that the standby reads or fills."""
    if node_id == standby.source:
        return name.startswith(f"{STAGING_PREFIX}{node_id}-")
    copy_node = standby.copy.node_id if standby.copy else None
    kept = ((node, engine_name(volume, id_)) for node, volume, id_ in standby.docker_volumes())
    return node_id in (standby.target, copy_node) and (node_id, name) in kept


def release_hint(claim: str, name: str, node: str) -> str:
    """Return what ends a claim, so that the volume `name` on `node` can be removed."""
    if claim.startswith(_STANDBY_CLAIM):
        return (
            'set max_loss to "off" for the volume to delete its copies\n'
            f"if cube status says that Cube did not create it: docker volume rm {name} on {node}"
        )
    if is_operation_claim(claim):
        return "wait for the operation to finish"
    return f"remove the job first: cube rm {claim.partition('.')[0]} (this keeps the volume's data)"


def _is_used_by(
    storage: Storage, request: StartVolumeOperation, node_id: NodeId, name: str
) -> bool:
    """Return True if the operation reads, fills or replaces the Docker volume on this node."""
    used: set[str] = set()
    if node_id == request.source:
        used |= {storage.data_of(node_id, volume).engine_name for volume in locked_names(request)}
    if node_id == request.target:
        used |= {copy.engine_name for copy in storage.set_aside_for(request).values()}
        used |= {engine_name(one, request.id) for one in written_names(request)}
    is_involved = node_id in (request.source, request.target)
    return name in used or (is_involved and name.startswith(f"{STAGING_PREFIX}{node_id}-"))


def reference_of(state: ClusterState, node_id: NodeId, docker_name: str) -> str:
    """Return the name by which users refer to a Docker volume on this node.

    That is `db` for the current copy, `db.cube-ID` for an older one, and `db.cube-original` for the
    Docker volume `db` once it has been replaced.
    """
    for copy in state.storage.copies() if state.storage.is_adopted(docker_name, node_id) else ():
        if (copy.node_id, copy.engine_name) == (node_id, docker_name):
            return copy.name if isinstance(copy, VolumeData) else copy.reference
    volume = docker_name.rpartition(COPY_SEPARATOR)[0]
    if volume and state.storage.data_of(node_id, volume).engine_name == docker_name:
        return volume
    return (
        docker_name + ORIGINAL_SUFFIX if _is_replaced(state, node_id, docker_name) else docker_name
    )


def resolve_reference(state: ClusterState, node_id: NodeId, reference: str) -> str | None:
    """Return the Docker volume that `reference` refers to on this node, or None if there is none.

    This is the inverse of reference_of. A name that includes a copy id is returned unchanged.
    """
    for copy in state.storage.set_aside:
        if copy.is_adopted and (copy.node_id, copy.reference) == (node_id, reference):
            return copy.engine_name
    if (name := reference.removesuffix(ORIGINAL_SUFFIX)) != reference:
        return name if _is_replaced(state, node_id, name) else None
    current = state.storage.data_of(node_id, name).engine_name
    return None if current == name and _is_replaced(state, node_id, name) else current


def _is_replaced(state: ClusterState, node_id: NodeId, docker_name: str) -> bool:
    """Return True if the Docker volume with this plain name no longer holds the current data."""
    if COPY_SEPARATOR in docker_name:
        return False
    if state.storage.data_of(node_id, docker_name).engine_name != docker_name:
        return True
    # Another node on this host may have set it aside in an engine that they share.
    return is_set_aside(state, node_id, docker_name) and all(
        record.node_id != node_id for record in records_named(state, docker_name)
    )


def is_set_aside(state: ClusterState, node_id: NodeId, name: str) -> bool:
    """Return True if a node on this node's host has set aside the Docker volume `name`."""
    nodes = {copy.node_id for copy in state.storage.set_aside if copy.engine_name == name}
    return bool(nodes) and not nodes.isdisjoint(_on_same_host(state, node_id))


def everywhere_claims(state: ClusterState) -> Mapping[str, Set[str]]:
    """Map each volume name to the groups (`job.group`) that mount it and run on every node."""
    return _everywhere_claims(state.jobs)


@once_per_change
def _everywhere_claims(jobs: Mapping[JobId, Job]) -> dict[str, set[str]]:
    claims: dict[str, set[str]] = {}
    for job in jobs.values():
        for version in () if job.deleted else job.versions:
            for group_name, group in version.spec.groups.items():
                for name in volumes_of(group) if version.spec.is_everywhere(group) else ():
                    claims.setdefault(name, set()).add(f"{job.name}.{group_name}")
    return claims


def unassigned_copies(state: ClusterState) -> list[VolumeData]:
    """Return the restored or moved volumes that belong to no slot, such as after `restore --as`."""
    filled = [data for data in state.storage.data.values() if data.must_exist]
    if not filled:
        return []
    recorded = {
        (one.node_id, one.name) for of_job in state.volumes.values() for one in of_job.values()
    }
    return [data for data in filled if (data.node_id, data.name) not in recorded]


def all_volumes(state: ClusterState, *, retired: bool = False) -> list[Volume]:
    """Return the active volumes of all slots, in no particular order.

    If `retired` is true, return the retired volumes instead.
    """
    return [
        volume
        for job_volumes in state.volumes.values()
        for volume in job_volumes.values()
        if not volume.is_for_all and volume.is_retired == retired
    ]


def node_name(state: ClusterState, node_id: NodeId, volume: str) -> str:
    """Return a node's name. For a removed node, look the name up in the records of `volume`."""
    if node_id in state.nodes:
        return state.nodes[node_id].name
    names = (one.lost_with for one in records_named(state, volume) if one.node_id == node_id)
    return next(filter(None, names), node_id)


def volume_reference(state: ClusterState, node_id: NodeId, name: str) -> str:
    """Return `NAME`, or `NAME@NODE` if the name could stand for other data too."""
    others = (one for one in records_named(state, name) if one.node_id != node_id)
    is_ambiguous = any(others) or names_protected_project(state, name)
    return f"{name}@{node_name(state, node_id, name)}" if is_ambiguous else name


def names_protected_project(state: ClusterState, name: str) -> bool:
    """Return True if `name` names a job with `max_loss`, and not another job's volume."""
    job = state.job_named(name)
    if job is None or not job.spec.max_loss_ms:
        return False
    return all(record.job == name for record in records_named(state, name))


def records_named(state: ClusterState, name: str) -> list[Volume]:
    """Return all records, including retired ones, of the volumes with this name.

    The records are in no particular order.
    """
    return list(_records_by_name(state.volumes).get(name, ()))


@once_per_change
def _records_by_name(volumes: Mapping[JobId, Mapping[str, Volume]]) -> dict[str, list[Volume]]:
    by_name: dict[str, list[Volume]] = {}
    for job_volumes in volumes.values():
        for volume in job_volumes.values():
            by_name.setdefault(volume.name, []).append(volume)
    return by_name


@once_per_change
def lost_volume_warnings(
    volumes: Mapping[JobId, Mapping[str, Volume]], apps: dict[str, App]
) -> list[WarningText]:
    """Return a warning for each job of production that has lost volumes."""
    lost: dict[tuple[str, str], set[str]] = {}
    for job_volumes in volumes.values():
        for volume in job_volumes.values():
            if volume.lost_with and not (volume.is_retired or is_preview(apps, volume.job)):
                lost.setdefault((volume.job, volume.lost_with), set()).add(volume.name)
    return [
        WarningText(
            f"job {job} lost {listed(sorted(names), NAMES_SHOWN_MAX)} when node {node} was removed",
            f"tasks that need the data cannot start; see cube why {job}",
        )
        for (job, node), names in sorted(lost.items())[:WARNINGS_MAX]
    ]


def _on_same_host(state: ClusterState, node_id: NodeId) -> set[NodeId]:
    """Return the ids of the nodes that are on the same host as this node.

    Such nodes have the same advertise address.
    """
    node = state.nodes.get(node_id)
    if node is None:
        return {node_id}
    return {
        other.id for other in state.nodes.values() if other.facts.advertise == node.facts.advertise
    }
