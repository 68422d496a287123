"""Pin slots to the node that holds their volumes or runs the task whose network they share.

ClusterState.volumes records where each volume is, and the state machine rejects any other
placement. Only a move or restore changes these records (see cube/volumes/DESIGN.md). A group that
runs on every node has a task and a volume on each node, so it needs no pinning.
"""

from collections.abc import Mapping, Sequence

import msgspec

from cube.data.protection.unchanged_files import is_loose
from cube.data.volumes.claims import records_named, unassigned_copies
from cube.data.volumes.contents import needs_existing
from cube.data.volumes.ownership import shared_records
from cube.data.volumes.task_volumes import anonymous_volumes, is_resumable, may_keep_data
from cube.model.cluster import ClusterState, Job, Node
from cube.model.derived import once_per_object
from cube.model.ids import NodeId
from cube.model.job import GroupSpec, JobSpec
from cube.model.lifecycle import NodeStatus, TaskState
from cube.model.next_images import STOPS_AFTER_PULL, node_with_image
from cube.model.reasons import StopReason
from cube.model.storage.volumes import Volume, records_of, shared_by, shared_with, volumes_of
from cube.model.task import Task
from cube.scheduler import filters
from cube.scheduler.work import PlacementRequest, WaitCause, Waiting, WorkDraft

IMPORT_POLL_MS = 2_000  # the end of an import does not wake a job that has never had the volume


def local_volumes(
    state: ClusterState, job: Job, name: str, group: GroupSpec, slot: int
) -> tuple[Volume, ...]:
    """Return the existing volumes that tie a slot's next task to a node, in mount order.

    This includes the volumes of groups that share the task's network.
    """
    if not (state.volumes or state.storage.data) or job.spec.is_everywhere(group):
        return ()
    if not group.shares_volumes and job.spec.groups.get(name, group).shares_volumes:
        # Until a rollout is promoted, new slots get the previous version.
        group = msgspec.structs.replace(group, shares_volumes=True)
    if own := _own_volumes(state, job, name, group, slot):
        return own
    # A new shared volume is created on the same node as the volumes mounted alongside it.
    linked = shared_with(job.spec, group)
    for other_name in linked:
        if (volume := _record(state, job, "", 0, other_name)) is not None:
            return (volume,)
    for other_name, other in job.spec.groups.items() if linked else ():
        is_linked = not job.spec.is_everywhere(other) and set(linked) & set(shared_by(other))
        if is_linked and (theirs := _own_volumes(state, job, other_name, other, 0)):
            return theirs[:1]
    return ()


def _record(state: ClusterState, job: Job, group: str, slot: int, name: str) -> Volume | None:
    """Return a volume's record, unless it is missing or no longer ties its slots to its node."""
    volume = state.volume(job.volumes_id, group, slot, name)
    return None if volume is None or is_loose(state, volume) else volume


@once_per_object
def _followers(spec: JobSpec) -> dict[str, list[tuple[str, GroupSpec]]]:
    """Map a group's name to the groups that use its network."""
    found: dict[str, list[tuple[str, GroupSpec]]] = {}
    for name, group in spec.groups.items():
        if group.partner:
            found.setdefault(group.partner, []).append((name, group))
    return found


def _own_volumes(
    state: ClusterState, job: Job, name: str, group: GroupSpec, slot: int
) -> tuple[Volume, ...]:
    volumes: dict[tuple[str, NodeId], Volume] = {}
    # Groups that share this group's network run on the same node, so their volumes count too.
    for group_name, group_spec in ((name, group), *_followers(job.spec).get(name, ())):
        for record in records_of(group_name, slot, group_spec):
            volume = state.volume(job.volumes_id, *record) or _existing(state, job, *record)
            if volume is not None and not is_loose(state, volume):
                volumes.setdefault((volume.name, volume.node_id), volume)
        for volume in anonymous_volumes(state, job, group_name, group_spec, slot):
            volumes.setdefault((volume.name, volume.node_id), volume)
    return tuple(volumes.values())


def _existing(state: ClusterState, job: Job, group: str, slot: int, name: str) -> Volume | None:
    """Return a record that ties a slot to data that it has not used yet, or None.

    Slot 0 gets a volume that was restored, imported or adopted. In a compose job all slots do,
    because Docker Compose's replicas share their volumes. All slots get an external volume.
    """
    is_shared = group in job.spec.groups and name in shared_by(job.spec.groups[group])
    if is_shared and state.volume(job.volumes_id, "", 0, name):
        return None
    if theirs := shared_records(state, job, name):
        record = theirs[0 if is_shared else slot % len(theirs)]
        return msgspec.structs.replace(
            record, job_id=job.volumes_id, job=job.name, group=group, slot=slot, target=""
        )
    is_external = needs_existing(job, name)
    if slot and job.versions[-1].format != "compose":
        return None
    known = [data for data in state.storage.data.values() if data.name == name]
    if is_external:
        known = [data for data in known if data.must_exist or data.contents]
    elif known:
        known = [data for data in unassigned_copies(state) if data.name == name]
    nodes = [data.node_id for data in known if data.node_id in state.nodes]
    if not nodes:
        return None
    at = nodes[0 if is_shared else slot % len(nodes)]
    return Volume(
        name=name, node_id=at, job_id=job.volumes_id, job=job.name, group=group, slot=slot
    )


