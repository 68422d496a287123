"""Who has a right to the data of a volume. What nobody has may be removed, when somebody asks for it."""

from __future__ import annotations

from collections.abc import Mapping

from cube.model.cluster import ClusterState
from cube.model.ids import JobId, NodeId
from cube.model.storage.volumes import Volume, retired_id, volumes_of
from cube.model.units import listed

NAMES_SHOWN_MAX = 5
WARNINGS_MAX = 10


def claims_of(state: ClusterState, node_id: NodeId, name: str) -> tuple[str, ...]:
    """`job.group.slot` of each slot whose volume `name` is on this node's host, stopped jobs and slots
    that are not wanted now included; `job.group` of jobs that have a task on every node. Sorted.

    Nodes of one host may share an engine, and with it the data: what one claims, all do.
    """
    here = _on_same_host(state, node_id)
    found = {
        f"{volume.job}.{volume.group}.{volume.slot}"
        for volume in all_volumes(state)
        if volume.name == name and volume.node_id in here
    }
    for job in state.jobs.values():
        if not job.deleted:
            found |= {
                f"{job.name}.{group_name}"
                for version in job.versions
                for group_name, group in version.spec.groups.items()
                if version.spec.is_everywhere(group) and name in volumes_of(group)
            }
    return tuple(sorted(found))


def all_volumes(state: ClusterState, *, retired: bool = False) -> list[Volume]:
    """Return the volumes of every slot of every job, or the retired ones, in no order."""
    return [
        volume
        for of_job in state.volumes.values()
        for volume in of_job.values()
        if not volume.is_for_all and volume.is_retired == retired
    ]


def records_named(state: ClusterState, name: str) -> list[Volume]:
    """Return all records of volumes with this name, including retired ones, in no order."""
    return [one for of_job in state.volumes.values() for one in of_job.values() if one.name == name]


def volume_names_of(state: ClusterState, job_name: str) -> set[str]:
    """Return the names of all volumes that jobs with this name have or had."""
    job = state.job_named(job_name)
    ids = [retired_id(job_name), *([] if job is None else [job.id])]
    found = {one.name for id_ in ids if id_ in state.volumes for one in state.volumes[id_].values()}
    groups = () if job is None else job.spec.groups.values()
    return found.union(*map(volumes_of, groups))


def lost_volume_warnings(volumes: Mapping[JobId, Mapping[str, Volume]]) -> list[str]:
    """Return a warning for each job that has lost volumes. `volumes` is ClusterState.volumes."""
    lost: dict[tuple[str, str], set[str]] = {}
    for of_job in volumes.values():
        for one in of_job.values():
            if one.lost_with and not one.is_retired:
                lost.setdefault((one.job, one.lost_with), set()).add(one.name)
    return [
        f"job {job} lost {listed(sorted(names), NAMES_SHOWN_MAX)} when node {node} was removed; "
        f"tasks that need the data do not start. See cube why {job}"
        for (job, node), names in sorted(lost.items())[:WARNINGS_MAX]
    ]


def _on_same_host(state: ClusterState, node_id: NodeId) -> set[NodeId]:
    """Nodes with one advertise address are on one host (as for ports)."""
    node = state.nodes.get(node_id)
    if node is None:
        return {node_id}
    return {one.id for one in state.nodes.values() if one.facts.advertise == node.facts.advertise}
