"""Choose running tasks to move in order to balance the cluster.

This module only decides; it moves nothing. A move is a start-first replacement: the new task starts
serving before the old task stops. A service's tasks are moved only if two of them can run side by
side and the placement policy spreads tasks. Other job types are never moved.

Rebalancing terminates because every move lowers the same measure and the number of placements is
finite. The measure compares zone crowding first, then node crowding, then uneven utilisation.
Crowding is the sum of a group's squared task counts. Uneven utilisation is the sum of cpu² +
memory² over all nodes, as fractions of capacity. A move is skipped if it gains too little or
conflicts with the task's affinities.
"""

import itertools
from collections import Counter
from collections.abc import Iterator, Sequence

import msgspec

from cube.data.specs.anonymous_volumes import keeps_volume_at
from cube.model.attributes import affinities_of, attribute, satisfies
from cube.model.cluster import ClusterState, Job, Node
from cube.model.ids import NodeId, TaskId
from cube.model.job import GroupSpec, JobType, PlacementPolicy
from cube.model.reasons import StopReason
from cube.model.resources import NOTHING, Resources
from cube.model.task import Task
from cube.scheduler import filters, score
from cube.scheduler.failures import failing_nodes
from cube.scheduler.ports import binds_published_port
from cube.scheduler.rollout import forbids_overlap
from cube.scheduler.work import PlacementRequest

REASON = StopReason.REBALANCE
# maximum number of concurrent task moves in the cluster; each group may have only one
CONCURRENT_MOVES_MAX = 3
COOLDOWN_MS = 600_000  # minimum time before a moved task may move again
ROUND_MS = 3_600_000  # how long a rebalancing round waits for groups to become stable
# The source node must be fuller than the target node by this fraction of capacity, even after the
# move.
GAP = 0.2
SOURCES_MAX = 4  # maximum number of source nodes to try per group, starting with the fullest
TARGETS_MAX = 16  # maximum number of target nodes to try per group, starting with the emptiest
MOVES_MAX = 100  # maximum number of moves shown in a preview


class Move(msgspec.Struct, frozen=True):
    """A proposed move of one task to another node.

    `crowding` and `use` are the reductions in crowding and uneven utilisation (see the module
    docstring). `crowding` takes precedence.
    """

    task: Task
    to: NodeId
    crowding: int
    use: float


class _Group(msgspec.Struct):
    """A group whose tasks are all up to date and serving, with the locations of those tasks."""

    job: Job
    name: str
    spec: GroupSpec
    tasks: dict[TaskId, Task]
    at: dict[TaskId, NodeId]
    on_node: dict[NodeId, int]


