"""Choose nodes one task at a time.

Each zone has a heap of used nodes and a sorted list of unused nodes. This handles the cases that
the vectorised algorithm cannot: many zones, shared or exhausted ports, and binpack with zones.
"""

import heapq
from collections.abc import Sequence

import msgspec
import numpy as np

from cube.model.job import PlacementPolicy
from cube.scheduler import score
from cube.scheduler.placement.mirror import NO_PLACE, NodeTable
from cube.scheduler.placement.node_scores import NodeScores, ranks_of, task_capacity, zone_loads

_UNBOUNDED = 1 << 60


def by_heap(
    mirror: NodeTable, scores: NodeScores, wanted: int, assigned_ports: list[tuple[int, ...]]
) -> list[int]:
    """Return the row numbers of the chosen nodes in placement order.

    The ports assigned on those nodes are appended to `assigned_ports`.
    """
    combined = scores.combined
    feasible = np.flatnonzero(combined != NO_PLACE)
    if not len(feasible):
        return []
    keys = (combined[feasible] << score.RANK_BITS) + ranks_of(mirror, scores, feasible)
    order = np.argsort(keys)
    zones = Zones(mirror, scores)
    zones.fill(feasible[order].tolist(), keys[order].tolist())
    rescore = Rescore(mirror, scores)
    group = scores.request.spec
    nodes = mirror.nodes
    chosen_rows: list[int] = []
    while len(chosen_rows) < wanted:
        best = zones.best()
        if best is None:
            break
        row = zones.pop(best)
        if group.ports:
            hosts = mirror.ports.allocate(nodes[row], group)
            if hosts is None:  # the node's address has no ports left for the rest of this plan
                zones.settle(best, placed=False, again=None)
                continue
            assigned_ports.append(hosts)
        chosen_rows.append(row)
        key = rescore.add_task_and_rekey(row)
        zones.settle(best, placed=True, again=None if key is None else (key, row))
    return chosen_rows


class Rescore:
    """A helper that recomputes a node's sort key as tasks of one request are placed on it."""

    def __init__(self, mirror: NodeTable, scores: NodeScores) -> None:
        self._mirror = mirror
        self._scores = scores
        self._taken: dict[int, int] = {}
        self._first: dict[int, tuple[int, int, int]] = {}

    def add_task_and_rekey(self, row: int) -> int | None:
        """Add one task to the node's count and return the node's new key, or None if the node is full."""
        scores = self._scores
        mirror = self._mirror
        taken = self._taken[row] = self._taken.get(row, 0) + 1
        if row not in self._first:
            at = np.array([row])
            base = int(scores.combined[row]) - int(scores.scan.cost[row])
            capacity = int(task_capacity(mirror, scores, at, _UNBOUNDED)[0])
            if scores.demand.policy is PlacementPolicy.ROUNDROBIN:
                rank = int(mirror.name_rank[row])
            else:
                rank = score.rank(
                    row, *score.permutation(scores.request.job.name, scores.request.group)
                )
            self._first[row] = (base, capacity, rank)
        base, capacity, rank = self._first[row]
        if taken >= capacity:
            return None
        node = mirror.nodes[row]
        need = scores.demand.need.expected
        used = mirror.expected[:, row].tolist()
        cost = score.cost(
            scores.demand.policy,
            msgspec.structs.replace(
                need,
                cpu_milli=used[0] + taken * need.cpu_milli,
                memory_bytes=used[1] + taken * need.memory_bytes,
            ),
            node.facts.capacity,
            need,
            scores.scan.unit,
            int(mirror.active()[row]) + taken
            if scores.demand.policy is PlacementPolicy.ROUNDROBIN
            else 0,
        )
        points = base + (taken * scores.step << score.COST_BITS)
        return ((points + cost) << score.RANK_BITS) + rank


class Zones:
    """A priority queue of nodes, grouped into zones by their `spread_over` values.

    The zone with the fewest tasks of the group comes first, and ties are broken by the nodes' sort
    keys. Task counts are compared for each `spread_over` attribute in turn.
    """

    def __init__(self, mirror: NodeTable, scores: NodeScores) -> None:
        self._names = scores.request.spec.placement.spread_over
        self._mirror = mirror
        self._counts = zone_loads(mirror, self._names, scores.on_node)
        self._fresh: dict[tuple[str, ...], list[tuple[int, int]]] = {}
        self._touched: dict[tuple[str, ...], list[tuple[int, int]]] = {}
        self._heap: list[tuple[tuple[int, ...], int, tuple[str, ...]]] = []

    def _load(self, zone: tuple[str, ...]) -> tuple[int, ...]:
        return tuple(self._counts.get(zone[:depth], 0) for depth in range(1, len(zone) + 1))

    def fill(self, rows: Sequence[int], keys: Sequence[int]) -> None:
        """Add the nodes that have not been chosen yet. Their rows must be sorted best first."""
        for row, key in zip(rows, keys, strict=True):
            self._fresh.setdefault(self._mirror.zone_of(self._names, row), []).append((key, row))
        for zone, fresh in self._fresh.items():
            fresh.reverse()
            self._touched[zone] = []
            self._queue(zone)

    def _head(self, zone: tuple[str, ...]) -> int | None:
        fresh, touched = self._fresh[zone], self._touched[zone]
        if fresh and touched:
            return min(fresh[-1][0], touched[0][0])
        if fresh:
            return fresh[-1][0]
        return touched[0][0] if touched else None

    def _queue(self, zone: tuple[str, ...]) -> None:
        head = self._head(zone)
        if head is not None:
            heapq.heappush(self._heap, (self._load(zone), head, zone))

    def best(self) -> tuple[str, ...] | None:
        """Pop and return the zone of the best node. Call `settle` to queue the zone again."""
        while self._heap:
            load, head, zone = heapq.heappop(self._heap)
            # A queued zone's load can only grow, so a stale entry may be popped too early but never
            # too late.
            if self._load(zone) == load:
                return zone
            heapq.heappush(self._heap, (self._load(zone), head, zone))
        return None

    def pop(self, zone: tuple[str, ...]) -> int:
        """Remove and return the row number of the best node in the zone."""
        fresh, touched = self._fresh[zone], self._touched[zone]
        if fresh and (not touched or fresh[-1][0] < touched[0][0]):
            return fresh.pop()[1]
        return heapq.heappop(touched)[1]

    def settle(self, zone: tuple[str, ...], placed: bool, again: tuple[int, int] | None) -> None:
        """Put the zone back in the queue, and increment its task count if `placed` is True.

        To make a node available for another task, pass its new (sort key, row number) as `again`.
        """
        for depth in range(1, len(zone) + 1) if placed else ():
            self._counts[zone[:depth]] = self._counts.get(zone[:depth], 0) + 1
        if again is not None:
            heapq.heappush(self._touched[zone], again)
        self._queue(zone)
