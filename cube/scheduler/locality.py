"""Slots whose next task can go to one node only: where its volumes are, or the task whose network it uses.

Data does not move: the state says where volumes are (ClusterState.volumes), and apply refuses any other
place. Groups that run everywhere have a task, and a volume, on each node, and need none of this."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from cube.model.cluster import ClusterState, Job, Node
from cube.model.ids import NodeId
from cube.model.job import GroupSpec
from cube.model.lifecycle import NodeStatus, TaskState
from cube.model.reasons import StopReason
from cube.model.storage.volumes import Volume, records_of, shared_by, shared_with
from cube.model.task import Task
from cube.scheduler.work import PlacementRequest, WaitCause, Waiting, WorkDraft


def local_volumes(
    state: ClusterState, job: Job, name: str, group: GroupSpec, slot: int
) -> tuple[Volume, ...]:
    """The volumes that the slot's next task mounts, or those that have its network, where they have a
    place, in the order of the mounts."""
    if job.volumes_id not in state.volumes or job.spec.is_everywhere(group):
        return ()
    found: dict[tuple[str, NodeId], Volume] = {}
    # Those that have its network come with it, and their volumes do not move either.
    followers = [(one, its) for one, its in job.spec.groups.items() if its.partner == name]
    for of_group, its in ((name, group), *followers):
        for record in records_of(of_group, slot, its):
            if (volume := state.volume(job.volumes_id, *record)) is not None:
                found.setdefault((volume.name, volume.node_id), volume)
    if not found:  # the first place of a shared volume is beside those that it is mounted with
        linked = (state.volume(job.volumes_id, "", 0, one) for one in shared_with(job.spec, group))
        return tuple(filter(None, linked))[:1]
    return tuple(found.values())


def pin_to_volumes(draft: WorkDraft) -> None:
    """Wants of slots that have a home are for that node only. Slots that can go nowhere wait, and so do
    those that share a volume with one that is to give it its place now."""
    has_homes = draft.job.volumes_id in draft.state.volumes
    if has_homes or any(shared_by(request.spec) for request in draft.requests):
        begun: set[str] = set()
        draft.requests = [
            part for request in draft.requests for part in _pinned(draft, request, begun)
        ]


def _pinned(draft: WorkDraft, request: PlacementRequest, begun: set[str]) -> list[PlacementRequest]:
    """`begun`: shared volumes that have no place yet, and get one with a slot of this plan."""
    if draft.job.spec.is_everywhere(request.spec):
        return [request]
    id_ = draft.job.volumes_id
    linked = shared_with(draft.job.spec, request.spec)
    is_placed = any(draft.state.volume(id_, "", 0, name) is not None for name in linked)
    own = [s for s in shared_by(request.spec) if draft.state.volume(id_, "", 0, s) is None]
    shared = own if is_placed else linked
    free: list[int] = []
    lost: list[int] = []
    pinned: list[tuple[int, NodeId]] = []
    for slot in request.slots:
        homes = local_volumes(draft.state, draft.job, request.group, request.spec, slot)
        nodes = dict.fromkeys(volume.node_id for volume in homes)
        if any(volume.lost_with for volume in homes):
            lost.append(slot)
            continue
        if not begun.isdisjoint(shared):
            names = ", ".join(name for name in shared if name in begun)
            draft.waiting.append(Waiting(request.group, (slot,), WaitCause.SHARED, 0, names))
            continue
        begun.update(shared)
        if not nodes:
            free.append(slot)
            continue
        node_id = next(iter(nodes))
        until_ms = request.avoid.get(node_id, 0)
        if len(nodes) > 1:
            detail = "its volumes are on different nodes: " + places(draft.state, homes)
            draft.waiting.append(Waiting(request.group, (slot,), WaitCause.VOLUME, 0, detail))
        elif until_ms > draft.now_ms:  # there is no other node for it
            draft.waiting.append(Waiting(request.group, (slot,), WaitCause.BACKOFF, until_ms))
            draft.wake(until_ms)
        else:
            pinned.append((slot, node_id))
    if lost:
        draft.waiting.append(Waiting(request.group, tuple(lost), WaitCause.VOLUME_LOST))
    found = []
    if pinned:
        found.append(_only_at(request, pinned))
    if free:
        found.append(msgspec.structs.replace(request, slots=tuple(free)))
    return found


def _only_at(request: PlacementRequest, at: Sequence[tuple[int, NodeId]]) -> PlacementRequest:
    """For these slots, each of which has one node that it can go to."""
    return msgspec.structs.replace(
        request,
        slots=tuple(slot for slot, _ in at),
        only_on=tuple(node_id for _, node_id in at),
        avoid={},
        failed_on=(),
        failing_nodes=(),
    )


def places(state: ClusterState, volumes: Sequence[Volume]) -> str:
    """`shop-data on n2, shop-logs on n3`"""
    return ", ".join(f"{one.name} on {state.name_of_node(one.node_id)}" for one in volumes)


def sentence(state: ClusterState, volumes: Sequence[Volume]) -> str:
    """`its volume shop-data is on n2, which is down`. `volumes`: on one node, at least one."""
    node = state.nodes.get(volumes[0].node_id)
    names = ", ".join(volume.name for volume in volumes)
    subject = f"its volume {names} is" if len(volumes) == 1 else f"its volumes {names} are"
    trouble = "" if node is None else _trouble(node)
    return f"{subject} on {state.name_of_node(volumes[0].node_id)}" + (
        f", which {trouble}" if trouble else ""
    )


def _trouble(node: Node) -> str:
    """What keeps the node from taking anything; empty when it does."""
    if node.status is NodeStatus.LEFT:
        return "has left"
    if node.status is not NodeStatus.READY:
        return f"is {node.status.value}"
    if node.drain_deadline_ms is not None:
        return "is being drained"
    return "" if node.eligible else "is cordoned"


def pin_to_partners(
    draft: WorkDraft, groups: Mapping[str, GroupSpec], by_group: Mapping[str, Sequence[Task]]
) -> None:
    """Tasks stop whose partner is on another node now, or is wanted no more; and empty slots are for the
    node of theirs."""
    if draft.job.stopped:
        return
    stopping = {task_id for task_id, _ in draft.stops}
    for name, group in groups.items():
        if not group.partner or draft.job.spec.is_everywhere(group):
            continue
        partners = _running(by_group.get(group.partner, ()))
        count = groups[group.partner].count if group.partner in groups else 0
        for task in by_group.get(name, ()):
            other = partners.get(task.slot)
            has_left = task.slot >= count or (other is not None and other.node_id != task.node_id)
            if task.live and has_left and task.id not in stopping:
                draft.stops.append((task.id, StopReason.PARTNER_MOVED))
        draft.requests = [
            part
            for request in draft.requests
            for part in (_beside(draft, request, partners) if request.group == name else [request])
        ]


def _running(tasks: Sequence[Task]) -> dict[int, Task]:
    """By slot, the newest that runs and is to go on."""
    running = [task for task in tasks if task.live and task.state is TaskState.RUNNING]
    return {task.slot: task for task in sorted(running, key=lambda task: task.fence)}


def _beside(
    draft: WorkDraft, request: PlacementRequest, partners: Mapping[int, Task]
) -> list[PlacementRequest]:
    partner = request.spec.partner
    if not partner:  # an older version had a network of its own
        return [request]
    at = []
    homes = dict(zip(request.slots, request.only_on, strict=True)) if request.only_on else {}
    for slot in request.slots:
        other = partners.get(slot)
        name = f"{draft.job.name}.{partner}.{slot}"
        if other is None:
            detail = f"{name}, whose network it uses, is not running yet"
            draft.waiting.append(Waiting(request.group, (slot,), WaitCause.PARTNER, 0, detail))
        elif homes.get(slot, other.node_id) != other.node_id:
            detail = f"its volume is on another node than {name}, whose network it uses"
            draft.waiting.append(Waiting(request.group, (slot,), WaitCause.VOLUME, 0, detail))
        else:
            at.append((slot, other.node_id))
    return [_only_at(request, at)] if at else []
