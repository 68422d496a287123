"""Stop the tasks of groups that were removed from a job, once the new version is healthy.

As in a stop-first update, a task is stopped earlier if it blocks a group of the new version. This
happens if that group needs the same fixed host port, volume, host directory or singleton role, or
if no node has free capacity for it.
"""

from collections.abc import Container, Sequence

from cube.data.volumes.task_volumes import anonymous_volumes, anonymous_volumes_of, mounted_by
from cube.model.cluster import ClusterState, Job, Node, port_key
from cube.model.deployment import DeploymentStatus
from cube.model.diagnostics.explain import Obstacle
from cube.model.ids import TaskId
from cube.model.job import GroupSpec, UpdateOrder
from cube.model.lifecycle import NodeStatus
from cube.model.reasons import StopReason
from cube.model.storage.volumes import shared_by, volumes_of, written_by
from cube.model.task import Task
from cube.scheduler import filters, rollout
from cube.scheduler.ports import binds_published_port
from cube.scheduler.slots import reap_unwanted_slot, slots_of
from cube.scheduler.work import PlacementRequest, WaitCause, Waiting, WorkDraft

# Obstacles that are caused only by the tasks already on a node.
_CAPACITY_OBSTACLES = frozenset({Obstacle.CPU, Obstacle.MEMORY, Obstacle.DISK, Obstacle.PORT})


def stop_unneeded(draft: WorkDraft, tasks: Sequence[Task]) -> None:
    """Stop the tasks of a removed group that are no longer needed.

    The draft must already contain the progress of the job's remaining groups.
    """
    slots = slots_of(tasks)
    for slot in slots.values():
        reap_unwanted_slot(draft, slot)
    live = [task for slot in slots.values() for task in slot.live]
    if not live:
        return
    if _is_replacement_done(draft):
        draft.stops.extend((task.id, StopReason.GROUP_REMOVED) for task in live)
        return
    kept = []
    for task in live:
        node = draft.state.nodes.get(task.node_id)
        if rollout.drain_due(draft.job, node, draft.now_ms):
            draft.stops.append((task.id, StopReason.DRAIN_DEADLINE))
        elif _is_dispensable(draft.job, task):
            draft.stops.append((task.id, StopReason.GROUP_REMOVED))
        else:
            draft.wake(rollout.drain_deadline_ms(draft.job, node))
            kept.append(task)
    holds = draft.job.deployment is not None and draft.job.deployment.holds
    if kept and not holds:
        may_stay = _may_stay(draft, kept)
        kept.sort(key=lambda task: (not task.serving, task.slot, task.id))
        draft.stops.extend((task.id, StopReason.GROUP_REMOVED) for task in kept[may_stay:])


def _is_replacement_done(draft: WorkDraft) -> bool:
    """Return True if the tasks of removed groups are no longer needed.

    This is the case if the new version is healthy, or if the job is stopped, is deleted or has no
    deployment.
    """
    job = draft.job
    deployment = draft.job.deployment
    if deployment is None or job.stopped or job.deleted:
        return True
    if deployment.status is DeploymentStatus.SUCCESSFUL:
        return True
    is_settled = all(progress.unsettled == 0 for progress in draft.progress.values())
    return is_settled and not deployment.holds and not any(map(job.is_gated, job.spec.groups))


def _is_dispensable(job: Job, task: Task) -> bool:
    """Return True if the task is not serving and does not belong to the rollback target version."""
    if task.serving or job.deployment is None:
        return False
    base = job.deployment.from_version
    return not (base and job.same_container(task.group, task.version, base))


def _may_stay(draft: WorkDraft, tasks: Sequence[Task]) -> int:
    """Return how many of a removed group's tasks may keep running.

    Tasks that block the new job version are stopped at the same rate as in a stop-first update.
    """
    may_stay = len(tasks)
    spec = draft.job.spec_of(tasks[0].version)
    old = None if spec is None else spec.groups.get(tasks[0].group)
    if spec is None or old is None:
        return may_stay
    for name, progress in draft.progress.items():
        new = draft.job.spec.groups[name]
        before = spec.groups.get(name)
        if _excludes(old, new, before) or any(_hands_over(draft, one, name, new) for one in tasks):
            draft.successors[tasks[0].group] = name
            return 0
        if _shares_port(tasks, old, new) and not (
            before is not None and _shares_port(tasks, old, before)
        ):
            draft.successors[tasks[0].group] = name
            settled = max(0, new.count - progress.unsettled)
            parallelism = max(1, new.update.parallelism)
            may_stay = min(may_stay, max(0, old.count - settled - parallelism))
    return may_stay


