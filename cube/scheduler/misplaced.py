"""Running tasks on nodes that no longer suit their group: its constraints have changed, or the node's
labels, name, drivers or permissions. They are replaced elsewhere, as an update replaces tasks.

A task that has nowhere better to go is not stopped. `cube why` says what keeps it. So new constraints
that no node meets stop nothing: the version fails at its deadline. A driver that is merely unwell moves
nothing either.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import immutables

from cube.model.backoff import doubling_ms
from cube.model.cluster import ClusterState, Job, Node
from cube.model.diagnostics.explain import Obstacle, Reason
from cube.model.ids import JobId, NodeId, TaskId
from cube.model.job import GroupSpec, JobType
from cube.model.reasons import StopReason
from cube.model.task import Task
from cube.model.task_ids import JobTaskIds
from cube.model.units import format_duration
from cube.scheduler import filters
from cube.scheduler.handover import Writers
from cube.scheduler.locality import local_volumes
from cube.scheduler.removed_groups import in_the_way
from cube.scheduler.work import Misplaced, PlacementRequest, WorkDraft

# Before a slot is moved once more because its node has changed; doubles, so that a label that flaps does
# not keep a service on the move. A new version is followed at once.
REST_MS = 10_000
REST_MAX_MS = 600_000
# Until it is looked again whether another node fits: nothing tells when one has room.
RELOOK_MS = 30_000
ASKED_MAX = 1_000  # kinds of groups of which it is remembered which nodes suit them


class Misfits:
    """The misplaced tasks of one group, found in one pass over its slots."""

    def __init__(self, draft: WorkDraft, name: str, group: GroupSpec) -> None:
        self._draft = draft
        self._name = name
        self._group = group
        self._obstacles: dict[tuple[NodeId, int], Reason | None] = {}
        self._kept_on: dict[NodeId, int] = {}  # tasks that stay there
        self._moving: dict[TaskId, Reason] = {}
        self._places: list[NodeId] = []  # elsewhere, one for each task that may go

    def obstacle(self, task: Task, version: int = 0) -> Reason | None:
        """Why the task may not be where it is, as one of `version` (0: the newest); None: it may."""
        key = (task.node_id, version)
        if key not in self._obstacles:
            self._obstacles[key] = self._look(task.node_id, version)
        return self._obstacles[key]

    def crowding(self, task: Task) -> Reason | None:
        """Why the task may not stay beside those of its group that do; None: it may."""
        count = self._kept_on.get(task.node_id, 0) + 1
        most = self._group.placement.max_per_node
        if most and count > most:
            message = f"it runs {count} tasks of this group"
            return Reason(Obstacle.MAX_PER_NODE, message, f"at most {most}", str(count))
        self._kept_on[task.node_id] = count
        return None

    def _look(self, node_id: NodeId, version: int) -> Reason | None:
        node = self._draft.state.nodes.get(node_id)
        spec = self._draft.job.spec_of(version) if version else None
        group = self._group if spec is None else spec.groups.get(self._name)
        if node is None or group is None:
            return None
        return filters.unsuited(group, node)

    def may_move(self, task: Task, obstacle: Reason, ended: Sequence[Task]) -> bool:
        """Whether the task is to go once it is its turn; if not, the draft says what keeps it. `ended`: of
        its slot."""
        draft, stays = self._draft, self._bond(task, obstacle)
        if not stays:
            until_ms = _rests_until_ms(draft.job, ended)
            if until_ms <= draft.now_ms:
                self._moving[task.id] = obstacle
                return True
            left = format_duration(until_ms - draft.now_ms)
            stays = f"moved a moment ago; the next move is possible in {left}"
            draft.wake(until_ms)
        draft.misplaced.append(Misplaced(task, obstacle, stays))
        return False

    def _bond(self, task: Task, obstacle: Reason) -> str:
        """What ties the task to its node; empty: nothing."""
        draft, group = self._draft, self._group
        if draft.job.spec.type is not JobType.SERVICE or group.one_shot:
            return "tasks that end by themselves are not moved"
        if group.partner:
            owner = f"{draft.job.name}.{group.partner}.{task.slot}"
            return f"{owner} is there, whose network it uses"
        homes = local_volumes(draft.state, draft.job, self._name, group, task.slot)
        if homes:
            names = ", ".join(home.name for home in homes)
            return f"{'volume' if len(homes) == 1 else 'volumes'} {names} cannot move"
        if obstacle.code == Obstacle.DRIVER and group.is_leased:
            return "it cannot be stopped there, and must not run twice"
        return ""

    def with_room(
        self, tasks: Sequence[Task], homeless: int, on_node: Mapping[NodeId, int]
    ) -> list[Task]:
        """Those of the tasks for which other nodes have room, beside `homeless` slots of the group that are
        still to get a task. The others stay where they are."""
        draft = self._draft
        context = filters.Context(draft.state, self._group, draft.now_ms, on_node)
        self._places = self._free_places(context, tasks, homeless + len(tasks))[homeless:]
        going = list(tasks[: len(self._places)])
        for number, task in enumerate(tasks):
            is_stuck = number >= len(going)
            stays = "no other node fits" if is_stuck else ""
            draft.misplaced.append(Misplaced(task, self._moving[task.id], stays, is_stuck))
        if len(going) < len(tasks):
            draft.wake(draft.now_ms + RELOOK_MS)
        return going

    def promise(self, task: Task) -> None:
        """The task is told to go, and gets one of those places after its end."""
        self._draft.promised.add(task, self._places.pop(0))

    def _free_places(
        self, context: filters.Context, leaving: Sequence[Task], most: int
    ) -> list[NodeId]:
        """The nodes that take more tasks of the group, each as often as it does, up to `most` in all. A
        port that one of `leaving` has will be free."""
        found: list[NodeId] = []
        need, state = context.group.resources, context.state
        has_fixed = any(port.host or port.publish for port in context.group.ports.values())
        limit = context.group.placement.max_per_node
        addresses: set[str] = set()  # nodes that share one share its ports
        request = PlacementRequest(
            job=self._draft.job, group=self._name, spec=context.group, slots=()
        )
        in_use = Writers(state, context.now_ms, self._draft.silent_ms).near(request)
        for node in sorted(state.nodes.values(), key=lambda node: node.id):
            address = node.facts.advertise
            if len(found) >= most:
                break
            if node.id in in_use or (has_fixed and address in addresses):
                continue
            if not filters.fits(context, node) and not (
                has_fixed
                and in_the_way(context, node, [one for one in leaving if one.address == address])
            ):
                continue
            free = state.free(node) - self._draft.promised.on(
                node.id, self._draft.job.id, self._name
            )
            count = 1 if has_fixed else most - len(found)
            for amount, have in (
                (need.cpu_milli, free.cpu_milli),
                (need.memory_bytes, free.memory_bytes),
                (need.disk_bytes, free.disk_bytes),
            ):
                count = min(count, have // amount) if amount else count
            if limit:
                count = min(count, limit - context.on_node.get(node.id, 0))
            if count > 0:
                addresses.add(address)
                found += [node.id] * count
        return found


def _rests_until_ms(job: Job, ended: Sequence[Task]) -> int:
    """Until when a slot stays that was moved since the newest version came."""
    since_ms = job.versions[-1].created_at_ms
    moved = [
        task
        for task in ended
        if task.stop_reason is StopReason.NOT_ELIGIBLE and task.finished_at_ms > since_ms
    ]
    if not moved:
        return 0
    return moved[-1].finished_at_ms + doubling_ms(len(moved), REST_MS, REST_MAX_MS)


class WellPlaced:
    """Which jobs have all their tasks where they may be: known for as long as neither the job, nor which
    tasks it has, nor what their nodes are has changed. So an event costs no look at each task."""

    def __init__(self) -> None:
        self._known: dict[JobId, tuple[Job, JobTaskIds]] = {}
        self._nodes: immutables.Map[NodeId, Node] = immutables.Map()
        # Whether nodes suit groups, by what those ask of them: many groups ask for the same.
        self._suits: dict[filters.NodeSelector, dict[NodeId, bool]] = {}
        self._drivers: set[str] = set()  # that all nodes have

    def has(self, state: ClusterState, job: Job) -> bool:
        """Whether the job is among them. Also where misplaced tasks stay anyway."""
        if job.spec.type is not JobType.SERVICE or job.stopped or job.deleted:
            return True
        ids, known = state.ids_of_job(job.id), self._known.get(job.id)
        if known is not None and known[0] is job and ids.has_same(known[1]):
            return True
        if ids and not self._are_well_placed(state, job, ids):
            return False
        if len(self._known) > 2 * len(state.jobs):
            self._known.clear()  # most of them are gone
        self._known[job.id] = (job, ids)
        return True

    def _are_well_placed(self, state: ClusterState, job: Job, ids: JobTaskIds) -> bool:
        groups = {name: one for name, one in job.spec.groups.items() if self._is_choosy(one)}
        if not groups:
            return True
        suits = {name: self._suits_of(group) for name, group in groups.items()}
        limits = {name: one.placement.max_per_node for name, one in groups.items()}
        limited = any(limits.values())
        counts: dict[tuple[str, NodeId], int] = {}
        tasks = state.tasks
        for task_id in ids:
            task = tasks[task_id]
            name, node_id = task.group, task.node_id
            known = suits.get(name)
            if known is None:
                continue
            is_good = known.get(node_id)
            if is_good is None:
                node = state.nodes.get(node_id)
                is_good = known[node_id] = node is None or filters.suits(groups[name], node)
            if not is_good and task.live:
                return False
            if limited and limits[name] and task.live:
                key = (name, node_id)
                counts[key] = counts.get(key, 0) + 1
                if counts[key] > limits[name]:
                    return False
        return True

    def _is_choosy(self, group: GroupSpec) -> bool:
        """Some node may not suit it."""
        if group.everywhere:
            return False
        selector = filters.selector_of(group)
        return bool(
            selector.constraints
            or group.placement.max_per_node
            or selector.driver not in self._drivers
            or selector.permissions
        )

    def _suits_of(self, group: GroupSpec) -> dict[NodeId, bool]:
        if len(self._suits) > ASKED_MAX:
            self._suits.clear()
        return self._suits.setdefault(filters.selector_of(group), {})

    def see(self, state: ClusterState) -> set[JobId]:
        """Return the jobs that have tasks on nodes which are not what they were at the last call."""
        before, self._nodes = self._nodes, state.nodes
        found: set[JobId] = set()
        is_new = False
        for node_id, node in state.nodes.items():
            old = before.get(node_id)
            if old is node or (old is not None and _kind(old) == _kind(node)):
                continue
            is_new = True
            for known in self._suits.values():
                known.pop(node_id, None)
            if old is not None:
                tasks = state.tasks_by_node.get(node_id, ())
                found.update([state.tasks[task_id].job_id for task_id in tasks])
        for job_id in found:
            self._known.pop(job_id, None)
        if is_new:
            drivers = [node.facts.drivers.keys() for node in state.nodes.values()]
            self._drivers = set.intersection(*map(set, drivers))
        return found


def _kind(node: Node) -> tuple[object, ...]:
    """All that filters.suits looks at."""
    facts = node.facts
    return node.name, node.labels, facts.labels, facts.attributes, facts.drivers
