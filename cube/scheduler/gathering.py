"""Find the moves that bring a job's data together before a version that needs it on one host.

A task needs all of its volumes on its own node, and `max_loss` needs a whole project's data on one.
A volume that no service mounts stays behind when the others move, so any deploy may find them apart.
"""

from collections import defaultdict
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field

from msgspec.structs import replace

from cube.data.volumes.claims import NAMES_SHOWN_MAX, node_name, volume_reference
from cube.data.volumes.data_names import data_names
from cube.data.volumes.sets import VolumeSet, set_or_alone, tasks_of_set
from cube.model.cluster import ClusterState, Job, Node
from cube.model.ids import NodeId
from cube.model.job import JobSpec
from cube.model.outcome import Done
from cube.model.storage.operations import AdvanceVolumeOperation, OperationStep, id_from_seed
from cube.model.storage.requests import StartMove
from cube.model.storage.volumes import shared_with, volumes_of
from cube.model.units import listed
from cube.model.views.dry_runs import NeededMove
from cube.scheduler.filters import is_suitable_for
from cube.scheduler.locality import local_volumes
from cube.scheduler.move_targets import move_obstacles
from cube.scheduler.project_plans import as_submitted, is_newly_protected
from cube.scheduler.projects import best_host, joined_sets, storing_groups
from cube.statemachine.draft import Draft
from cube.statemachine.handlers import volume_operations
from cube.statemachine.handlers.volumes import inherit_volumes


def must_gather(state: ClusterState, spec: JobSpec) -> bool:
    """Return True if the spec needs data on one host before it is deployed."""
    return is_newly_protected(state, spec) or mounts_across_hosts(state, spec)


def mounts_across_hosts(state: ClusterState, spec: JobSpec) -> bool:
    """Return True if a service would mount data that is on different hosts."""
    return bool(_scattered(state, as_submitted(state, spec)))


@dataclass
class _Neighbours:
    """Groups whose tasks must share a node, and the sets that those tasks would mount."""

    groups: set[str] = field(default_factory=set)
    sets: list[VolumeSet] = field(default_factory=list)


def _scattered(state: ClusterState, job: Job) -> list[_Neighbours]:
    """Return the neighbours whose sets are on several nodes."""
    draft = _draft(state)
    inherit_volumes(draft, job)
    deployed = draft.finish()
    found: defaultdict[Hashable, _Neighbours] = defaultdict(_Neighbours)
    for name, group in job.spec.groups.items():
        shared = frozenset(shared_with(job.spec, group))
        for slot in range(group.slots) if volumes_of(group) else ():
            neighbours = found[shared or (group.partner or name, slot)]
            for owner in filter(None, (name, group.partner)):
                neighbours.groups.add(owner)
                for volume in local_volumes(deployed, job, owner, job.spec.groups[owner], slot):
                    volume_set = set_or_alone(state, volume.node_id, volume.name)
                    if volume_set not in neighbours.sets:
                        neighbours.sets.append(volume_set)
    return [neighbours for neighbours in found.values() if _are_apart(neighbours.sets)]


def left_behind(
    state: ClusterState, spec: JobSpec, volume_set: VolumeSet, target: NodeId
) -> list[VolumeSet]:
    """Return the sets that must follow to `target` if the spec is to run with `volume_set` there."""
    draft = _draft(state)
    for record in volume_set.records:
        draft.put_volume(replace(record, node_id=target, lost_with=""))
    moved = draft.finish()
    scattered = _scattered(moved, as_submitted(moved, spec))
    sets = (found for neighbours in scattered for found in neighbours.sets)
    return [found for found in sets if found.node_id != target]


def _are_apart(sets: Sequence[VolumeSet]) -> bool:
    return len({volume_set.node_id for volume_set in sets}) > 1