def _excludes(old: GroupSpec, new: GroupSpec, before: GroupSpec | None) -> bool:
    """Return True if the groups cannot run together, because they share data or a singleton role.

    `before` is the spec that the new group had in the old version. Storage that the two groups
    already shared in that version is not a conflict.
    """
    if old.at_most_one and new.at_most_one and before is None:
        return True
    return bool(
        _exclusive_storage(old)
        & _exclusive_storage(new) - (set() if before is None else _exclusive_storage(before))
    )


def _hands_over(draft: WorkDraft, task: Task, name: str, new: GroupSpec) -> bool:
    """Return True if the task or the group mounts the other's anonymous volume by its name."""
    state = draft.state
    wanted = anonymous_volumes(state, draft.job, name, new, task.slot)
    return any(one.name in mounted_by(state, task) for one in wanted) or any(
        one.name in written_by(new) for one in anonymous_volumes_of(state, task)
    )


def _exclusive_storage(group: GroupSpec) -> set[str]:
    """Return the volumes and directories that only one task at a time may write to.

    Host directories are included only for a single-task group that does not use start-first
    updates.
    """
    found = set(written_by(group)) - set(shared_by(group))
    runs_side_by_side = group.count > 1 or group.update.order is UpdateOrder.START_FIRST
    return found & set(volumes_of(group)) if runs_side_by_side else found


def _shares_port(tasks: Sequence[Task], old: GroupSpec, new: GroupSpec) -> bool:
    """Return True if a port conflict may block the new group until the old tasks have stopped."""
    fixed = {(port.host, port.protocol) for port in old.ports.values() if port.host}
    if any((port.host, port.protocol) in fixed for port in new.ports.values()):
        return True
    return any(binds_published_port(task, new) for task in tasks)


def free_capacity(draft: WorkDraft) -> None:
    """Stop old tasks if that is the only way to free capacity for a task of the new version.

    Tasks are stopped at the same rate as in an update. No task is stopped while other tasks are
    about to free capacity.
    """
    job = draft.job
    state = draft.state
    _defer_blocked_requests(draft)
    if not draft.requests or (job.deployment is not None and job.deployment.holds):
        return
    stopping = {task_id for task_id, _ in draft.stops}
    tasks = state.tasks_of_job(job.id)
    old = [
        task
        for task in tasks
        if task.live and task.group not in job.spec.groups and task.id not in stopping
    ]
    if not old or stopping or any(_is_stopping(state, task) for task in tasks):
        return
    # by address, because nodes with the same address share their ports
    places: dict[str, list[Task]] = {}
    for task in old:
        places.setdefault(task.address, []).append(task)
    for request in draft.requests:
        if request.version not in (0, job.version) or _is_busy(draft, request, tasks):
            continue
        context, nodes = _context_and_nodes(draft, request)
        if _has_place(context, nodes):
            continue
        fewest: list[Task] = []
        for node in sorted(nodes, key=lambda node: node.id):
            found = blocking_tasks(context, node, places.get(node.facts.advertise, ()))
            if found and (not fewest or len(found) < len(fewest)):
                fewest = found
                if len(fewest) == 1:
                    break
        if fewest:
            draft.successors.update((task.group, request.group) for task in fewest)
            draft.stops.extend((task.id, StopReason.GROUP_REMOVED) for task in fewest)
            return


def has_place(draft: WorkDraft, request: PlacementRequest) -> bool:
    """Return True if some node can accept one of the requested tasks now."""
    return _has_place(*_context_and_nodes(draft, request))


