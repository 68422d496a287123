"""Keep a serving task running unless some node could take its replacement once it has stopped.

This checks what the state knows. The node itself then checks the image and the ports of other
programs (see pulls.py). A volume move makes the same checks in move_targets.py.
"""

import itertools
from collections import Counter
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from cube.data.volumes.claims import node_name, records_named, volume_reference
from cube.model.cluster import ClusterState, Job, Node, without_ports
from cube.model.diagnostics.explain import NodeExplanation, Obstacle, Reason
from cube.model.ids import NodeId
from cube.model.job import GroupSpec
from cube.model.lifecycle import NodeStatus
from cube.model.next_images import is_refused_in_place
from cube.model.reasons import StopReason
from cube.model.resources import NOTHING, Resources
from cube.model.storage.volumes import Volume
from cube.model.task import Task
from cube.scheduler import filters, rollout
from cube.scheduler.completions import up_to_date
from cube.scheduler.locality import local_volumes
from cube.scheduler.placement.preempt import giving_way
from cube.scheduler.removed_groups import has_place
from cube.scheduler.work import Blocked, Successor, WorkDraft


def successor_of(draft: WorkDraft, task: Task, reason: StopReason) -> Successor | None:
    """Return what replaces a task that stops for `reason`, or None if it leads to no new task.

    A task that leaves its node to follow its partner has no successor of its own.
    """
    job = draft.job
    name = draft.successors.get(task.group, task.group)
    if name not in job.spec.groups:
        return None
    group = job.spec.groups[name]
    version = job.version
    if reason not in (StopReason.DRAIN, StopReason.NOT_ELIGIBLE):
        return Successor(task, reason, name, group, version, home_of(draft.state, job, name, task))
    phase = rollout.phase_of(job, name)
    if phase.base is not None and not up_to_date(job, task):
        group = phase.base
        version = phase.base_version
    return None if _is_tied(job, group) else Successor(task, reason, name, group, version, None)


def home_of(state: ClusterState, job: Job, name: str, task: Task) -> NodeId | None:
    """Return the only node on which the group `name` can replace the task, or None if any will do."""
    group = job.spec.groups[name]
    if volumes := local_volumes(state, job, name, group, task.slot):
        return volumes[0].node_id
    return task.node_id if _is_tied(job, group) else None


def _is_tied(job: Job, group: GroupSpec) -> bool:
    return bool(group.partner) or job.spec.is_everywhere(group)


def with_place(
    draft: WorkDraft, due: Sequence[Successor], tasks: Sequence[Task]
) -> list[Successor]:
    """Return the successors that have a place if the tasks of all of them stop together.

    Those that can stay on their task's node get it as their `home`. Record the others in
    `draft.blocked`. `tasks` holds all of the job's tasks.
    """
    if any(has_place(draft, request) for request in draft.requests):
        # The tasks that this plan places may take the free room, so the next plan decides.
        due = [
            successor
            for successor in due
            if successor.spec.resources.fits_in(successor.task.resources)
        ]
    while due:
        places = _Places(draft, due, tasks)
        found = [(successor, places.take(successor)) for successor in due]
        placed = [(successor, place) for successor, place in found if isinstance(place, Node)]
        if len(placed) == len(due):
            for successor, node in placed:
                if successor.reason is StopReason.DRAIN:
                    draft.promised.add(successor.task, node.id)
            return [
                replace(successor, home=node.id) if node.id == successor.task.node_id else successor
                for successor, node in placed
            ]
        draft.blocked += [place for _, place in found if isinstance(place, Blocked)]
        # The others may have counted on the room of a task that now keeps running.
        due = [successor for successor, _ in placed]
    return []


def _may_recover(successor: Successor, node: Node) -> bool:
    """Return True if the node is in a state that usually ends by itself."""
    is_moving = node.id == successor.home and rollout.is_draining(node)
    return is_moving or node.status is NodeStatus.SUSPECT or bool(node.engine_down_at_ms)


def _volume_elsewhere(state: ClusterState, volume: Volume, node: Node) -> Reason:
    source = node_name(state, volume.node_id, volume.name)
    reference = volume_reference(state, volume.node_id, volume.name)
    message = (
        f"{volume.name} is on {source}, so first run: cube volume move {reference} {node.name}"
    )
    if any(record.node_id == node.id for record in records_named(state, volume.name)):
        message = f"{source} has another volume named {volume.name}, so choose a new name for it"
    return Reason(Obstacle.VOLUME_ELSEWHERE, message)


