"""Keep peers (see cube.data.specs.peers) on different nodes, and replace them in turn.

An image's VOLUME is known only once a task has written to it, and it then ties the task to its
node. Groups with the same image are therefore spread even without data, but only where no affinity
or policy says otherwise.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence

import msgspec

from cube.data.specs.peers import GroupFamily, families_of
from cube.data.specs.quorums import members_of, quorums
from cube.data.volumes.sets import set_or_alone
from cube.model.cluster import ClusterState, Job
from cube.model.derived import once_per_change
from cube.model.ids import NodeId
from cube.model.job import JobSpec, PlacementPolicy
from cube.model.lifecycle import TaskState
from cube.model.reasons import StopReason
from cube.model.storage.operations import OperationStep, VolumeOperation
from cube.model.storage.requests import OperationKind
from cube.model.storage.volumes import Volume
from cube.model.task import Task
from cube.scheduler import filters
from cube.scheduler.completions import up_to_date
from cube.scheduler.locality import local_volumes
from cube.scheduler.rollout import settled_at_ms
from cube.scheduler.work import Member, Peers, WaitCause, Waiting, WorkDraft

_DENSE = (PlacementPolicy.BINPACK, PlacementPolicy.GREEDY)
_Crowds = tuple[Counter[NodeId], Counter[NodeId]]


def peers_of(state: ClusterState, job: Job, name: str) -> list[str]:
    """Return the group's peers and the group itself, or [] if it has neither peers nor replicas."""
    family = families_of(job.spec).get(name)
    if family is None:
        return []
    records = state.volumes.get(job.volumes_id, {}).values()
    keeping = family.with_own_data | {
        one.group
        for one in records
        if one.is_anonymous or ((one.group, one.name) in family.seeded and _is_changed(state, one))
    }
    names = [one for one in family.names if one in keeping]
    return names if name in names and len(members_of(job.spec, names)) > 1 else []


def _is_changed(state: ClusterState, record: Volume) -> bool:
    data = state.storage.data_of(record.node_id, record.name)
    return bool(data.contents) and not data.is_unchanged


def peer_sets(state: ClusterState, job: Job) -> list[list[str]]:
    """Return each of the job's sets of peers."""
    found: list[list[str]] = []
    for name in families_of(job.spec):
        if not any(name in names for names in found) and (names := peers_of(state, job, name)):
            found.append(names)
    return found


def _quorum_of(spec: JobSpec, names: Iterable[str], name: str) -> list[str]:
    return next(one for one in quorums(spec, names) if name in one)


def homes_of(state: ClusterState, job: Job, names: Collection[str]) -> dict[Member, NodeId]:
    """Return the node on which each member runs, or has its data while it does not."""
    groups = job.spec.groups
    homes = {
        (task.group, task.slot): task.node_id
        for task in state.tasks_of_job(job.id)
        if task.live and task.group in names and task.slot < groups[task.group].count
    }
    for name, slot in members_of(job.spec, names):
        for volume in local_volumes(state, job, name, groups[name], slot)[:1]:
            homes[name, slot] = volume.node_id
    return homes


def moved_by(state: ClusterState, job: Job, operations: Iterable[VolumeOperation]) -> set[Member]:
    """Return the job's members whose volumes these operations move."""
    moves = (one.request for one in operations if one.request.kind is OperationKind.MOVE)
    slots = (slot for one in moves for slot in set_or_alone(state, *one.key).slots)
    return {(name, slot) for job_id, name, slot in slots if job_id == job.id}


# Placement


def spread(draft: WorkDraft) -> None:
    """Tell each of the draft's requests where the other groups with its image are."""
    state = draft.state
    job = draft.job
    families = families_of(job.spec)
    known: dict[GroupFamily, dict[Member, NodeId]] = {}
    for at, request in enumerate(draft.requests):
        name = request.group
        family = families.get(request.group)
        if family is None or request.spec.placement.policy in _DENSE:
            continue
        if family not in known:
            known[family] = _destined(state, job, family.names)
        is_declared = name in family.with_own_data
        alike = [one for one in family.names if (one in family.with_own_data) == is_declared]
        peers = Peers(
            homes=known[family],
            circles=(_quorum_of(job.spec, alike, name), alike, family.names),
            is_certain=bool(peers_of(state, job, name)),
        )
        draft.requests[at] = msgspec.structs.replace(request, peers=peers)


def _destined(state: ClusterState, job: Job, names: Sequence[str]) -> dict[Member, NodeId]:
    """Return the members' homes, and the node of each new one that its constraints leave no choice."""
    homes = homes_of(state, job, names)
    for name in names:
        group = job.spec.groups[name]
        if group.placement.constraints and (name, 0) not in homes:
            nodes = state.nodes.values()
            platforms = state.platforms_of(job, group)
            fit = [one.id for one in nodes if filters.is_suitable_for(group, one, platforms)]
            if len(fit) == 1:
                homes[name, 0] = fit[0]
    return homes


