"""Choose nodes for the tasks of one group with a single scan.

The result is the same as if every node were scored for every task. Placing a task changes only the
chosen node's sort key, so k tasks go to at most k nodes, all of them among the k best unused nodes.
The rest of the scan is never needed again.

- With spread, epvm and greedy, keys never decrease as a node fills. Choosing greedily then merges
  the nodes' sorted lists of keys, so the result is the k smallest (node, level) pairs.
- With binpack, keys decrease. The best node stays best until it is full, so nodes are filled in
  order.
- Zones and shared ports need a heap of used nodes in addition to the sorted list of unused nodes.
"""

from collections.abc import Mapping, Sequence

import msgspec
import numpy as np

from cube.model.ids import JobId, NodeId
from cube.model.job import PlacementPolicy
from cube.model.resources import NOTHING, Resources
from cube.scheduler import filters, score
from cube.scheduler.placement.columns import by_columns, by_zones
from cube.scheduler.placement.heap import by_heap
from cube.scheduler.placement.mirror import NO_PLACE, NodeTable
from cube.scheduler.placement.node_scores import scores_for
from cube.scheduler.placement.vector import Demand, Ints
from cube.scheduler.work import Member, PlacementRequest


class Picks(msgspec.Struct, frozen=True):
    """The nodes chosen for a placement request.

    The task for slots[i] is placed on the node in row rows[i] of the NodeTable. If the group has
    ports, `ports` lists them in the same format as GroupPlacement.
    """

    slots: tuple[int, ...]
    rows: list[int]
    ports: list[tuple[int, ...]]


_NOWHERE = Picks((), [], [])
NEVER_MS = 1 << 62  # expiry time for a node exclusion that never expires


