"""Choose lower-priority tasks to preempt for tasks that fit nowhere.

This module only makes decisions and does not stop any task. A request of priority p may displace
tasks of jobs with priority p − `PRIORITY_GAP_MIN` or lower. The node that needs the fewest victims
is preferred. Ties go to the node with the lowest-priority victims, then to the node with the
youngest victims. Every group keeps at least count − update.parallelism serving tasks, except in
batch jobs. System tasks are never preempted, because they cannot move to another node.

Previews give way to all other jobs, even if preemption is off, and none of these limits protects
them. Other tasks are preempted only if stopping previews is not enough.

The freed capacity is reserved: until all victims on a node have stopped, no task of lower priority
than the preemptor is placed there. Otherwise, the victims' own replacements would take the capacity
as it became free. Each victim's desired_reason names its preemptor, so the reservations can be
derived from the state.
"""

import itertools
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence

import msgspec

from cube.model.cluster import ClusterState, Job, Node, port_key
from cube.model.ids import JobId, NodeId, TaskId
from cube.model.job import JobType
from cube.model.lifecycle import TaskState
from cube.model.previews import PREVIEW_PRIORITY, preview_ids, priority_of
from cube.model.resources import NOTHING, Resources
from cube.model.security.apps import NameKind, owner_of
from cube.model.task import Task
from cube.scheduler import filters
from cube.scheduler.work import PlacementRequest

PRIORITY_GAP_MIN = 10  # minimum priority difference for preemption (as in Nomad)
# maximum number of tasks preempted to place one task; preempting more would be too disruptive
VICTIMS_MAX = 8
# maximum number of tasks preempted per plan, so that a faulty plan cannot empty the cluster
PER_PLAN_MAX = 64
# maximum number of tasks examined per plan; examining this many takes about 20 ms
EXAMINED_MAX = 20_000
# maximum number of task combinations to try per node before settling for an approximate answer
COMBINATIONS_MAX = 2_000
HELD_UNTIL_MS = 1 << 62  # reservations have no time limit
RETRY_MS = 1_000  # delay before continuing an incomplete search


class Reservation(msgspec.Struct, frozen=True):
    """A reservation of a node for one task group.

    Other groups of equal or lower priority cannot be placed on the node.
    """

    job_id: JobId
    group: str
    priority: int
    name: str = ""  # the group that the node is reserved for, as job.group

    def bars(self, state: ClusterState, request: PlacementRequest) -> bool:
        if (self.job_id, self.group) == (request.job.id, request.group):
            return False
        return priority_of(state, request.job) <= self.priority


def may_preempt(state: ClusterState) -> bool:
    """Return True if a plan may preempt tasks, or must respect a reservation."""
    return bool(state.settings.preemption or state.preempted or preview_ids(state))


def _may_use_priority(state: ClusterState, job: Job) -> bool:
    if not state.settings.preemption or job.spec.priority <= PRIORITY_GAP_MIN:
        return False
    # An application needs permission to preempt even its own tasks, because preemption reserves
    # the node and keeps other jobs off it.
    app = owner_of(state.apps, NameKind.JOB.of(job.name))
    return not app or state.apps[app].may_use(NameKind.ALLOW.of("priority"))


def giving_way(state: ClusterState, job: Job, tasks: Iterable[Task]) -> list[Task]:
    """Return tasks from `tasks` that may all be preempted when the job needs their room."""
    previews = preview_ids(state)
    if job.id in previews:
        return []
    priority_max = job.spec.priority - PRIORITY_GAP_MIN if _may_use_priority(state, job) else 0
    victims = []
    counts: Counter[tuple[JobId, str]] = Counter()
    for task in tasks:
        if task.job_id in previews:
            victims.append(task)
        elif state.jobs[task.job_id].spec.priority <= priority_max:
            counts[task.job_id, task.group] += task.live
            allowed = allowance(state, task.job_id, task.group)
            if not task.live or allowed is None or counts[task.job_id, task.group] <= allowed:
                victims.append(task)
    return victims


def _reserved_priority(state: ClusterState, job: Job, victims: Iterable[Task]) -> int:
    """Return the priority of the job's reservation. Production never waits for a preview's stop."""
    previews = preview_ids(state)
    are_previews = all(task.job_id in previews for task in victims)
    return PREVIEW_PRIORITY if are_previews else job.spec.priority


