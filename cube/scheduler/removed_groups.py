"""Groups that a job's newest version does not have: their tasks stop once the new version is healthy.

As with a stop-first update, a task stops before that when its place is needed: a group of the new version
has the same fixed host port, volume, host directory, or role of a singleton, or no node has room for it.
"""

from __future__ import annotations

from collections.abc import Container, Sequence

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
from cube.scheduler.ports import has_published
from cube.scheduler.slots import reap_beyond, slots_of
from cube.scheduler.work import PlacementRequest, WaitCause, Waiting, WorkDraft

# What a node lacks only because of the tasks that it has.
_ROOM = frozenset({Obstacle.CPU, Obstacle.MEMORY, Obstacle.DISK, Obstacle.PORT})


def stop_unneeded(draft: WorkDraft, tasks: Sequence[Task]) -> None:
    """Stop those tasks of a removed group that are not needed any more. The draft knows how far the groups
    are that the job has."""
    slots = slots_of(tasks)
    for slot in slots.values():
        reap_beyond(draft, slot)
    live = [task for slot in slots.values() for task in slot.live]
    if not live:
        return
    if _is_over(draft):
        draft.stops.extend((task.id, StopReason.GROUP_REMOVED) for task in live)
        return
    kept = []
    for task in live:
        node = draft.state.nodes.get(task.node_id)
        if rollout.drain_due(node, draft.now_ms):
            draft.stops.append((task.id, StopReason.DRAIN_DEADLINE))
        elif _is_worthless(draft.job, task):
            draft.stops.append((task.id, StopReason.GROUP_REMOVED))
        else:
            draft.wake(None if node is None else node.drain_deadline_ms)
            kept.append(task)
    holds = draft.job.deployment is not None and draft.job.deployment.holds
    if kept and not holds:
        may_stay = _may_stay(draft, kept)
        kept.sort(key=lambda task: (not task.serving, task.slot, task.id))
        draft.stops.extend((task.id, StopReason.GROUP_REMOVED) for task in kept[may_stay:])


def _is_over(draft: WorkDraft) -> bool:
    """Nobody needs the old tasks: the new version is healthy, or there is none."""
    job, deployment = draft.job, draft.job.deployment
    if deployment is None or job.stopped or job.deleted:
        return True
    if deployment.status is DeploymentStatus.SUCCESSFUL:
        return True
    is_settled = all(one.unsettled == 0 for one in draft.progress.values())
    return is_settled and not deployment.holds and not any(map(job.is_gated, job.spec.groups))


def _is_worthless(job: Job, task: Task) -> bool:
    """It does not serve, and is not of the version that a failure would bring back."""
    if task.serving or job.deployment is None:
        return False
    base = job.deployment.from_version
    return not (base and job.same_container(task.group, task.version, base))


def _may_stay(draft: WorkDraft, tasks: Sequence[Task]) -> int:
    """How many of the old tasks. Those whose place is needed go as a stop-first update takes them."""
    may_stay = len(tasks)
    spec = draft.job.spec_of(tasks[0].version)
    old = None if spec is None else spec.groups.get(tasks[0].group)
    if spec is None or old is None:
        return may_stay
    for name, progress in draft.progress.items():
        new, before = draft.job.spec.groups[name], spec.groups.get(name)
        if _excludes(old, new, before):
            return 0
        if _shares_port(tasks, old, new) and not (
            before is not None and _shares_port(tasks, old, before)
        ):
            settled = max(0, new.count - progress.unsettled)
            parallelism = max(1, new.update.parallelism)
            may_stay = min(may_stay, max(0, old.count - settled - parallelism))
    return may_stay


def _excludes(old: GroupSpec, new: GroupSpec, before: GroupSpec | None) -> bool:
    """They must not run side by side: both write the same data, or are the same singleton. `before`: the
    new group as it was in the old one's version; what those two had in common they may go on to have."""
    if old.at_most_one and new.at_most_one and before is None:
        return True
    return bool(_alone(old) & _alone(new) - (set() if before is None else _alone(before)))


def _alone(group: GroupSpec) -> set[str]:
    """What one task at a time is to write: volumes, and of a group with one task on a host also the host's
    directories, unless it wants its updates side by side."""
    found = set(written_by(group)) - set(shared_by(group))
    is_beside = group.count > 1 or group.update.order is UpdateOrder.START_FIRST
    return found & set(volumes_of(group)) if is_beside else found


def _shares_port(tasks: Sequence[Task], old: GroupSpec, new: GroupSpec) -> bool:
    """So that the new group's tasks may find no node before the old ones have stopped."""
    fixed = {(port.host, port.protocol) for port in old.ports.values() if port.host}
    if any((port.host, port.protocol) in fixed for port in new.ports.values()):
        return True
    return any(has_published(task, new) for task in tasks)