def _context_and_nodes(
    draft: WorkDraft, request: PlacementRequest
) -> tuple[filters.Context, list[Node]]:
    context = filters.context_of(draft.state, request, draft.now_ms)
    nodes = draft.state.nodes.values()
    return context, [node for node in nodes if node.id in request.only_on or not request.only_on]


def _has_place(context: filters.Context, nodes: Sequence[Node]) -> bool:
    need = context.group.resources
    state = context.state
    return any(need.fits_in(state.free(node)) and filters.fits(context, node) for node in nodes)


def _defer_blocked_requests(draft: WorkDraft) -> None:
    """Defer placement requests that need a resource held exclusively by another group's task.

    A request waits for a volume or singleton role if the other task is stopping or its group was
    removed. For a published port or other writable data, the request waits only if the other task
    is stopping.
    """
    job = draft.job
    to_stop = {task_id for task_id, _ in draft.stops}
    ending = [
        task
        for task in draft.state.tasks_of_job(job.id)
        if not task.ended
        and (task.id in to_stop or not task.live or task.group not in job.spec.groups)
    ]
    requests = []
    for request in draft.requests if ending else ():
        other = next(
            (task for task in ending if _blocks_request(draft, task, request, to_stop)), None
        )
        if other is None:
            requests.append(request)
        else:
            detail = f"{other.name} to stop"
            draft.waiting.append(
                Waiting(request.group, request.slots, WaitCause.DEPENDS_ON, 0, detail)
            )
    if ending:
        draft.requests = requests


def _blocks_request(
    draft: WorkDraft, task: Task, request: PlacementRequest, to_stop: Container[TaskId]
) -> bool:
    job = draft.job
    spec = job.spec_of(task.version)
    if spec is None or task.group == request.group or task.group not in spec.groups:
        return False
    old = spec.groups[task.group]
    before = spec.groups.get(request.group)
    is_ending = task.id in to_stop or not task.live
    had = () if before is None else written_by(before)
    if is_ending and set(written_by(old)).intersection(written_by(request.spec)).difference(had):
        return True
    if _hands_over(draft, task, request.group, request.spec):
        return True
    if task.group in job.spec.groups:
        return False
    has_port = task.id in to_stop and binds_published_port(task, request.spec)
    return has_port or _excludes(old, request.spec, before)


def _is_stopping(state: ClusterState, task: Task) -> bool:
    """Return True if the task is stopping and its resources will soon be free."""
    node = state.nodes.get(task.node_id)
    return not (task.live or task.released) and node is not None and node.status is NodeStatus.READY


def _is_busy(draft: WorkDraft, request: PlacementRequest, tasks: Sequence[Task]) -> bool:
    """Return True if the number of unstable new tasks has reached the update's parallelism."""
    unsettled = 0
    for task in tasks:
        if task.live and task.group == request.group and task.version == draft.job.version:
            at_ms = rollout.settled_at_ms(request.spec, task)
            unsettled += at_ms is None or at_ms > draft.now_ms
    return unsettled >= max(1, request.spec.update.parallelism)


def blocking_tasks(context: filters.Context, node: Node, old: Sequence[Task]) -> list[Task]:
    """Return the tasks in `old` that must stop before a new task fits on the node.

    Return an empty list if stopping them would not be enough.
    """
    need = context.group.resources
    free = context.state.free(node)
    ports = {(port.host, port.protocol) for port in context.group.ports.values() if port.host}
    used = context.state.ports.get(node.facts.advertise)
    holders = {
        holder
        for host, protocol in ports
        if used is not None and (holder := used.get(port_key(host, protocol))) is not None
    }
    if not holders <= {task.id for task in old}:
        return []
    to_stop = [task for task in old if task.id in holders]
    for task in to_stop:
        if task.node_id == node.id:  # the task may be on another node with the same address
            free += task.resources
    rest = [task for task in old if task.node_id == node.id and task.id not in holders]
    for task in sorted(rest, key=lambda task: (task.serving, task.slot, task.id)):
        if need.fits_in(free):
            break
        free += task.resources
        to_stop.append(task)
    if not need.fits_in(free):
        return []
    return (
        to_stop
        if all(reason.code in _CAPACITY_OBSTACLES for reason in filters.reasons(context, node))
        else []
    )
