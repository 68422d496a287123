"""Where the tasks of one group go: one scan per group, and still the same choice, task by task, as a
loop that scores every node for every task would make.

Why that is exact: placing a task changes the key of the chosen node only. So k tasks go to at most k
nodes, and these are among the k best untouched ones: the rest of the scan is never looked at again.
- keys that do not fall as a node fills (spread, epvm, greedy): the k smallest of all (node, level)
  pairs are the greedy choice, because each node's keys are a sorted list and greed merges them;
- binpack's keys fall: the best node stays best until it is full, so nodes are filled in order;
- zones, and ports that several nodes share: a heap of touched nodes beside the sorted fresh ones.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec
import numpy as np

from cube.model.ids import JobId, NodeId
from cube.model.job import PlacementPolicy
from cube.model.resources import NOTHING, Resources
from cube.scheduler import filters, score
from cube.scheduler.placement.columns import by_columns, by_zones
from cube.scheduler.placement.heap import by_heap
from cube.scheduler.placement.mirror import NO_PLACE, Mirror
from cube.scheduler.placement.node_scores import scores_for
from cube.scheduler.placement.vector import Demand, Ints
from cube.scheduler.work import PlacementRequest


class Picks(msgspec.Struct, frozen=True):
    """slots[i] goes to the mirror's rows[i]; `ports`, where the group has some, as in
    GroupPlacement."""

    slots: tuple[int, ...]
    rows: list[int]
    ports: list[tuple[int, ...]]


_NOWHERE = Picks((), [], [])
NEVER_MS = 1 << 62  # until when a node is closed that is not to be opened by time


class Placer:
    """Places requests one after another on a mirror, which each placement fills."""

    def __init__(self, mirror: Mirror, default: PlacementPolicy, seed: str) -> None:
        self._mirror = mirror
        self._default = default
        self._placed: dict[tuple[JobId, str], list[tuple[Ints, Ints]]] = {}
        mirror.ports.begin(seed)

    def demand_of(self, request: PlacementRequest) -> Demand:
        group = request.spec
        return Demand(
            filters.selector_of(group),
            group.resources,
            score.policy_of(group, self._default),
        )

    def place(self, request: PlacementRequest, most: int) -> Picks:
        """The first slots of the request, `most` at most and as many as fit, in order of choice. The
        mirror holds them afterwards."""
        if not request.failing_nodes:
            return self._place(request, most)
        closed = {**request.avoid, **dict.fromkeys(request.failing_nodes, NEVER_MS)}
        picks = self._place(msgspec.structs.replace(request, avoid=closed), most)
        count = len(picks.slots)
        if count == min(len(request.slots), most):
            return picks
        rest = self._place(
            msgspec.structs.replace(request, slots=request.slots[count:]), most - count
        )
        return Picks(picks.slots + rest.slots, picks.rows + rest.rows, picks.ports + rest.ports)

    def _place(self, request: PlacementRequest, most: int) -> Picks:
        wanted = min(len(request.slots), most)
        if wanted <= 0 or not len(self._mirror):
            return _NOWHERE
        demand = self.demand_of(request)
        scores = scores_for(self._mirror, request, demand, self.on_node(request))
        ports = bool(request.spec.ports)
        rows: list[int] | None = None
        given: list[tuple[int, ...]] = []
        if not (ports and self._mirror.domains_shared):
            if request.spec.placement.spread_over:
                rows = by_zones(self._mirror, scores, wanted)
            else:
                rows = by_columns(self._mirror, scores, wanted)
        if rows is not None and ports:
            rows = self._with_ports(request, rows, given)
        if rows is None:
            rows = by_heap(self._mirror, scores, wanted, given)
        self._take(request, rows)
        return Picks(request.slots[: len(rows)], rows, given)

    def free(self, node_id: NodeId) -> Resources:
        """What the plan so far leaves of the node."""
        row = self._mirror.row(node_id)
        if row is None:
            return NOTHING
        left = self._mirror.capacity[:, row] - self._mirror.used[:, row]
        return Resources(*left.tolist())

    @property
    def node_ids(self) -> list[NodeId]:
        """By row."""
        return self._mirror.ids

    def place_only_on(self, request: PlacementRequest, most: int) -> Picks:
        """Each slot on its own node of `request.only_on`, where that has room."""
        scan = self._mirror.scan(self.demand_of(request))
        limit, there = request.spec.placement.max_per_node, dict(self.on_node(request))
        free: dict[int, Resources] = {}  # what this leaves of the nodes
        slots: list[int] = []
        rows: list[int] = []
        given: list[tuple[int, ...]] = []
        for slot, node_id in zip(request.slots, request.only_on, strict=True):
            row = self._mirror.row(node_id)
            if len(rows) >= most or row is None or scan.cost[row] == NO_PLACE:
                continue
            if node_id in request.avoid or (limit and there.get(node_id, 0) >= limit):
                continue
            if request.spec.ports and self._mirror.ports.awaits(
                self._mirror.nodes[row], request.spec
            ):
                continue
            left = free.get(row) or self.free(node_id)
            if not request.spec.resources.fits_in(left):
                continue
            hosts: tuple[int, ...] | None = ()
            if request.spec.ports:
                hosts = self._mirror.ports.give(self._mirror.nodes[row], request.spec)
            if hosts is None:
                continue
            slots.append(slot)
            rows.append(row)
            free[row] = left - request.spec.resources
            there[node_id] = there.get(node_id, 0) + 1
            if hosts:
                given.append(hosts)
        self._take(request, rows)
        return Picks(tuple(slots), rows, given)

    def _with_ports(
        self, request: PlacementRequest, rows: list[int], given: list[tuple[int, ...]]
    ) -> list[int] | None:
        """The same rows with ports in `given`; None, and nothing given, when ports run out: then
        the choice depends on them and the heap has to make it."""
        for at, row in enumerate(rows):
            hosts = self._mirror.ports.give(self._mirror.nodes[row], request.spec)
            if hosts is None:
                for back, taken in zip(rows[:at], given, strict=True):
                    self._mirror.ports.take_back(self._mirror.nodes[back], request.spec, taken)
                given.clear()
                return None
            given.append(hosts)
        return rows

    def _take(self, request: PlacementRequest, rows: list[int]) -> None:
        if not rows:
            return
        if len(rows) == 1:
            distinct, counts = np.array(rows, dtype=np.int64), np.ones(1, dtype=np.int64)
        else:
            distinct, counts = np.unique(np.array(rows, dtype=np.int64), return_counts=True)
        self._placed.setdefault((request.job.id, request.group), []).append((distinct, counts))
        self._mirror.take(distinct, counts, request.spec.resources)

    def on_node(self, request: PlacementRequest) -> Mapping[NodeId, int]:
        """Unended tasks of the group by node, those of this plan included."""
        placed = self._placed.get((request.job.id, request.group))
        if not placed:
            return request.on_node
        both = dict(request.on_node)
        for rows, counts in placed:
            for row, count in zip(rows.tolist(), counts.tolist(), strict=True):
                node_id = self._mirror.ids[row]
                both[node_id] = both.get(node_id, 0) + count
        return both