def pin_to_volumes(draft: WorkDraft) -> None:
    """Restrict each slot that has volumes to the node that holds those volumes.

    A slot waits if no node is suitable. It also waits if it shares a new volume with another slot
    that is being placed in this plan, because that placement determines the volume's node.
    """
    if arriving := draft.state.storage.arriving():
        names = {name for _, name in arriving if not records_named(draft.state, name)}
        draft.requests = [one for one in draft.requests if not _awaits_import(draft, one, names)]
    has_homes = draft.job.volumes_id in draft.state.volumes or bool(draft.state.storage.data)
    if has_homes or any(volumes_of(request.spec) for request in draft.requests):
        claimed_volumes: set[str] = set()
        draft.requests = [
            part for request in draft.requests for part in _pinned(draft, request, claimed_volumes)
        ]


def _awaits_import(draft: WorkDraft, request: PlacementRequest, names: set[str]) -> bool:
    """Make the slots wait if they mount one of these new volumes, whose data is still arriving."""
    if not (awaited := sorted(names.intersection(volumes_of(request.spec)))):
        return False
    draft.waiting.append(Waiting(request.group, request.slots, WaitCause.IMPORT, 0, awaited[0]))
    draft.wake(draft.now_ms + IMPORT_POLL_MS)
    return True


def _pinned(
    draft: WorkDraft, request: PlacementRequest, claimed_volumes: set[str]
) -> list[PlacementRequest]:
    """Split a request into pinned and unpinned parts, and record the slots that must wait.

    `claimed_volumes` collects the new shared volumes whose node is decided by a slot in this plan.
    """
    if draft.job.spec.is_everywhere(request.spec):
        return [request]
    linked = shared_with(draft.job.spec, request.spec)
    is_placed = any(_record(draft.state, draft.job, "", 0, name) is not None for name in linked)
    own = [s for s in shared_by(request.spec) if _record(draft.state, draft.job, "", 0, s) is None]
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
        if not claimed_volumes.isdisjoint(shared):
            names = ", ".join(name for name in shared if name in claimed_volumes)
            draft.waiting.append(Waiting(request.group, (slot,), WaitCause.SHARED, 0, names))
            continue
        claimed_volumes.update(shared)
        if not nodes:
            free.append(slot)
            continue
        node_id = next(iter(nodes))
        until_ms = request.avoid.get(node_id, 0)
        if len(nodes) > 1:
            detail = "its volumes are on different nodes: " + format_locations(draft.state, homes)
            draft.waiting.append(Waiting(request.group, (slot,), WaitCause.VOLUME, 0, detail))
        # wait for the backoff to end, since the slot cannot use any other node
        elif until_ms > draft.now_ms:
            draft.waiting.append(Waiting(request.group, (slot,), WaitCause.BACKOFF, until_ms))
            draft.wake(until_ms)
        else:
            pinned.append((slot, node_id))
    if lost:
        draft.waiting.append(Waiting(request.group, tuple(lost), WaitCause.VOLUME_LOST))
    found = []
    if pinned:
        found.append(pin_request(request, pinned))
    if free:
        found.append(msgspec.structs.replace(request, slots=tuple(free)))
    return found


def pin_to_containers(draft: WorkDraft, by_group: Mapping[str, Sequence[Task]]) -> None:
    """Place tasks where their old containers or new images are, if those nodes can take them."""
    requests = []
    for request in draft.requests:
        homes = _container_homes(draft, request, by_group)
        if homes:
            requests.append(pin_request(request, list(homes.items())))
            others = tuple(slot for slot in request.slots if slot not in homes)
            request = msgspec.structs.replace(request, slots=others)
        if request.slots:
            requests.append(request)
    draft.requests = requests