def _with_reserved(state: ClusterState, node_id: NodeId, more: Resources) -> ClusterState:
    used = state.reserved.get(node_id, NOTHING) + more
    return replace(state, reserved=state.reserved.set(node_id, used))


def without_load_of(state: ClusterState, task: Task) -> ClusterState:
    """Return the state with the task's resources and host ports free."""
    return _with_reserved(without_ports(state, [task]), task.node_id, NOTHING - task.resources)


class _Places:
    """The room on the nodes after some of a job's tasks have stopped."""

    def __init__(self, draft: WorkDraft, due: Sequence[Successor], tasks: Sequence[Task]) -> None:
        self._draft = draft
        self._state = draft.state
        self._freed: set[str] = set()
        self._on_node: dict[str, Counter[NodeId]] = {
            name: Counter() for name in draft.job.spec.groups
        }
        self._free(successor.task for successor in due)
        # removed_groups.free_capacity() stops these when a new task needs their room.
        self._free(task for task in tasks if task.group not in draft.job.spec.groups)
        stopping = [task for task in tasks if task.ending and not task.ended]
        self._free(stopping)
        for task in tasks:
            if task.live and task.id not in self._freed:
                self._on_node[task.group][task.node_id] += 1
        filled = {(task.group, task.slot) for task in tasks if task.live}
        for task in stopping:
            is_awaited = (task.group, task.slot) not in filled
            earlier = successor_of(draft, task, task.stop_reason)
            if earlier and is_awaited and earlier.reason is StopReason.UPDATE:
                self.take(earlier)

    def take(self, successor: Successor) -> Node | Blocked:
        """Reserve room for the successor and return its node, or return why there is none."""
        node = self._first_fit(successor)
        if node is None:
            nodes = self._candidates(successor)
            others = (task for node in nodes for task in self._state.tasks_of_node(node.id))
            self._free(giving_way(self._state, self._draft.job, others))
            node = self._first_fit(successor)
        if node is None:
            nodes = sorted(self._candidates(successor), key=lambda node: node.name)
            why = (
                NodeExplanation(node.id, node.name, self._obstacles(successor, node))
                for node in nodes
            )
            return Blocked(
                successor, tuple(why), any(_may_recover(successor, node) for node in nodes)
            )
        # Several tasks of removed groups may make way for the same successor.
        if successor.reason is not StopReason.GROUP_REMOVED:
            self._state = _with_reserved(self._state, node.id, successor.spec.resources)
            self._on_node[successor.group][node.id] += 1
        return node

    def _first_fit(self, successor: Successor) -> Node | None:
        nodes = self._candidates(successor)
        return next((node for node in nodes if not self._obstacles(successor, node)), None)

    def _candidates(self, successor: Successor) -> Iterable[Node]:
        """Return the nodes that the successor may go to, the likeliest first."""
        nodes = self._state.nodes
        if successor.home is not None:
            return [nodes[successor.home]] if successor.home in nodes else []
        pull = successor.task.next_image
        first = pull.node_id if pull and pull.node_id else successor.task.node_id
        others = (node_id for node_id in sorted(nodes) if node_id != first)
        return (nodes[node_id] for node_id in itertools.chain([first], others) if node_id in nodes)

    def _obstacles(self, successor: Successor, node: Node) -> tuple[Reason, ...]:
        job = self._draft.job
        task = successor.task
        state = self._state
        if successor.reason is StopReason.DRAIN:
            promised = self._draft.promised.on(node.id, job.id, successor.group)
            state = _with_reserved(state, node.id, promised)
        is_own = node.id == task.node_id
        context = filters.Context(
            state,
            successor.spec,
            self._draft.now_ms,
            self._on_node[successor.group],
            platforms=state.platforms_of(job, successor.spec, successor.version),
            is_in_place=is_own or node.id == successor.home,
        )
        reasons = tuple(filters.reasons(context, node))
        volumes = local_volumes(state, job, successor.group, successor.spec, task.slot)
        if away := next((volume for volume in volumes if volume.node_id != node.id), None):
            reasons += (_volume_elsewhere(state, away, node),)
        has_refused = successor.group == task.group and is_refused_in_place(task, successor.version)
        if is_own and has_refused and successor.home is None:
            return reasons or (Reason(Obstacle.REJECTED_HERE, "node has refused the new version"),)
        return reasons

    def _free(self, tasks: Iterable[Task]) -> None:
        """Count the tasks' resources and ports as free."""
        for task in tasks:
            if task.released or task.id in self._freed:
                continue
            self._freed.add(task.id)
            self._state = without_load_of(self._state, task)