def crowding(state: ClusterState, job: Job, name: str) -> _Crowds:
    """Count by node the members of the group's quorum, and all of its peers."""
    known = _crowds(state, job)
    if name not in known:
        names = peers_of(state, job, name)
        homes = homes_of(state, job, names) if names else {}
        for quorum in quorums(job.spec, names):
            members = Counter(at for (one, _), at in homes.items() if one in quorum)
            known |= dict.fromkeys(quorum, (members, Counter(homes.values())))
    return known.get(name) or (Counter(), Counter())


@once_per_change
def _crowds(_state: ClusterState, _job: Job) -> dict[str, _Crowds]:
    """Return a cache of crowding(), which is emptied when an argument changes."""
    return {}


# Rollouts


def has_casualty(state: ClusterState, job: Job, name: str, tasks: Iterable[Task]) -> bool:
    """Return True if the group has peers, and an outdated task that does not serve.

    Its peers wait for that task's replacement, which must therefore not wait for them.
    """
    is_down = any(task.live and not task.serving and not up_to_date(job, task) for task in tasks)
    return is_down and bool(peers_of(state, job, name))


def take_turns(draft: WorkDraft, by_group: Mapping[str, Sequence[Task]]) -> None:
    """Withdraw the stops that would update a serving task while a peer is being replaced or moved.

    A task that does not serve never waits, and neither does a first start. Among a group's own
    replicas, `update.parallelism` decides.
    """
    state = draft.state
    job = draft.job
    updated = [state.tasks[id_] for id_, reason in draft.stops if reason is StopReason.UPDATE]
    for names in peer_sets(state, job) if updated else ():
        tasks = [task for name in names for task in by_group.get(name, ())]
        live = Counter((task.group, task.slot) for task in tasks if task.live)
        own = [task for task in updated if task.group in names]
        due = [task for task in own if task.serving and live[task.group, task.slot] == 1]
        leaving = {(task.group, task.slot) for task in own if not task.serving}
        holding = (one for one in state.storage.active() if one.step is OperationStep.HOLDING)
        leaving |= moved_by(state, job, holding)
        for task in due:
            if awaited := _awaited(draft, names, tasks, leaving, task.group):
                draft.stops.remove((task.id, StopReason.UPDATE))
                detail = "peers are replaced one at a time, and {}.{} is not ready".format(*awaited)
                draft.waiting.append(Waiting(task.group, (task.slot,), WaitCause.TURN, 0, detail))
            else:
                leaving.add((task.group, task.slot))


def _awaited(
    draft: WorkDraft, names: list[str], tasks: Sequence[Task], leaving: set[Member], name: str
) -> Member | None:
    """Return a member of another group that must be ready before a task of this group may stop."""
    job = draft.job
    deployment = draft.job.deployment
    newest = {(task.group, task.slot): task for task in sorted(tasks, key=lambda one: one.live)}
    serving = {key for key, task in newest.items() if task.live and task.serving} - leaving
    # A new member may be unable to join until the others have been told about it.
    base = (deployment and job.spec_of(deployment.from_version)) or job.spec
    members = [
        (one, slot)
        for one, slot in members_of(job.spec, names)
        if (one, slot) in serving or (one in base.groups and slot < base.groups[one].count)
    ]
    quorum = {member for member in members if member[0] in _quorum_of(job.spec, names, name)}
    up, size = len(quorum & serving), len(quorum)
    since_ms = 0 if deployment is None else deployment.created_at_ms
    for member in members:
        task = newest.get(member)
        group = job.spec.groups[member[0]]
        if member[0] == name:
            continue
        if member in leaving:
            return member
        if task is None:
            continue
        if member in serving:
            ready_ms = settled_at_ms(group, task) or 0
        elif not _is_being_replaced(job, task, since_ms):
            # It may be down for long, so it counts only if this stop would cost the majority.
            if member in quorum and 2 * (up - 1) <= size < 2 * up:
                return member
            continue
        elif 2 * up < size and task.state is TaskState.RUNNING:
            # The majority is gone already, and may not return without the remaining updates.
            ready_ms = task.started_at_ms + group.update.min_healthy_ms
        else:
            return member
        if ready_ms > draft.now_ms:
            draft.wake(ready_ms)
            return member
    return None


def _is_being_replaced(job: Job, task: Task, since_ms: int) -> bool:
    """Return True if a slot's newest task is on its way out or in because of an update or a move."""
    if task.state is TaskState.LOST:
        return False
    is_new = up_to_date(job, task) and task.created_at_ms >= since_ms
    return is_new or task.stop_reason in (StopReason.UPDATE, StopReason.VOLUME_MOVED)