class Balance:
    """A model of the current placement, used to evaluate moves.

    `best` returns the next move, and `take` applies a move to the model.
    """

    def __init__(self, state: ClusterState, now_ms: int) -> None:
        self._state = state
        self._now_ms = now_ms
        self._used = {node_id: state.reserved.get(node_id, NOTHING) for node_id in state.nodes}
        self._nodes = sorted(
            (node for node in state.nodes.values() if node.accepts_tasks),
            key=lambda node: (node.name, node.id),
        )
        self._sorted: list[Node] | None = None
        self._use_of: dict[NodeId, float] = {}
        self.under_way = 0
        # True if a movable group has tasks that are missing, outdated or not serving
        self.restless = False
        self._groups = list(self._settled_groups())

    def _settled_groups(self) -> Iterator[_Group]:
        for job in sorted(self._state.jobs.values(), key=lambda job: (job.name, job.id)):
            if job.spec.type is not JobType.SERVICE or job.stopped or job.deleted:
                continue
            tasks: dict[str, list[Task]] = {}
            for task in self._state.tasks_of_job(job.id):
                if not task.ended:
                    tasks.setdefault(task.group, []).append(task)
            self.under_way += sum(_count_moves(found) for found in tasks.values())
            deployment = job.deployment
            is_rolling = deployment is not None and deployment.is_open
            # Moving one of these groups would restart the other groups that share its network.
            followed = {spec.partner for spec in job.spec.groups.values()}
            for name, spec in sorted(job.spec.groups.items()):
                group_tasks = tasks.get(name, [])
                if name in followed or not _is_movable(job, spec, self._state):
                    continue
                if is_rolling or not _is_settled(job, spec, group_tasks):
                    self.restless = True
                else:
                    yield _group(job, name, spec, group_tasks)

    def best(self) -> Move | None:
        """Return the task move that improves the balance most, or None if the cluster is balanced."""
        return next(iter(self.each()), None)

    def each(self) -> list[Move]:
        """Return the best task move for each group, sorted with the largest improvement first."""
        moves = [move for group in self._groups if (move := self._best_of(group)) is not None]
        return sorted(moves, key=lambda move: (-move.crowding, -move.use, move.task.id))

    def again(self, move: Move) -> Move | None:
        """Recompute the best move for the same group, after other moves were applied."""
        return self._best_of(self._group_of(move))

    def _group_of(self, move: Move) -> _Group:
        return next(group for group in self._groups if move.task.id in group.tasks)

    def take(self, move: Move, *, finally_: bool = False) -> None:
        """Record the move as in progress, and exclude its group from further moves.

        If `finally_` is True, record the move as completed instead.
        """
        group = self._group_of(move)
        source = group.at[move.task.id]
        self._used[move.to] = self._used[move.to] + group.spec.resources
        self._sorted = None
        self._use_of.clear()
        if not finally_:
            self._groups.remove(group)
            self.under_way += 1
            return
        self._used[source] = self._used[source] - group.spec.resources
        group.on_node[source] -= 1
        group.on_node[move.to] = group.on_node.get(move.to, 0) + 1
        group.at[move.task.id] = move.to
        del group.tasks[move.task.id]  # the task cannot move again until its cooldown has passed

    def _best_of(self, group: _Group) -> Move | None:
        tasks = [
            task
            for task in group.tasks.values()
            if not self._is_in_cooldown(task) and not binds_published_port(task, group.spec)
        ]
        if not tasks or len(self._nodes) < 2:
            return None
        zones = _Zones(self._state, group)
        tasks.sort(key=lambda task: self._fullness(group, zones, task))
        # Moving any task off a given node has the same gain, so consider only the first task on
        # each node.
        sources: dict[NodeId, Task] = {}
        for task in tasks:
            sources.setdefault(group.at[task.id], task)
        targets = self._targets(group, zones)
        best: Move | None = None
        for task in list(sources.values())[:SOURCES_MAX]:
            moves = (self._evaluate(group, zones, task, node) for node in targets)
            move = next((candidate for candidate in moves if candidate is not None), None)
            if move is not None and (
                best is None or (move.crowding, move.use) > (best.crowding, best.use)
            ):
                best = move
        return best

    def _targets(self, group: _Group, zones: _Zones) -> list[Node]:
        """Return the candidate target nodes, sorted by how many of the group's tasks they run."""
        closed = failing_nodes(group.job, group.spec, list(group.tasks.values()), self._now_ms)
        nodes = self._by_use()
        if not group.spec.placement.spread_over:
            without = (node for node in nodes if node.id not in group.on_node)
            nodes = [
                *itertools.islice(without, TARGETS_MAX + len(closed)),
                *(node for node in nodes if node.id in group.on_node),
            ]
        found = [node for node in nodes if node.id not in closed]
        found.sort(key=lambda node: (zones.load(node.id), group.on_node.get(node.id, 0)))
        return found[:TARGETS_MAX]

    def _by_use(self) -> list[Node]:
        if self._sorted is None:
            self._sorted = sorted(self._nodes, key=lambda node: (self._use(node), node.name))
        return self._sorted

    def _is_in_cooldown(self, task: Task) -> bool:
        return task.placed_reason == REASON and self._now_ms - task.created_at_ms < COOLDOWN_MS

    def _fullness(self, group: _Group, zones: _Zones, task: Task) -> tuple[object, ...]:
        """Return a sort key that puts tasks on the fullest nodes first, then the youngest tasks."""
        node_id = group.at[task.id]
        use = self._use(self._state.nodes[node_id])
        load = tuple(-count for count in zones.load(node_id))
        return load, -group.on_node[node_id], -use, -task.created_at_ms, task.id

    def _use(self, node: Node) -> float:
        known = self._use_of.get(node.id)
        if known is None:
            used = self._used[node.id].expected
            capacity = node.facts.capacity
            known = score.share(used.cpu_milli, capacity.cpu_milli)
            known += score.share(used.memory_bytes, capacity.memory_bytes)
            self._use_of[node.id] = known
        return known

    def _evaluate(self, group: _Group, zones: _Zones, task: Task, node: Node) -> Move | None:
        source = self._state.nodes[group.at[task.id]]
        if source.id == node.id:
            return None
        move = self._gain(group, zones, task, source, node)
        if move is None or not self._fits(group, node):
            return None
        return (
            None
            if _affinity_score(group.spec, node) < _affinity_score(group.spec, source)
            else move
        )

    def _gain(
        self, group: _Group, zones: _Zones, task: Task, source: Node, node: Node
    ) -> Move | None:
        before = group.on_node[source.id]
        after = group.on_node.get(node.id, 0)
        in_zones = zones.gain(source.id, node.id)
        on_nodes = 2 * (before - after - 1)
        use, least = self._use_gain(group.spec.resources.expected, source, node)
        for gain in (*in_zones, on_nodes):
            if gain < 0:
                return None
            if gain > 0:
                return Move(task, node.id, gain, use)
        return Move(task, node.id, 0, use) if use >= least > 0.0 else None

    def _use_gain(self, need: Resources, source: Node, node: Node) -> tuple[float, float]:
        """Return how much a move reduces uneven utilisation, and the minimum worthwhile reduction."""
        gain = moved = 0.0
        for kind in ("cpu_milli", "memory_bytes"):
            amount = getattr(need, kind)
            for endpoint, sign in ((source, -1), (node, 1)):
                capacity = getattr(endpoint.facts.capacity, kind)
                used = getattr(self._used[endpoint.id].expected, kind)
                before = score.share(used, capacity)
                after = score.share(used + sign * amount, capacity)
                gain += before * before - after * after
                moved += abs(after - before)
        return gain, GAP * moved

    def _fits(self, group: _Group, node: Node) -> bool:
        most = group.spec.placement.max_per_node
        if most and group.on_node.get(node.id, 0) >= most:
            return False
        if not group.spec.resources.fits_in(node.facts.capacity - self._used[node.id]):
            return False
        platforms = self._state.platforms_of(group.job, group.spec)
        context = filters.Context(self._state, group.spec, self._now_ms, platforms=platforms)
        found = filters.reasons(
            context, node, accepting=(), capacity_filters=(filters.dynamic_ports,)
        )
        return next(found, None) is None