class Placer:
    """A helper that chooses nodes for one request at a time and records them in the NodeTable."""

    def __init__(self, mirror: NodeTable, default: PlacementPolicy, seed: str) -> None:
        self._mirror = mirror
        self._default = default
        self._placed: dict[tuple[JobId, str], list[tuple[Ints, Ints]]] = {}
        self._peers: dict[JobId, dict[Member, NodeId]] = {}  # those placed in this plan
        mirror.ports.begin(seed)

    def demand_of(self, request: PlacementRequest) -> Demand:
        group = request.spec
        platforms = self._mirror.state.platforms_of(request.job, group, request.version)
        return Demand(
            filters.selector_of(group, platforms, request.is_in_place),
            group.resources,
            score.policy_of(group, self._default),
        )

    def place(self, request: PlacementRequest, limit: int) -> Picks:
        """Place up to `limit` of the request's slots, in order, and record the placements in the mirror."""
        if not request.failing_nodes:
            return self._place(request, limit)
        closed = {**request.avoid, **dict.fromkeys(request.failing_nodes, NEVER_MS)}
        picks = self._place(msgspec.structs.replace(request, avoid=closed), limit)
        count = len(picks.slots)
        if count == min(len(request.slots), limit):
            return picks
        rest = self._place(
            msgspec.structs.replace(request, slots=request.slots[count:]), limit - count
        )
        return Picks(picks.slots + rest.slots, picks.rows + rest.rows, picks.ports + rest.ports)

    def _place(self, request: PlacementRequest, max_tasks: int) -> Picks:
        wanted = min(len(request.slots), max_tasks)
        if wanted <= 0 or not len(self._mirror):
            return _NOWHERE
        demand = self.demand_of(request)
        if (peers := request.peers) is not None:
            placed = self._peers.get(request.job.id, {})
            homes = {key: at for key, at in placed.items() if key[0] in peers.circles[-1]}
            peers = msgspec.structs.replace(peers, homes={**peers.homes, **homes})
            request = msgspec.structs.replace(request, peers=peers)
        scores = scores_for(self._mirror, request, demand, self.on_node(request))
        ports = bool(request.spec.ports)
        rows: list[int] | None = None
        assigned_ports: list[tuple[int, ...]] = []
        if not (ports and self._mirror.domains_shared):
            if request.spec.placement.spread_over:
                rows = by_zones(self._mirror, scores, wanted)
            else:
                rows = by_columns(self._mirror, scores, wanted)
        if rows is not None and ports:
            rows = self._with_ports(request, rows, assigned_ports)
        if rows is None:
            rows = by_heap(self._mirror, scores, wanted, assigned_ports)
        self._take(request, request.slots, rows)
        return Picks(request.slots[: len(rows)], rows, assigned_ports)

    def free(self, node_id: NodeId) -> Resources:
        """Return the node's free resources after the placements made so far in this plan."""
        row = self._mirror.row(node_id)
        if row is None:
            return NOTHING
        left = self._mirror.capacity[:, row] - self._mirror.used[:, row]
        return Resources(*left.tolist())

    @property
    def node_ids(self) -> list[NodeId]:
        """Return the node ids, indexed by row."""
        return self._mirror.ids

    def place_only_on(self, request: PlacementRequest, max_tasks: int) -> Picks:
        """Place each slot on its node from `request.only_on`, if that node has free capacity."""
        scan = self._mirror.scan(self.demand_of(request))
        limit = request.spec.placement.max_per_node
        task_counts = dict(self.on_node(request))
        free: dict[int, Resources] = {}  # resources left on each node after these placements
        slots: list[int] = []
        rows: list[int] = []
        assigned_ports: list[tuple[int, ...]] = []
        for slot, node_id in zip(request.slots, request.only_on, strict=True):
            row = self._mirror.row(node_id)
            if len(rows) >= max_tasks or row is None or scan.cost[row] == NO_PLACE:
                continue
            if node_id in request.avoid or (limit and task_counts.get(node_id, 0) >= limit):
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
                hosts = self._mirror.ports.allocate(self._mirror.nodes[row], request.spec)
            if hosts is None:
                continue
            slots.append(slot)
            rows.append(row)
            free[row] = left - request.spec.resources
            task_counts[node_id] = task_counts.get(node_id, 0) + 1
            if hosts:
                assigned_ports.append(hosts)
        self._take(request, slots, rows)
        return Picks(tuple(slots), rows, assigned_ports)

    def _with_ports(
        self, request: PlacementRequest, rows: list[int], assigned_ports: list[tuple[int, ...]]
    ) -> list[int] | None:
        """Assign ports on the nodes in `rows`, append them to `assigned_ports` and return `rows`.

        If the ports run out, undo the assignments and return None. The choice of nodes then depends
        on port availability, so the caller must use the heap-based algorithm.
        """
        for at, row in enumerate(rows):
            hosts = self._mirror.ports.allocate(self._mirror.nodes[row], request.spec)
            if hosts is None:
                for earlier_row, taken in zip(rows[:at], assigned_ports, strict=True):
                    self._mirror.ports.take_back(
                        self._mirror.nodes[earlier_row], request.spec, taken
                    )
                assigned_ports.clear()
                return None
            assigned_ports.append(hosts)
        return rows

    def _take(self, request: PlacementRequest, slots: Sequence[int], rows: list[int]) -> None:
        if not rows:
            return
        for slot, row in zip(slots, rows, strict=False) if request.peers else ():
            self._peers.setdefault(request.job.id, {})[request.group, slot] = self._mirror.ids[row]
        if len(rows) == 1:
            distinct = np.array(rows, dtype=np.int64)
            counts = np.ones(1, dtype=np.int64)
        else:
            distinct, counts = np.unique(np.array(rows, dtype=np.int64), return_counts=True)
        self._placed.setdefault((request.job.id, request.group), []).append((distinct, counts))
        self._mirror.take(distinct, counts, request.spec.resources)

    def on_node(self, request: PlacementRequest) -> Mapping[NodeId, int]:
        """Count the group's unfinished tasks by node, including those placed in this plan."""
        placed = self._placed.get((request.job.id, request.group))
        if not placed:
            return request.on_node
        totals = dict(request.on_node)
        for rows, counts in placed:
            for row, count in zip(rows.tolist(), counts.tolist(), strict=True):
                node_id = self._mirror.ids[row]
                totals[node_id] = totals.get(node_id, 0) + count
        return totals