def reservations(state: ClusterState) -> dict[NodeId, Reservation]:
    """Return a Reservation for each node on which preempted tasks are still stopping.

    If a node has several preemptors, the one with the highest priority wins.
    """
    by_node: dict[NodeId, Reservation] = {}
    for task_id in sorted(state.preempted):
        task = state.tasks[task_id]
        name, _, group = task.preempted_by.rpartition(".")
        job = state.job_named(name)
        if job is None or job.stopped:
            continue
        reserved = by_node.get(task.node_id)
        priority = _reserved_priority(state, job, [task])
        if reserved is None or reserved.priority < priority:
            by_node[task.node_id] = Reservation(job.id, group, priority, task.preempted_by)
    return by_node


def avoid_reserved_nodes(
    state: ClusterState, request: PlacementRequest, reserved: Mapping[NodeId, Reservation]
) -> PlacementRequest:
    """Return a copy of the request that avoids the nodes reserved for other groups."""
    closed = [
        node_id for node_id, reservation in reserved.items() if reservation.bars(state, request)
    ]
    if not closed:
        return request
    return msgspec.structs.replace(
        request, avoid={**request.avoid, **dict.fromkeys(sorted(closed), HELD_UNTIL_MS)}
    )


class Eviction(msgspec.Struct, frozen=True):
    """The tasks to preempt on a node so that one more task of the request fits."""

    node_id: NodeId
    victims: tuple[Task, ...]