class _Zones:
    """A group's task count in each of its `spread_over` zones, outermost zone first."""

    def __init__(self, state: ClusterState, group: _Group) -> None:
        self._names = group.spec.placement.spread_over
        self._state = state
        self._counts: dict[tuple[str, ...], int] = {}
        for node_id, count in group.on_node.items():
            for zone in self._zones(node_id):
                self._counts[zone] = self._counts.get(zone, 0) + count

    def _zones(self, node_id: NodeId) -> list[tuple[str, ...]]:
        if not self._names:
            return []
        node = self._state.nodes[node_id]
        values = tuple(attribute(node, name) or "" for name in self._names)
        return [values[:depth] for depth in range(1, len(values) + 1)]

    def load(self, node_id: NodeId) -> tuple[int, ...]:
        return tuple([self._counts.get(zone, 0) for zone in self._zones(node_id)])

    def gain(self, source: NodeId, target: NodeId) -> list[int]:
        """Return the reduction in crowding at each zone level.

        The reduction is 0 at levels where both nodes are in the same zone.
        """
        return [
            0
            if source_zone == target_zone
            else 2 * (self._counts.get(source_zone, 0) - self._counts.get(target_zone, 0) - 1)
            for source_zone, target_zone in zip(
                self._zones(source), self._zones(target), strict=True
            )
        ]