def _container_homes(
    draft: WorkDraft, request: PlacementRequest, by_group: Mapping[str, Sequence[Task]]
) -> dict[int, NodeId]:
    if request.only_on or request.replaces or request.spec.partner:
        return {}
    # A renamed group's first tasks follow those of the removed group.
    removed = [name for name in by_group if name not in draft.job.spec.groups]
    if not (request.reason or removed):
        return {}
    version = request.version or draft.job.version
    tasks = [task for name in removed for task in by_group[name] if not task.live]
    tasks = [task for task in tasks if node_with_image(task, request.group, version)]
    tasks += by_group.get(request.group, ())
    last = {task.slot: task for task in sorted(tasks, key=lambda task: task.fence)}
    context = filters.context_of(
        draft.state, msgspec.structs.replace(request, avoid={}, is_in_place=True), draft.now_ms
    )
    return {
        slot: node.id
        for slot in request.slots
        if (task := last.get(slot)) is not None
        and (node_id := _container_home(draft, request, task, version)) is not None
        and (node := draft.state.nodes.get(node_id)) is not None
        and not any(filters.reasons(context, node))
    }


def _container_home(
    draft: WorkDraft, request: PlacementRequest, task: Task, version: int
) -> NodeId | None:
    """Return the node that has the container or the image for the task's replacement, if any."""
    if task.stop_reason in STOPS_AFTER_PULL and (
        node_id := node_with_image(task, request.group, version)
    ):
        return node_id
    if (
        request.reason
        and is_resumable(draft.job, task, version)
        and may_keep_data(draft.state, task)
    ):
        return task.node_id
    old = draft.job.group_of(task)
    has_image = old is not None and old.image != "" and old.image == request.spec.image
    is_updated = task.stop_reason is StopReason.UPDATE and task.node_id not in request.failing_nodes
    return task.node_id if has_image and is_updated else None


def pin_request(request: PlacementRequest, at: Sequence[tuple[int, NodeId]]) -> PlacementRequest:
    """Return a copy of the request in which each of the given slots is pinned to its node."""
    return msgspec.structs.replace(
        request,
        slots=tuple(slot for slot, _ in at),
        only_on=tuple(node_id for _, node_id in at),
        avoid={},
        failed_on=(),
        failing_nodes=(),
        is_in_place=True,
    )


def format_locations(state: ClusterState, volumes: Sequence[Volume]) -> str:
    """Format a list of volumes and their nodes, such as `shop-data on n2, shop-logs on n3`."""
    return ", ".join(f"{volume.name} on {state.name_of_node(volume.node_id)}" for volume in volumes)


def describe_location(state: ClusterState, volumes: Sequence[Volume]) -> str:
    """Describe where volumes are, such as `its volume shop-data is on n2, which is down`.

    `volumes` must not be empty, and all of the volumes must be on the same node.
    """
    node = state.nodes.get(volumes[0].node_id)
    names = ", ".join(volume.name for volume in volumes)
    subject = f"its volume {names} is" if len(volumes) == 1 else f"its volumes {names} are"
    problem = "" if node is None else unavailable_reason(node)
    return f"{subject} on {state.name_of_node(volumes[0].node_id)}" + (
        f", which {problem}" if problem else ""
    )


def unavailable_reason(node: Node) -> str:
    """Return the reason why the node is not accepting tasks, or "" if it is accepting them."""
    if node.status is NodeStatus.LEFT:
        return "has left"
    if node.status is not NodeStatus.READY:
        return f"is {node.status.value}"
    if node.engine_down_at_ms:
        return "cannot reach Docker Engine"
    if node.drain_deadline_ms is not None:
        return "is being drained"
    return "" if node.eligible else "is cordoned"


def pin_to_partners(
    draft: WorkDraft, groups: Mapping[str, GroupSpec], by_group: Mapping[str, Sequence[Task]]
) -> None:
    """Keep each task on the same node as its partner, the task whose network it shares.

    Stop tasks whose partner has moved or is no longer needed, and pin empty slots to their
    partner's node.
    """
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
            for part in (
                _pin_to_partner(draft, request, partners) if request.group == name else [request]
            )
        ]


def _running(tasks: Sequence[Task]) -> dict[int, Task]:
    """Return the newest running task of each slot, excluding tasks that are being stopped."""
    running = [task for task in tasks if task.live and task.state is TaskState.RUNNING]
    return {task.slot: task for task in sorted(running, key=lambda task: task.fence)}


def _pin_to_partner(
    draft: WorkDraft, request: PlacementRequest, partners: Mapping[int, Task]
) -> list[PlacementRequest]:
    partner = request.spec.partner
    if not partner:  # the request is for an older version, in which the group has its own network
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
            detail = f"its volume is not on the same node as {name}, whose network it uses"
            draft.waiting.append(Waiting(request.group, (slot,), WaitCause.VOLUME, 0, detail))
        else:
            at.append((slot, other.node_id))
    return [pin_request(request, at)] if at else []