class Preemption:
    """The preemption decisions of one plan.

    `free` returns a node's free resources after the plan's placements so far.
    """

    def __init__(
        self,
        state: ClusterState,
        now_ms: int,
        free: Callable[[NodeId], Resources],
        order: Sequence[NodeId],
    ) -> None:
        """Set up the search for tasks to preempt. Nodes are examined in the order given by `order`."""
        self.reserved = reservations(state)
        self.incomplete = False  # the search hit its work limit
        self.retry_at_ms = now_ms + RETRY_MS
        self._state = state
        self._now_ms = now_ms
        self._free = free
        self._order = order
        self._previews = preview_ids(state)
        self._examined = 0
        self._chosen: set[TaskId] = set()
        # resources freed by preempted tasks, minus those allocated to the tasks that displace them
        self._spare: dict[NodeId, Resources] = {}
        # number of the current request's tasks that are planned for each node
        self._added: dict[NodeId, int] = {}
        self._allowed: dict[tuple[JobId, str], int | None] = {}
        preempted = (state.tasks[task_id] for task_id in state.preempted)
        # Do not wait for preempted tasks on a node that is down, because they will not free any
        # capacity.
        self._under_way = {
            task.preempted_by for task in preempted if task.state is not TaskState.LOST
        }

    def choose_victims(self, request: PlacementRequest, slots: int) -> list[Task]:
        """Return the tasks to preempt so that as many of the slots as possible can be placed.

        Return no tasks while the group's previous victims are still stopping, because the capacity
        that those victims free may be enough.
        """
        name = f"{request.job.name}.{request.group}"
        victims: list[Task] = []
        if name in self._under_way:
            return victims
        self._added = {}
        for number in range(slots):
            at = (request.only_on[number],) if request.only_on else self._order
            eviction = self._best_eviction(request, at)
            if eviction is None and request.only_on and not self.incomplete:
                continue
            if eviction is None:
                break
            if self._chosen and len(self._chosen) + len(eviction.victims) > PER_PLAN_MAX:
                break
            self._take(request, eviction)
            victims.extend(eviction.victims)
        return victims

    def node_for(self, request: PlacementRequest) -> NodeId | None:
        """Return the node on which previews would make room for the request, but stop none yet."""
        self._added = {}
        eviction = self._cheapest(request, self._order, PREVIEW_PRIORITY)
        return None if eviction is None else eviction.node_id

    def _best_eviction(self, request: PlacementRequest, at: Sequence[NodeId]) -> Eviction | None:
        eviction = self._cheapest(request, at, PREVIEW_PRIORITY)
        is_extra = bool(request.replaces)  # True if the new task replaces one that is still serving
        if eviction is None and not is_extra and _may_use_priority(self._state, request.job):
            return self._cheapest(request, at, request.job.spec.priority - PRIORITY_GAP_MIN)
        return eviction

    def _cheapest(
        self, request: PlacementRequest, at: Sequence[NodeId], priority_max: int
    ) -> Eviction | None:
        """Return the best eviction on these nodes whose victims have at most this priority."""
        if request.job.id in self._previews or not (self._previews or priority_max):
            return None
        return min(
            filter(None, (self._eviction_on(request, node_id, priority_max) for node_id in at)),
            key=lambda eviction: (
                *self._cost(eviction.victims),
                self._state.nodes[eviction.node_id].name,
            ),
            default=None,
        )

    def _take(self, request: PlacementRequest, eviction: Eviction) -> None:
        spare = self._spare.get(eviction.node_id, NOTHING) - request.spec.resources
        for task in eviction.victims:
            self._chosen.add(task.id)
            spare = spare + task.resources
            allowed = self._allowance(task)
            if allowed is not None:
                self._allowed[task.job_id, task.group] = allowed - 1
        self._spare[eviction.node_id] = spare
        self._added[eviction.node_id] = self._added.get(eviction.node_id, 0) + 1
        priority = _reserved_priority(self._state, request.job, eviction.victims)
        held = self.reserved.get(eviction.node_id)
        if held is None or held.priority <= priority:
            self.reserved[eviction.node_id] = Reservation(request.job.id, request.group, priority)

    def _eviction_on(
        self, request: PlacementRequest, node_id: NodeId, priority_max: int
    ) -> Eviction | None:
        self._examined += 1
        if self._examined > EXAMINED_MAX:
            self.incomplete = True
        node = self._state.nodes.get(node_id)
        if self.incomplete or node is None:
            return None
        reserved = self.reserved.get(node_id)
        if (reserved is not None and reserved.bars(self._state, request)) or not self._is_open(
            request, node
        ):
            return None
        free = self._free(node_id) + self._spare.get(node_id, NOTHING)
        shortfall = _shortfall(request.spec.resources, free)
        holders = self._port_holders(request, node)
        if holders is None:
            return None
        if shortfall.fits_in(NOTHING) and not holders:
            return Eviction(node_id, ()) if node_id in self._spare else None
        candidates = self._candidates(node_id, priority_max)
        required = [task for task in candidates if task.id in holders]
        if len(required) < len(holders):
            return None
        victims = self._fewest(candidates, required, shortfall)
        return None if victims is None else Eviction(node_id, victims)

    def _is_open(self, request: PlacementRequest, node: Node) -> bool:
        """Return True if the node can accept the request, ignoring resources and static ports."""
        on_node = dict(request.on_node)
        on_node[node.id] = on_node.get(node.id, 0) + self._added.get(node.id, 0)
        context = filters.context_of(self._state, request, self._now_ms)
        context = msgspec.structs.replace(context, on_node=on_node)
        checks = (filters.rejected_here, filters.max_per_node, filters.dynamic_ports)
        return next(filters.reasons(context, node, capacity_filters=checks), None) is None

    def _port_holders(self, request: PlacementRequest, node: Node) -> set[TaskId] | None:
        """Return the tasks that hold the request's static host ports.

        Return None if preemption cannot help, because a task already planned for this node will
        hold those ports.
        """
        ports = [port for port in request.spec.ports.values() if port.host]
        if ports and self._added.get(node.id):
            return None
        used = self._state.ports.get(node.facts.advertise)
        keys = (port_key(port.host, port.protocol) for port in ports)
        return {used[key] for key in keys if used is not None and key in used}

    def _candidates(self, node_id: NodeId, priority_max: int) -> list[Task]:
        """Return the node's preemptible tasks, lowest priority first and then youngest first.

        A group's tasks are excluded if the group cannot afford to lose another task.
        """
        ids = self._state.tasks_by_node.get(node_id, ())
        self._examined += len(ids)
        candidates: list[Task] = []
        for task_id in ids:
            task = self._state.tasks[task_id]
            if task.live and task.id not in self._chosen and self._priority(task) <= priority_max:
                allowed = self._allowance(task)
                if allowed is None or allowed > 0:
                    candidates.append(task)
        candidates.sort(key=lambda task: (self._priority(task), -task.created_at_ms, task.id))
        return candidates

    def _priority(self, task: Task) -> int:
        return priority_of(self._state, self._state.jobs[task.job_id])

    def _allowance(self, task: Task) -> int | None:
        """Return how many tasks of this task's group may be preempted now, or None for no limit."""
        if task.job_id in self._previews:
            return None
        key = (task.job_id, task.group)
        if key not in self._allowed:
            self._allowed[key] = allowance(self._state, task.job_id, task.group)
        return self._allowed[key]

    def _fewest(
        self, candidates: Sequence[Task], required: Sequence[Task], shortfall: Resources
    ) -> tuple[Task, ...] | None:
        others = [task for task in candidates if task not in required]
        if not shortfall.fits_in(_sum(candidates)):
            return None
        tried = 0
        for count in range(max(len(required), 1), VICTIMS_MAX + 1):
            if not shortfall.fits_in(_upper_bound(candidates, count)):
                continue
            best: tuple[Task, ...] | None = None
            for more in itertools.combinations(_useful(others, count), count - len(required)):
                tried += 1
                chosen = (*required, *more)
                is_enough = shortfall.fits_in(_sum(chosen)) and self._are_within_allowance(chosen)
                if is_enough and (best is None or self._cost(chosen) < self._cost(best)):
                    best = chosen
                if tried >= COMBINATIONS_MAX:
                    break
            if best is not None:
                return best
            if tried >= COMBINATIONS_MAX:
                break
        return self._choose_greedily(others, required, shortfall)

    def _choose_greedily(
        self, others: Sequence[Task], required: Sequence[Task], shortfall: Resources
    ) -> tuple[Task, ...] | None:
        """Choose tasks to preempt, largest first, then spare any that turn out not to be needed."""
        chosen = list(required)
        for task in sorted(others, key=lambda task: -_weight(task, shortfall)):
            if shortfall.fits_in(_sum(chosen)):
                break
            if self._are_within_allowance((*chosen, task)):
                chosen.append(task)
        for task in [victim for victim in chosen if victim not in required]:
            rest = [victim for victim in chosen if victim is not task]
            if shortfall.fits_in(_sum(rest)):
                chosen = rest
        limited = [task for task in chosen if task.job_id not in self._previews]
        enough = shortfall.fits_in(_sum(chosen)) and len(limited) <= VICTIMS_MAX
        enough = enough and self._are_within_allowance(chosen)
        return tuple(chosen) if enough else None

    def _are_within_allowance(self, tasks: Sequence[Task]) -> bool:
        counted: dict[tuple[JobId, str], int] = {}
        for task in tasks:
            key = (task.job_id, task.group)
            counted[key] = counted.get(key, 0) + 1
            allowed = self._allowance(task)
            if allowed is not None and counted[key] > allowed:
                return False
        return True

    def _cost(self, tasks: Sequence[Task]) -> tuple[int, list[int], list[int]]:
        """Return a sort key that ranks a set of tasks to preempt.

        The key prefers fewer tasks, then tasks of lower priority, then younger tasks.
        """
        return (
            len(tasks),
            sorted((self._priority(task) for task in tasks), reverse=True),
            [-at_ms for at_ms in sorted(task.created_at_ms for task in tasks)],
        )