def _is_movable(job: Job, spec: GroupSpec, state: ClusterState) -> bool:
    policy = score.policy_of(spec, state.settings.policy)
    spreads = policy in (PlacementPolicy.EPVM, PlacementPolicy.SPREAD)
    records = state.volumes[job.id].values() if job.id in state.volumes else ()
    keeps_data = any(
        one.is_anonymous
        and job.spec.groups.get(one.group) is spec
        and keeps_volume_at(spec, one.target)
        for one in records
    )
    return spreads and spec.count > 0 and not forbids_overlap(job, spec) and not keeps_data


def _is_settled(job: Job, spec: GroupSpec, tasks: Sequence[Task]) -> bool:
    """Return True if every slot has exactly one task, which is up to date and serving."""
    return (
        len(tasks) == spec.count
        and {task.slot for task in tasks} == set(range(spec.count))
        and all(task.live and task.serving and task.version == job.version for task in tasks)
    )


def _count_moves(tasks: Sequence[Task]) -> int:
    """Count the moves in progress among one group's tasks."""
    slots: dict[int, list[Task]] = {}
    for task in tasks:
        slots.setdefault(task.slot, []).append(task)
    return sum(
        len(found) > 1 and any(task.placed_reason == REASON for task in found)
        for found in slots.values()
    )


def _group(job: Job, name: str, spec: GroupSpec, tasks: Sequence[Task]) -> _Group:
    on_node = Counter(task.node_id for task in tasks)
    at = {task.id: task.node_id for task in tasks}
    return _Group(job, name, spec, {task.id: task for task in tasks}, at, on_node)


def _affinity_score(spec: GroupSpec, node: Node) -> int:
    return sum(affinity.weight for affinity in affinities_of(spec) if satisfies(node, affinity))


def _next_moves(balance: Balance) -> list[Move]:
    """Return the task moves to start now.

    At most one move per group, and `CONCURRENT_MOVES_MAX` moves in the whole cluster, may be in
    progress. All groups are evaluated once. The groups that would improve the balance most are
    evaluated again just before their move is chosen.
    """
    moves: list[Move] = []
    if balance.under_way >= CONCURRENT_MOVES_MAX:
        return moves
    for move in balance.each():
        current_move = balance.again(move)
        if current_move is not None:
            balance.take(current_move)
            moves.append(current_move)
            if balance.under_way >= CONCURRENT_MOVES_MAX:
                break
    return moves


def step(state: ClusterState, now_ms: int) -> tuple[list[Move], bool]:
    """Return the task moves to start now, and whether the rebalancing round is over.

    The round is over when no moves remain or are in progress, and all groups are stable. A round
    waits at most `ROUND_MS` for groups to become stable.
    """
    balance = Balance(state, now_ms)
    found = _next_moves(balance)
    waits = balance.restless and now_ms < state.rebalance_since_ms + ROUND_MS
    return found, not (found or balance.under_way or waits)


def all_moves(state: ClusterState, now_ms: int) -> list[Move]:
    """Return all moves that rebalancing would make if nothing else changed, in order of gain.

    Each task moves at most once.
    """
    balance = Balance(state, now_ms)
    moves: list[Move] = []
    while len(moves) < MOVES_MAX:
        move = balance.best()
        if move is None:
            break
        balance.take(move, finally_=True)
        moves.append(move)
    return moves


def request_of(state: ClusterState, move: Move) -> PlacementRequest:
    """Return a request for the moved task's replacement, pinned to the target node."""
    task = move.task
    job = state.jobs[task.job_id]
    return PlacementRequest(
        job=job,
        group=task.group,
        spec=job.spec.groups[task.group],
        slots=(task.slot,),
        version=job.version,
        replaces=(task.id,),
        only_on=(move.to,),
        reason=REASON,
    )
