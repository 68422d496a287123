"""Decide whether a volume set can move now, and to which node.

The state machine checks only the conditions that keep the data safe (see
statemachine.handlers.volume_operations). This module checks that the volume set's tasks could be
placed on the target node afterwards.
"""

from collections import Counter
from collections.abc import Container, Iterator, Sequence

import immutables
import msgspec

from cube.data.protection.failovers import usable_copy
from cube.data.protection.set_plans import is_disposable_set
from cube.data.volumes.claims import records_named
from cube.data.volumes.sets import VolumeSet, jobs_of_set, set_of, slots_in_use, tasks_of_set
from cube.model.attributes import affinities_of, satisfies
from cube.model.cluster import ClusterState, Job, Node, without_ports
from cube.model.diagnostics.explain import Obstacle, Reason
from cube.model.ids import JobId, NodeId
from cube.model.job import GroupSpec, JobType
from cube.model.previews import room_for
from cube.model.resources import NOTHING, Resources
from cube.model.storage.requests import OperationKind
from cube.model.task import Task
from cube.scheduler import filters, peers, score


def running_batch_task(state: ClusterState, volume_set: VolumeSet) -> Task | None:
    """Return an unfinished batch task that moving the volume set would interrupt, or None.

    Tasks of cron runs and one-shot groups count as batch tasks.
    """
    for task in tasks_of_set(state, volume_set):
        job = state.jobs[task.job_id]
        group = job.group_of(task)
        if task.live and group is not None and _ends_by_itself(job, group):
            return task
    return None


def move_obstacles(
    state: ClusterState, volume_set: VolumeSet, node: Node, now_ms: int
) -> list[Reason]:
    """Return the reasons why the node cannot run the volume set's tasks, or [] if it can.

    The tasks must all fit, in addition to those of other volume sets that are moving to the node. A
    task that need not run now, as in a stopped job, only has to fit within the node's total
    capacity.
    """
    state = room_for(state, *jobs_of_set(state, volume_set))
    # The set's own tasks hold ports here if the source and target nodes have the same address.
    own = (task for task in tasks_of_set(state, volume_set) if task.address == node.facts.advertise)
    state = without_ports(state, own)
    found = list(_accepting(state, node, now_ms))
    is_home = bool(volume_set.names) and node.id == volume_set.node_id
    needed = NOTHING
    counts: Counter[tuple[JobId, str]] = Counter()
    for job, name, group in slots_in_use(state, volume_set):
        platforms = state.platforms_of(job, group)
        context = filters.Context(state, group, now_ms, platforms=platforms, is_in_place=is_home)
        if not _needs_task(job, group):
            empty = msgspec.structs.replace(state, reserved=immutables.Map())
            context = msgspec.structs.replace(context, state=empty)
            found += filters.reasons(context, node, (), _RESOURCE_FILTERS)
            continue
        on_node = {node.id: _count_on(state, node.id, job.id, name) + counts[job.id, name]}
        context = msgspec.structs.replace(context, on_node=on_node)
        found += filters.reasons(context, node, (), _OTHER_FILTERS)
        counts[job.id, name] += 1
        needed += group.resources
    reserved = state.reserved.set(node.id, _reserved(state, volume_set, node.id))
    whole_set = filters.Context(
        msgspec.structs.replace(state, reserved=reserved), _group_needing(needed), now_ms
    )
    found += filter(None, (check(whole_set, node) for check in _RESOURCE_FILTERS))
    found += _taken_names(state, volume_set, node)
    return list(dict.fromkeys(found))


