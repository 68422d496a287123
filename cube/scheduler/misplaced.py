"""Find and move running tasks whose nodes no longer suit their group.

A task becomes misplaced when its group's constraints change, or when its node's labels, name,
drivers or permissions change. Such tasks are replaced on other nodes in the same way as during an
update.

If no other node fits, the task keeps running, and `cube why` shows the reason. New constraints that
no node meets therefore do not stop any task; the version fails at its deadline instead. An
unhealthy driver does not cause a move either.
"""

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
from cube.scheduler.removed_groups import blocking_tasks
from cube.scheduler.work import Misplaced, PlacementRequest, WorkDraft

# Delay before a slot is moved again because of a node change. The delay doubles with each move, so
# that a flapping label cannot move a service back and forth constantly. A new job version takes
# effect without this delay.
MOVE_COOLDOWN_MS = 10_000
MOVE_COOLDOWN_MAX_MS = 600_000
# Interval between checks for another suitable node. Polling is needed because no event signals that
# capacity has become free.
RECHECK_INTERVAL_MS = 30_000
CACHED_SELECTORS_MAX = 1_000  # number of node selectors whose matching nodes are cached


class MisplacedTasks:
    """The tasks of one group whose nodes no longer suit them, found in one pass over its slots."""

    def __init__(self, draft: WorkDraft, name: str, group: GroupSpec) -> None:
        self._draft = draft
        self._name = name
        self._group = group
        self._obstacles: dict[tuple[NodeId, int], Reason | None] = {}
        self._kept_on: dict[NodeId, int] = {}  # number of tasks that will stay on each node
        self._moving: dict[TaskId, Reason] = {}
        self._places: list[NodeId] = []  # target nodes, one for each task that may move

    def obstacle(self, task: Task, version: int = 0) -> Reason | None:
        """Return the reason why the task's node is unsuitable for a job version, or None.

        A `version` of 0 means the newest version.
        """
        key = (task.node_id, version)
        if key not in self._obstacles:
            self._obstacles[key] = self._find_obstacle(task.node_id, version)
        return self._obstacles[key]

    def crowding(self, task: Task) -> Reason | None:
        """Return a reason if keeping the task on its node would exceed max_per_node, else None."""
        count = self._kept_on.get(task.node_id, 0) + 1
        limit = self._group.placement.max_per_node
        if limit and count > limit:
            message = f"it runs {count} tasks of this group"
            return Reason(Obstacle.MAX_PER_NODE, message, f"at most {limit}", str(count))
        self._kept_on[task.node_id] = count
        return None

    def _find_obstacle(self, node_id: NodeId, version: int) -> Reason | None:
        node = self._draft.state.nodes.get(node_id)
        spec = self._draft.job.spec_of(version) if version else None
        group = self._group if spec is None else spec.groups.get(self._name)
        if node is None or group is None:
            return None
        return filters.unsuited(group, node)

    def may_move(self, task: Task, obstacle: Reason, ended: Sequence[Task]) -> bool:
        """Return True if the task may be moved when its turn comes.

        Otherwise, record why the task stays on its node. `ended` holds the finished tasks of the
        same slot.
        """
        draft = self._draft
        stay_reason = self._pin_reason(task, obstacle)
        if not stay_reason:
            until_ms = _cooldown_until_ms(draft.job, ended)
            if until_ms <= draft.now_ms:
                self._moving[task.id] = obstacle
                return True
            left = format_duration(until_ms - draft.now_ms)
            stay_reason = f"moved recently; can move again in {left}"
            draft.wake(until_ms)
        draft.misplaced.append(Misplaced(task, obstacle, stay_reason))
        return False

    def is_stranded(self, task: Task) -> bool:
        """Return True if the newest version rules out the node that has the task's volumes.

        Its replacement could then run nowhere, so record why the task stays.
        """
        draft = self._draft
        obstacle = self.obstacle(task)
        if obstacle is None or self.obstacle(task, task.version) is not None:
            return False
        homes = local_volumes(draft.state, draft.job, self._name, self._group, task.slot)
        is_home = any(home.node_id == task.node_id for home in homes)
        return is_home and not self.may_move(task, obstacle, ())

    def _pin_reason(self, task: Task, obstacle: Reason) -> str:
        """Return the reason why the task is tied to its node, or "" if it is not."""
        draft = self._draft
        group = self._group
        if draft.job.spec.type is not JobType.SERVICE or group.one_shot:
            return "tasks that run to completion are not moved"
        if group.partner:
            owner = f"{draft.job.name}.{group.partner}.{task.slot}"
            return f"it uses the network of {owner} on that node"
        homes = local_volumes(draft.state, draft.job, self._name, group, task.slot)
        if homes:
            names = ", ".join(home.name for home in homes)
            return (
                f"volume {names} is on that node"
                if len(homes) == 1
                else f"volumes {names} are on that node"
            )
        if obstacle.code == Obstacle.DRIVER and group.is_leased:
            return "it cannot be stopped there, and must not run twice"
        return ""

    def movable_tasks(
        self, tasks: Sequence[Task], unfilled: int, on_node: Mapping[NodeId, int]
    ) -> list[Task]:
        """Return the tasks for which other nodes have free capacity.

        The remaining tasks stay where they are. Capacity is first set aside for the group's slots
        that still need a task; `unfilled` is the number of such slots.
        """
        draft = self._draft
        platforms = draft.state.platforms_of(draft.job, self._group)
        context = filters.Context(draft.state, self._group, draft.now_ms, on_node, {}, platforms)
        self._places = self._free_places(context, tasks, unfilled + len(tasks))[unfilled:]
        movable = list(tasks[: len(self._places)])
        for number, task in enumerate(tasks):
            is_stuck = number >= len(movable)
            stay_reason = "no other node is suitable" if is_stuck else ""
            draft.misplaced.append(Misplaced(task, self._moving[task.id], stay_reason, is_stuck))
        if len(movable) < len(tasks):
            draft.wake(draft.now_ms + RECHECK_INTERVAL_MS)
        return movable

    def promise(self, task: Task) -> None:
        """Reserve one of the target nodes for the replacement of a task that is being stopped."""
        self._draft.promised.add(task, self._places.pop(0))

    def _free_places(
        self, context: filters.Context, leaving: Sequence[Task], count_max: int
    ) -> list[NodeId]:
        """Return up to `count_max` node ids, repeating each id once for every task that fits there.

        Ports used by the tasks in `leaving` count as free.
        """
        places: list[NodeId] = []
        need = context.group.resources
        state = context.state
        has_fixed = any(port.host or port.publish for port in context.group.ports.values())
        limit = context.group.placement.max_per_node
        addresses: set[str] = set()  # nodes with the same address share their ports
        request = PlacementRequest(
            job=self._draft.job, group=self._name, spec=context.group, slots=()
        )
        in_use = Writers(state, context.now_ms, self._draft.silent_ms).writers_by_node(request)
        for node in sorted(state.nodes.values(), key=lambda node: node.id):
            address = node.facts.advertise
            if len(places) >= count_max:
                break
            if node.id in in_use or (has_fixed and address in addresses):
                continue
            if not filters.fits(context, node) and not (
                has_fixed
                and blocking_tasks(
                    context, node, [task for task in leaving if task.address == address]
                )
            ):
                continue
            free = state.free(node) - self._draft.promised.on(
                node.id, self._draft.job.id, self._name
            )
            count = 1 if has_fixed else count_max - len(places)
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
                places += [node.id] * count
        return places