def _useful(tasks: Sequence[Task], count: int) -> list[Task]:
    """Return the preemption candidates, keeping at most `count` tasks per group and task size."""
    counts: dict[tuple[JobId, str, Resources], int] = {}
    useful: list[Task] = []
    for task in tasks:
        kind = (task.job_id, task.group, task.resources)
        counts[kind] = counts.get(kind, 0) + 1
        if counts[kind] <= count:
            useful.append(task)
    return useful


def _shortfall(need: Resources, free: Resources) -> Resources:
    """Return how far `free` falls short of `need`, ignoring resources that are not requested."""
    return Resources(
        max(0, need.cpu_milli - free.cpu_milli) if need.cpu_milli else 0,
        max(0, need.memory_bytes - free.memory_bytes) if need.memory_bytes else 0,
        max(0, need.disk_bytes - free.disk_bytes) if need.disk_bytes else 0,
    )


def _sum(tasks: Iterable[Task]) -> Resources:
    found = NOTHING
    for task in tasks:
        found = found + task.resources
    return found


def _upper_bound(tasks: Sequence[Task], count: int) -> Resources:
    """Return an upper bound on the total resources of any `count` of the tasks."""

    def largest(sizes: list[int]) -> int:
        return sum(sorted(sizes, reverse=True)[:count])

    return Resources(
        largest([task.resources.cpu_milli for task in tasks]),
        largest([task.resources.memory_bytes for task in tasks]),
        largest([task.resources.disk_bytes for task in tasks]),
    )


def _weight(task: Task, shortfall: Resources) -> float:
    """Return the fraction of the shortfall that stopping the task would free.

    The fractions are summed over all resources that are in short supply.
    """
    pairs = (
        (task.resources.cpu_milli, shortfall.cpu_milli),
        (task.resources.memory_bytes, shortfall.memory_bytes),
        (task.resources.disk_bytes, shortfall.disk_bytes),
    )
    return sum(min(1.0, have / need) for have, need in pairs if need > 0)


def allowance(state: ClusterState, job_id: JobId, group: str) -> int | None:
    """Return how many of the group's tasks may be preempted.

    At least count − parallelism tasks must keep serving. Return None (no limit) for batch jobs, and
    0 for groups that run on every node.
    """
    job = state.jobs[job_id]
    spec = job.spec.groups.get(group)
    if spec is None or job.spec.is_everywhere(spec):
        return 0
    if job.spec.type is not JobType.SERVICE:
        return None
    serving = {
        task.slot
        for task_id in state.ids_of_job(job_id)
        if (task := state.tasks[task_id]).group == group and task.live and task.serving
    }
    return max(0, len(serving) - (spec.count - max(1, spec.update.parallelism)))
