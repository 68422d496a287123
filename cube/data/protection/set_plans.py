"""Decide how an existing volume set is protected, from the plans of the jobs that use it.

A job that mounts another job's volume is a *guest* in that set. If the set's owners protect it, a
guest accepts their rules: its tasks get the lease, and follow a failover.
"""

import itertools
from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from cube.data.specs.plan import Part, parts_by_volume, parts_of, streamed_volume
from cube.data.volumes.ownership import borrowed_volumes, guests_of
from cube.data.volumes.sets import VolumeSet, app_of, is_tied_to_node, jobs_of_set, sets_on
from cube.model.cluster import ClusterState, Job, Node
from cube.model.derived import once_per_change
from cube.model.ids import JobId, NodeId
from cube.model.job import DriverName, FailoverMode
from cube.model.lifecycle import NodeStatus
from cube.model.security.apps import NameKind
from cube.model.storage.copy_names import is_test_volume
from cube.model.storage.protected_sets import ProtectedSet

FAILOVER_NODES_MIN = 3  # the nodes that remain after a failure must be a quorum


def protection_of(state: ClusterState, volume_set: VolumeSet) -> ProtectedSet:
    """Return the set's stored record, or one without members if it is not protected."""
    by_volume = _by_volume(state.storage.protected)
    return by_volume.get(volume_set.key, ProtectedSet())


def is_streamed(state: ClusterState, volume_set: VolumeSet) -> bool:
    """Return True if the set has a database whose standby is to be a streaming one."""
    return bool(protection_of(state, volume_set).streamed)


@once_per_change
def _by_volume(sets: tuple[ProtectedSet, ...]) -> dict[tuple[NodeId, str], ProtectedSet]:
    return {(found.primary, name): found for found in sets for name in found.members}


def replanned(
    before: ClusterState, after: ClusterState, job_ids: Iterable[JobId] = ()
) -> ClusterState:
    """Return `after` with its protected sets up to date.

    `job_ids` are the jobs whose spec, databases or volumes differ from those in `before`. The state
    machine calls this for each entry, and so does whatever predicts the effect of a change.
    """
    if _affects_all(before, after):
        job_ids = {*before.volumes, *after.volumes}
    nodes = {
        record.node_id
        for job_id in job_ids
        for state in (before, after)
        for record in state.volumes.get(job_id, {}).values()
    }
    if not nodes:
        return after
    sets = [found for found in after.storage.protected if found.primary not in nodes]
    if any(job.spec.has_max_loss for job in after.jobs.values()):
        sets += [plan_set(after, found) for node_id in nodes for found in sets_on(after, node_id)]
    sets.sort(key=lambda found: (found.primary, found.members))
    protected = tuple(found for found in sets if found.members)
    if protected == after.storage.protected:
        return after
    return replace(after, storage=replace(after.storage, protected=protected))


def _affects_all(before: ClusterState, after: ClusterState) -> bool:
    """Return True if applications have changed, or the nodes or data of a very small cluster."""
    if after.apps is not before.apps:
        return True
    if after.nodes is before.nodes and after.storage.data is before.storage.data:
        return False
    return not (has_spare_node(before.nodes) and has_spare_node(after.nodes))


def plan_set(state: ClusterState, volume_set: VolumeSet) -> ProtectedSet:
    """Decide the set's protection. If several jobs own it, the smallest `max_loss` applies."""
    deciding = protecting_jobs(state, volume_set) or jobs_of_set(state, volume_set)
    # Rounds freeze the owner's tasks, so another application cannot ask for them.
    entitled = [job for job in deciding if not borrowed_volumes(state, job.name, volume_set.names)]
    asking = [job for job in entitled or deciding if _parts_in(job, volume_set)]
    if not asking or is_expendable(state, volume_set):
        return ProtectedSet()
    if volume_set.names != volume_set.named_volumes or is_tied_to_node(state, volume_set):
        return ProtectedSet()  # another node could not take over
    streamed = _streamed_volumes(state, volume_set, asking)
    copied = tuple(name for name in volume_set.names if name not in streamed)
    is_loss_accepted = len(asking) == len(deciding) or not copied  # a stream loses nothing
    is_manual = any(job.spec.failover is FailoverMode.MANUAL for job in asking)
    return ProtectedSet(
        primary=volume_set.node_id,
        streamed=streamed,
        copied=copied,
        max_loss_ms=min(part.max_loss_ms for job in asking for part in _parts_in(job, volume_set)),
        is_automatic=is_loss_accepted and not is_manual and has_spare_node(state.nodes),
    )


def _parts_in(job: Job, volume_set: VolumeSet) -> set[Part]:
    """Return the protected parts of the job's newest version that have data in the set."""
    found = [parts_by_volume(job.spec).get(name) for name in volume_set.names]
    found += [
        parts_of(job.spec).get(record.group)
        for record in volume_set.records
        if record.is_anonymous and record.job_id == job.id
    ]
    return {part for part in found if part and part.max_loss_ms}


def _streamed_volumes(
    state: ClusterState, volume_set: VolumeSet, jobs: Iterable[Job]
) -> tuple[str, ...]:
    planned = {
        streamed_volume(job, group)
        for job in jobs
        for part in _parts_in(job, volume_set)
        for group in part.groups
    }
    # Commits wait for a dead standby until a quorum releases them, so two nodes begin no stream.
    may_begin = has_spare_node(state.nodes)
    return tuple(
        name
        for name in volume_set.names
        if name in planned
        if may_begin or state.storage.data_of(volume_set.node_id, name).is_replicated
    )


def has_spare_node(nodes: Mapping[NodeId, Node]) -> bool:
    """Return True if the cluster is large enough to survive the loss of any one node."""
    members = (node for node in nodes.values() if node.status is not NodeStatus.LEFT)
    return len(list(itertools.islice(members, FAILOVER_NODES_MIN))) == FAILOVER_NODES_MIN


def has_two_hosts(nodes: Iterable[Node]) -> bool:
    """Return True if at least two of the nodes' hosts run Docker. Hosts that are down count."""
    hosts = (
        node.facts.advertise
        for node in nodes
        if DriverName.DOCKER in node.facts.drivers and node.status is not NodeStatus.LEFT
    )
    first = next(hosts, None)
    return any(host != first for host in hosts)


def is_single_host(state: ClusterState) -> bool:
    """Return True if no set can have a standby, so that only backups protect it."""
    return not has_two_hosts(state.nodes.values())


def protecting_jobs(state: ClusterState, volume_set: VolumeSet) -> list[Job]:
    """Return the set's jobs other than its guests, or [] unless each of them protects it."""
    jobs = jobs_of_set(state, volume_set)
    guests = guests_of(state, volume_set) if len(jobs) > 1 else set()
    owners = [job for job in jobs if job.id not in guests]
    return owners if all(_parts_in(job, volume_set) for job in owners) else []


def is_disposable(state: ClusterState, volume: str) -> bool:
    """Return True if the volume was created for a preview."""
    app = app_of(state.apps, NameKind.VOLUME.of(volume))
    return is_test_volume(volume) or (bool(app) and state.apps[app].is_disposable(volume))


def is_disposable_set(state: ClusterState, volume_set: VolumeSet) -> bool:
    names = volume_set.named_volumes
    return bool(names) and all(is_disposable(state, name) for name in names)


def is_expendable(state: ClusterState, volume_set: VolumeSet) -> bool:
    """Return True if the set belongs to a preview, or is about to be deleted."""
    records = volume_set.records
    is_purged = bool(records) and all(record.is_purged for record in records)
    return is_purged or is_disposable_set(state, volume_set)