def _cooldown_until_ms(job: Job, ended: Sequence[Task]) -> int:
    """Return the earliest time at which a slot may move again.

    The delay depends on how often the slot has moved since the newest version was created.
    """
    since_ms = job.versions[-1].created_at_ms
    moved = [
        task
        for task in ended
        if task.stop_reason is StopReason.NOT_ELIGIBLE and task.finished_at_ms > since_ms
    ]
    if not moved:
        return 0
    return moved[-1].finished_at_ms + doubling_ms(
        len(moved), MOVE_COOLDOWN_MS, MOVE_COOLDOWN_MAX_MS
    )


class WellPlaced:
    """A cache of the jobs whose tasks are all on suitable nodes.

    The cache avoids checking every task after each event. An entry stays valid until the job
    changes, its set of tasks changes, or the properties of those tasks' nodes change.
    """

    def __init__(self) -> None:
        self._known: dict[JobId, tuple[Job, JobTaskIds]] = {}
        self._nodes: immutables.Map[NodeId, Node] = immutables.Map()
        # Cached node suitability for each node selector, because many groups have the same
        # requirements.
        self._eligibility: dict[filters.NodeSelector, dict[NodeId, bool]] = {}
        self._drivers: set[str] = set()  # drivers that every node has

    def has(self, state: ClusterState, job: Job) -> bool:
        """Return True if all of the job's tasks are on suitable nodes, or would never be moved anyway."""
        if job.spec.type is not JobType.SERVICE or job.stopped or job.deleted:
            return True
        ids = state.ids_of_job(job.id)
        known = self._known.get(job.id)
        if known is not None and known[0] is job and ids.has_same(known[1]):
            return True
        if ids and not self._are_well_placed(state, job, ids):
            return False
        if len(self._known) > 2 * len(state.jobs):
            self._known.clear()  # clear the cache, since most of its jobs no longer exist
        self._known[job.id] = (job, ids)
        return True

    def _are_well_placed(self, state: ClusterState, job: Job, ids: JobTaskIds) -> bool:
        groups = {
            name: group
            for name, group in job.spec.groups.items()
            if self._has_node_requirements(group)
        }
        if not groups:
            return True
        eligibility = {name: self._eligibility_of(group) for name, group in groups.items()}
        limits = {name: group.placement.max_per_node for name, group in groups.items()}
        limited = any(limits.values())
        counts: dict[tuple[str, NodeId], int] = {}
        tasks = state.tasks
        for task_id in ids:
            task = tasks[task_id]
            name = task.group
            node_id = task.node_id
            known = eligibility.get(name)
            if known is None:
                continue
            is_good = known.get(node_id)
            if is_good is None:
                node = state.nodes.get(node_id)
                is_good = known[node_id] = node is None or not filters.unsuited(groups[name], node)
            if not is_good and task.live:
                return False
            if limited and limits[name] and task.live:
                key = (name, node_id)
                counts[key] = counts.get(key, 0) + 1
                if counts[key] > limits[name]:
                    return False
        return True

    def _has_node_requirements(self, group: GroupSpec) -> bool:
        """Return True if some node might be unsuitable for the group."""
        if group.everywhere:
            return False
        selector = filters.selector_of(group)
        return bool(
            selector.constraints
            or group.placement.max_per_node
            or selector.driver not in self._drivers
            or selector.permissions
        )

    def _eligibility_of(self, group: GroupSpec) -> dict[NodeId, bool]:
        if len(self._eligibility) > CACHED_SELECTORS_MAX:
            self._eligibility.clear()
        return self._eligibility.setdefault(filters.selector_of(group), {})

    def affected_jobs(self, state: ClusterState) -> set[JobId]:
        """Return the jobs that have tasks on nodes whose properties changed since the last call."""
        before, self._nodes = self._nodes, state.nodes
        job_ids: set[JobId] = set()
        is_new = False
        for node_id, node in state.nodes.items():
            old = before.get(node_id)
            if old is node or (old is not None and _node_properties(old) == _node_properties(node)):
                continue
            is_new = True
            for known in self._eligibility.values():
                known.pop(node_id, None)
            if old is not None:
                tasks = state.tasks_by_node.get(node_id, ())
                job_ids.update([state.tasks[task_id].job_id for task_id in tasks])
        for job_id in job_ids:
            self._known.pop(job_id, None)
        if is_new:
            drivers = [node.facts.drivers.keys() for node in state.nodes.values()]
            self._drivers = set.intersection(*map(set, drivers))
        return job_ids


def _node_properties(node: Node) -> tuple[object, ...]:
    """Return all node properties that `filters.unsuited` depends on."""
    facts = node.facts
    return node.name, node.labels, facts.labels, facts.attributes, facts.drivers
