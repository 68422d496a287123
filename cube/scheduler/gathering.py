"""Find the moves that bring a job's data together before a version that needs it on one host.

A task needs all of its volumes on its own node, and `max_loss` needs a whole project's data on one.
A volume that no service mounts stays behind when the others move, so any deploy may find them apart.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence

from cube.data.data_names import data_names
from cube.data.volume_claims import NAMES_SHOWN_MAX, node_name, volume_reference
from cube.data.volume_sets import VolumeSet, set_or_alone, tasks_of_set
from cube.model.cluster import ClusterState, Job, Node
from cube.model.job import JobSpec
from cube.model.storage.volumes import shared_with, volumes_of
from cube.model.units import listed
from cube.model.views.dry_runs import NeededMove
from cube.scheduler.locality import local_volumes
from cube.scheduler.move_targets import move_obstacles
from cube.scheduler.project_plans import as_submitted, is_newly_protected
from cube.scheduler.projects import best_host, joined_sets, storing_groups
from cube.statemachine.draft import Draft
from cube.statemachine.handlers.volumes import inherit_volumes


def must_gather(state: ClusterState, spec: JobSpec) -> bool:
    """Return True if the spec needs data on one host before it is deployed."""
    return is_newly_protected(state, spec) or mounts_across_hosts(state, spec)


def mounts_across_hosts(state: ClusterState, spec: JobSpec) -> bool:
    """Return True if a service would mount data that is on different hosts."""
    return any(_scattered(state, as_submitted(state, spec)))


def _scattered(state: ClusterState, job: Job) -> Iterator[list[VolumeSet]]:
    """Yield the sets that tasks would need together, wherever those are on several nodes."""
    draft = Draft(state, state.index, state.term, state.now_ms)
    inherit_volumes(draft, job)
    deployed = draft.finish()
    needed: dict[Hashable, dict[VolumeSet, None]] = {}
    for name, group in job.spec.groups.items():
        shared = frozenset(shared_with(job.spec, group))
        for slot in range(group.slots) if volumes_of(group) else ():
            sets = needed.setdefault(shared or (group.partner or name, slot), {})
            for owner in filter(None, (name, group.partner)):
                volumes = local_volumes(deployed, job, owner, job.spec.groups[owner], slot)
                sets |= {set_or_alone(state, one.node_id, one.name): None for one in volumes}
    return (list(sets) for sets in needed.values() if _are_apart(list(sets)))


def _are_apart(sets: Sequence[VolumeSet]) -> bool:
    return len({volume_set.node_id for volume_set in sets}) > 1


def needed_moves(state: ClusterState, spec: JobSpec) -> tuple[NeededMove, ...]:
    """Return the moves that would bring the data together, as far as some host has room."""
    job = as_submitted(state, spec)
    joined = joined_sets(state, job)
    targets: dict[VolumeSet, Node] = {}
    if _are_apart(joined) and (host := best_host(state, job, joined)):
        targets = dict.fromkeys(joined, host)
    for sets in _scattered(state, job):
        if set(joined).isdisjoint(sets) and (host := _meeting_place(state, sets)):
            targets |= dict.fromkeys(sets, host)
    return tuple(
        NeededMove(
            reference=volume_reference(state, volume_set.node_id, volume_set.names[-1]),
            data=data_names(state, job, volume_set.named_volumes),
            source=node_name(state, volume_set.node_id, volume_set.names[0]),
            target=host.name,
            tasks=_live_tasks(state, volume_set),
        )
        for volume_set, host in targets.items()
        if volume_set.node_id != host.id
    )


def _meeting_place(state: ClusterState, sets: Sequence[VolumeSet]) -> Node | None:
    """Return the node of the set that is hardest to move, if the others can go there."""

    def weight(volume_set: VolumeSet) -> tuple[bool, int]:
        has_host_directory = volume_set.names != volume_set.named_volumes
        return has_host_directory, len(_live_tasks(state, volume_set))

    for staying in sorted(sets, key=weight, reverse=True):
        node = state.nodes.get(staying.node_id)
        away = (other for other in sets if other.node_id != staying.node_id)
        if node and not any(move_obstacles(state, other, node, state.now_ms) for other in away):
            return node
    return None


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
    return "make room for the service on one of them" if mounts_across_hosts(state, spec) else ""