def best_target(
    state: ClusterState,
    volume_set: VolumeSet,
    now_ms: int,
    avoid: Sequence[NodeId] = (),
    excluded: Container[NodeId] = (),
) -> Node | None:
    """Return the best node to move the volume set to, or None if no node can run its tasks.

    Prefer the nodes that occur least often in `avoid`, then those with the fewest peers, and then
    the node that has the standby's copy. Then, like the scheduler, prefer nodes that match the
    groups' affinities and run few of their tasks, and finally the least utilised node.
    """
    slots = list(slots_in_use(state, volume_set))
    copy = usable_copy(state, volume_set)
    standby = state.storage.standby_of_any(volume_set.node_id, volume_set.names)
    has_data = standby.target if standby and standby.stream else copy and copy.node_id
    crowds = [one for job, name, _ in slots for one in peers.crowding(state, job, name)]

    def cost(node: Node) -> tuple[int, list[int], bool, int, float, str]:
        points = 0
        for job, name, group in slots:
            points += score.SAME_GROUP_POINTS * _count_on(state, node.id, job.id, name)
            points -= sum(one.weight for one in affinities_of(group) if satisfies(node, one))
        used = utilisation(node, _reserved(state, volume_set, node.id))
        lacks_copy = node.id != has_data
        crowd = [one[node.id] for one in crowds]
        return avoid.count(node.id), crowd, lacks_copy, points, used, node.name

    others = [
        node
        for node in state.nodes.values()
        if node.accepts_tasks and node.id != volume_set.node_id and node.id not in excluded
    ]
    others.sort(key=cost)
    return next((n for n in others if not move_obstacles(state, volume_set, n, now_ms)), None)


def utilisation(node: Node, reserved: Resources) -> float:
    """Return the share of the node's scarcest resource that its tasks are expected to use."""
    used = reserved.expected
    capacity = node.facts.capacity
    return max(
        score.share(used.cpu_milli, capacity.cpu_milli),
        score.share(used.memory_bytes, capacity.memory_bytes),
    )


_RESOURCE_FILTERS = (filters.cpu, filters.memory, filters.disk)
_OTHER_FILTERS = tuple(one for one in filters.CAPACITY_FILTERS if one not in _RESOURCE_FILTERS)


def _group_needing(resources: Resources) -> GroupSpec:
    return GroupSpec(resources=resources)


def _accepting(state: ClusterState, node: Node, now_ms: int) -> Iterator[Reason]:
    context = filters.Context(state, _group_needing(NOTHING), now_ms)
    return filter(None, (check(context, node) for check in filters.ACCEPTING))


def _ends_by_itself(job: Job, group: GroupSpec) -> bool:
    return job.spec.type in (JobType.BATCH, JobType.CRON) or group.one_shot or bool(group.cron)


def _needs_task(job: Job, group: GroupSpec) -> bool:
    return not job.stopped and not _ends_by_itself(job, group)


def needed_by(state: ClusterState, volume_set: VolumeSet) -> Resources:
    """Return the resources of the tasks that must keep running wherever the volume set is."""
    slots = slots_in_use(state, volume_set)
    return sum((group.resources for job, _, group in slots if _needs_task(job, group)), NOTHING)


def _count_on(state: ClusterState, node_id: NodeId, job_id: JobId, group: str) -> int:
    tasks = (state.tasks[task_id] for task_id in state.tasks_by_node.get(node_id, ()))
    return sum(task.live and (task.job_id, task.group) == (job_id, group) for task in tasks)


def _reserved(state: ClusterState, volume_set: VolumeSet, node_id: NodeId) -> Resources:
    """Return the node's reserved resources, plus those of other volume sets that are moving to it."""
    reserved = state.reserved.get(node_id, NOTHING)
    for operation in state.storage.active():
        request = operation.request
        is_arriving = request.kind in (OperationKind.MOVE, OperationKind.FAILOVER)
        if is_arriving and request.target == node_id:
            other = set_of(state, *request.key)
            if other is not None and other != volume_set and not is_disposable_set(state, other):
                reserved += needed_by(state, other)
    return reserved


def _taken_names(state: ClusterState, volume_set: VolumeSet, node: Node) -> Iterator[Reason]:
    """Yield a reason for each volume in the volume set whose name is already taken on the node."""
    if node.id == volume_set.node_id:
        return
    for name in volume_set.named_volumes:
        is_filled = state.storage.data_of(node.id, name).must_exist
        if is_filled or any(record.node_id == node.id for record in records_named(state, name)):
            yield Reason(Obstacle.IN_USE, f"node already has another volume named {name}")