def _destinations(state: ClusterState, spec: JobSpec) -> dict[VolumeSet, Node]:
    """Return the node to which each set must move, as far as some node is suitable."""
    job = as_submitted(state, spec)
    joined = joined_sets(state, job)
    hosts: dict[VolumeSet, Node] = {}
    if _are_apart(joined) and (host := best_host(state, job, joined)):
        hosts = dict.fromkeys(joined, host)
    for neighbours in _scattered(state, job):
        if set(joined).isdisjoint(neighbours.sets) and (host := _host_for(state, job, neighbours)):
            hosts |= dict.fromkeys(neighbours.sets, host)
    return {found: host for found, host in hosts.items() if found.node_id != host.id}


def needed_moves(state: ClusterState, spec: JobSpec) -> tuple[NeededMove, ...]:
    job = as_submitted(state, spec)
    return tuple(
        NeededMove(
            reference=volume_reference(state, volume_set.node_id, volume_set.names[-1]),
            data=data_names(state, job, volume_set.named_volumes),
            source=node_name(state, *volume_set.key),
            target=host.name,
            tasks=_live_tasks(state, volume_set),
        )
        for volume_set, host in _destinations(state, spec).items()
    )


def as_if_gathered(state: ClusterState, spec: JobSpec) -> ClusterState:
    """Return the state as it would be after those of the needed moves that can start."""
    for volume_set, host in _destinations(state, spec).items():
        id_ = id_from_seed(f"gathering/{state.index}/{volume_set.name}")
        move = StartMove(id=id_, names=volume_set.names, source=volume_set.node_id, target=host.id)
        draft = _draft(state)
        if volume_operations.start(draft, move) != Done():
            continue
        for step in OperationStep.HOLDING, OperationStep.DONE:
            draft = _draft(draft.finish())
            volume_operations.advance(draft, AdvanceVolumeOperation(id_, step))
        state = draft.finish()
    return state


def _draft(state: ClusterState) -> Draft:
    return Draft(state, state.index, state.term, state.now_ms)


def _host_for(state: ClusterState, job: Job, neighbours: _Neighbours) -> Node | None:
    """Return the node of the set with the most tasks, among those to which the others can go."""
    groups = [job.spec.groups[name] for name in neighbours.groups]
    for staying in sorted(neighbours.sets, key=lambda found: -len(_live_tasks(state, found))):
        node = state.nodes.get(staying.node_id)
        if node is None or not all(is_suitable_for(group, node, ()) for group in groups):
            continue
        away = (other for other in neighbours.sets if other.node_id != node.id)
        if all(_may_move(state, job, other, node) for other in away):
            return node
    return None


def _may_move(state: ClusterState, job: Job, volume_set: VolumeSet, target: Node) -> bool:
    """Return True if the set is the job's own, and nothing ties it to its node."""
    is_own = all(record.job == job.name or record.is_external for record in volume_set.records)
    has_host_directory = volume_set.names != volume_set.named_volumes
    if not is_own or has_host_directory:
        return False
    return not move_obstacles(state, volume_set, target, state.now_ms)


def _live_tasks(state: ClusterState, volume_set: VolumeSet) -> tuple[str, ...]:
    return tuple(sorted(task.name for task in tasks_of_set(state, volume_set) if task.live))


def gathering_fix(state: ClusterState, spec: JobSpec) -> str:
    """Say how to bring the job's data together, or return "" if nothing is apart."""
    if moves := needed_moves(state, spec):
        commands = " && ".join(f"cube volume move {one.reference} {one.target}" for one in moves)
        restarts = ", which restarts its services" if any(one.tasks for one in moves) else ""
        return f"to gather it{restarts}, run: {commands}"
    job = as_submitted(state, spec)
    if _are_apart(joined_sets(state, job)):
        return f"make room for {listed(storing_groups(state, job), NAMES_SHOWN_MAX)} on one of them"
    apart = (
        f"{volume_set.name} on {node_name(state, *volume_set.key)}"
        for neighbours in _scattered(state, job)
        for volume_set in neighbours.sets
    )
    places = listed(list(apart), NAMES_SHOWN_MAX)
    return places and f"use cube volume move to bring {places} to a host that can run the service"