def make_room(draft: WorkDraft) -> None:
    """Where no node has room for a task of the new version, and one would without old tasks, those stop.
    So many at a time as an update takes, and none while the room of others is on its way."""
    job, state = draft.job, draft.state
    _wait_for_ends(draft)
    if not draft.requests or (job.deployment is not None and job.deployment.holds):
        return
    stopping = {task_id for task_id, _ in draft.stops}
    tasks = state.tasks_of_job(job.id)
    old = [
        task
        for task in tasks
        if task.live and task.group not in job.spec.groups and task.id not in stopping
    ]
    if not old or stopping or any(_is_going(state, task) for task in tasks):
        return
    places: dict[str, list[Task]] = {}  # by address: nodes that share one share its ports
    for task in old:
        places.setdefault(task.address, []).append(task)
    for request in draft.requests:
        if request.version not in (0, job.version) or _is_busy(draft, request, tasks):
            continue
        context, nodes = _where(draft, request)
        if _has_place(context, nodes):
            continue
        least: list[Task] = []
        for node in sorted(nodes, key=lambda node: node.id):
            found = in_the_way(context, node, places.get(node.facts.advertise, ()))
            if found and (not least or len(found) < len(least)):
                least = found
                if len(least) == 1:
                    break
        if least:
            draft.stops.extend((task.id, StopReason.GROUP_REMOVED) for task in least)
            return


def has_place(draft: WorkDraft, request: PlacementRequest) -> bool:
    """Some node takes a task of the request now."""
    return _has_place(*_where(draft, request))


def _where(draft: WorkDraft, request: PlacementRequest) -> tuple[filters.Context, list[Node]]:
    context = filters.Context(
        draft.state, request.spec, draft.now_ms, request.on_node, request.avoid
    )
    nodes = draft.state.nodes.values()
    return context, [node for node in nodes if node.id in request.only_on or not request.only_on]


def _has_place(context: filters.Context, nodes: Sequence[Node]) -> bool:
    need, state = context.group.resources, context.state
    return any(need.fits_in(state.free(node)) and filters.fits(context, node) for node in nodes)


def _wait_for_ends(draft: WorkDraft) -> None:
    """What a task has alone is had by no other group's before its end: a volume, the role of a singleton,
    if the task stops or its group was removed. A port that a group publishes, and whatever else it writes,
    is waited for once its owner stops, and not before."""
    job, going = draft.job, {task_id for task_id, _ in draft.stops}
    ending = [
        task
        for task in draft.state.tasks_of_job(job.id)
        if not task.ended
        and (task.id in going or not task.live or task.group not in job.spec.groups)
    ]
    requests = []
    for request in draft.requests if ending else ():
        other = next((task for task in ending if _is_before(job, task, request, going)), None)
        if other is None:
            requests.append(request)
        else:
            detail = f"{other.name} to stop"
            draft.waiting.append(
                Waiting(request.group, request.slots, WaitCause.DEPENDS_ON, 0, detail)
            )
    if ending:
        draft.requests = requests


def _is_before(job: Job, task: Task, request: PlacementRequest, going: Container[TaskId]) -> bool:
    spec = job.spec_of(task.version)
    if spec is None or task.group == request.group or task.group not in spec.groups:
        return False
    old, before = spec.groups[task.group], spec.groups.get(request.group)
    is_ending = task.id in going or not task.live
    had = () if before is None else written_by(before)
    if is_ending and set(written_by(old)).intersection(written_by(request.spec)).difference(had):
        return True
    if task.group in job.spec.groups:
        return False
    has_port = task.id in going and has_published(task, request.spec)
    return has_port or _excludes(old, request.spec, before)


def _is_going(state: ClusterState, task: Task) -> bool:
    """Its room will soon be free."""
    node = state.nodes.get(task.node_id)
    return not (task.live or task.released) and node is not None and node.status is NodeStatus.READY


def _is_busy(draft: WorkDraft, request: PlacementRequest, tasks: Sequence[Task]) -> bool:
    """As many new tasks as may be in transit have not settled yet."""
    coming = 0
    for task in tasks:
        if task.live and task.group == request.group and task.version == draft.job.version:
            at_ms = rollout.settled_at_ms(request.spec, task)
            coming += at_ms is None or at_ms > draft.now_ms
    return coming >= max(1, request.spec.update.parallelism)


def in_the_way(context: filters.Context, node: Node, old: Sequence[Task]) -> list[Task]:
    """Those without which the node would take the task. Empty: it would not, whoever left."""
    need, free = context.group.resources, context.state.free(node)
    ports = {(port.host, port.protocol) for port in context.group.ports.values() if port.host}
    used = context.state.ports.get(node.facts.advertise)
    holders = {
        holder
        for host, protocol in ports
        if used is not None and (holder := used.get(port_key(host, protocol))) is not None
    }
    if not holders <= {task.id for task in old}:
        return []
    going = [task for task in old if task.id in holders]
    for task in going:
        if task.node_id == node.id:  # others may have the same address
            free += task.resources
    rest = [task for task in old if task.node_id == node.id and task.id not in holders]
    for task in sorted(rest, key=lambda task: (task.serving, task.slot, task.id)):
        if need.fits_in(free):
            break
        free += task.resources
        going.append(task)
    if not need.fits_in(free):
        return []
    return going if all(one.code in _ROOM for one in filters.reasons(context, node)) else []
