"""A columnar cache of the nodes in the cluster state, for vectorised scans.

Row i is the i-th node in id order, so row numbers and ranks depend only on the state. This module
imports numpy. To keep an idle agent's memory use low, the module is not imported until the node
computes its first plan.
"""

from collections import OrderedDict
from collections.abc import Mapping, Sequence

import immutables
import msgspec
import numpy as np

from cube.model.attributes import affinities_of, attribute, matches
from cube.model.cluster import ClusterState, Node, port_key
from cube.model.commands import ApplyPlan
from cube.model.events import Event, NodeEvent, TaskEvent
from cube.model.ids import NodeId
from cube.model.job import Affinity, Constraint, GroupSpec, PlacementPolicy
from cube.model.lifecycle import ENDED
from cube.model.resources import NOTHING, Resources
from cube.scheduler import filters, score
from cube.scheduler.filters import NodeSelector
from cube.scheduler.placement.vector import Bools, Demand, Floats, Ints, policy_cost, power, share
from cube.scheduler.ports import PortAllocator

# Maximum number of cached node masks. Each uses 1 byte per node, for a total of 10 MB at 10,000
# nodes.
MASKS_MAX = 1024
# Maximum number of cached Scan objects. Each uses 24 bytes per node, for a total of 15 MB at 10,000
# nodes.
SCANS_MAX = 64
# Maximum number of cached zone groupings. There is one per set of attributes, and each uses 8 bytes
# per node.
ZONES_MAX = 64
# score of a node on which the task does not fit; greater than any packed (points, cost) value
NO_PLACE = (1 << (score.POINT_BITS - 1 + score.COST_BITS)) - 1
_RELOAD_SHARE = 4  # if more than 1/4 of the rows changed, costs are recomputed on demand


class Scan:
    """The cost of placing a task with a given Demand on each node.

    The cost is NO_PLACE on nodes where the task does not fit. `NodeTable.scan` keeps the costs up to
    date.
    """

    __slots__ = ("cost", "growth_cpu", "growth_memory", "mask", "seen", "unit")

    def __init__(self, mask: Bools, cpu: Floats, memory: Floats, unit: float, cost: Ints) -> None:
        self.mask = mask
        self.growth_cpu = cpu
        self.growth_memory = memory
        self.unit = unit
        self.cost = cost
        self.seen = 0


def _set_amounts(column: Ints, at: Ints, values: list[Resources]) -> None:
    column[0, at] = [value.cpu_milli for value in values]
    column[1, at] = [value.memory_bytes for value in values]
    column[2, at] = [value.disk_bytes for value in values]


class NodeTable:
    """A copy of the cluster's nodes, stored as numpy columns with one row per node.

    The columns reflect the last state passed to `sync`. Resources allocated with `take` since then
    count as used.
    """

    def __init__(self) -> None:
        self.ids: list[NodeId] = []
        self.nodes: list[Node] = []
        self.ports = PortAllocator()
        # number of times so far that a node's value was compared with a condition
        self.compared = 0
        self.capacity_grew = (
            True  # True if a task that previously fit nowhere may now fit on some node
        )
        self._state: ClusterState | None = None
        self._nodes_seen: immutables.Map[NodeId, Node] = immutables.Map()
        self._index: dict[NodeId, int] = {}
        self._reserved: list[Resources] = []
        self._reserved_seen: immutables.Map[NodeId, Resources] = immutables.Map()
        # nodes whose reservations may have changed since the last sync
        self._reserved_noted: set[NodeId] = set()
        self._masks: OrderedDict[NodeSelector, Bools] = OrderedDict()
        self._scans: OrderedDict[Demand, Scan] = OrderedDict()
        self._zones: OrderedDict[tuple[str, ...], dict[tuple[str, ...], Ints]] = OrderedDict()
        self._points: OrderedDict[tuple[Affinity, ...], Ints] = OrderedDict()
        # rows that differ from the cluster state, in the order in which they changed; may contain
        # duplicates
        self._touched: list[int] = []
        self._active: Ints | None = None
        self._taken: list[tuple[Ints, Ints]] = []  # (rows, counts) allocated since the last sync
        self.kept: Mapping[NodeId, Resources] = {}  # see keep_free
        self._allocate(0)

    def _allocate(self, size: int) -> None:
        self.accepts: Bools = np.zeros(size, dtype=np.bool_)
        self.capacity: Ints = np.zeros((3, size), dtype=np.int64)
        self.used: Ints = np.zeros((3, size), dtype=np.int64)
        # `used` decides whether a task fits. This adds the assumed amounts, and decides the cost.
        self.expected: Ints = np.zeros((3, size), dtype=np.int64)
        # score.BASE raised to each node's CPU utilisation (x) and memory utilisation (y)
        self.x: Floats = np.ones(size, dtype=np.float64)
        self.y: Floats = np.ones(size, dtype=np.float64)
        self.name_rank: Ints = np.zeros(size, dtype=np.int64)
        self.domain: Ints = np.zeros(size, dtype=np.int64)
        self.domains_shared = False

    def __len__(self) -> int:
        return len(self.ids)

    def row(self, node_id: NodeId) -> int | None:
        return self._index.get(node_id)

    # Synchronising with the state

    def sync(self, state: ClusterState) -> None:
        """Update the columns to match `state`, discarding all allocations made with `take`."""
        last = self._state
        self._active = None
        self._taken = []
        self.kept = {}
        rows: set[int] = set()
        if last is None or not self._same_nodes(state):
            self._rebuild(state)
        else:
            rows.update(self._touched)
            self._touched = []
            if state.reserved is not last.reserved:
                rows.update(self._changed_reserved(state))
            changed = [] if state.nodes is self._nodes_seen else self._changed_nodes(state)
            self._fill(sorted(rows.union(changed)), sorted(changed))
            rows.update(changed)
        self._state = state
        self._nodes_seen = state.nodes
        self._reserved_seen = state.reserved
        self._reserved_noted.clear()
        self.ports.sync(state)
        self._refresh_scans(rows)

    def note(self, before: ClusterState, after: ClusterState, events: Sequence[Event]) -> None:
        """Record which nodes' reservations have changed, so that the next sync can skip the rest.

        This relies on two invariants: nodes change only with a NodeEvent, and a node's reservations
        change only with a TaskEvent for that node. See Scheduler.note.
        """
        if self._nodes_seen is before.nodes and not any(isinstance(e, NodeEvent) for e in events):
            self._nodes_seen = after.nodes
        if self._reserved_seen is before.reserved:
            self._reserved_seen = after.reserved
            self._reserved_noted.update([e.node_id for e in events if isinstance(e, TaskEvent)])

    def _same_nodes(self, state: ClusterState) -> bool:
        if state.nodes is self._nodes_seen:
            return True
        return len(state.nodes) == len(self.ids) and all(key in self._index for key in state.nodes)

    def _rebuild(self, state: ClusterState) -> None:
        self.ids = sorted(state.nodes)
        assert len(self.ids) <= score.NODES_MAX
        self.nodes = [state.nodes[node_id] for node_id in self.ids]
        self._index = {node_id: row for row, node_id in enumerate(self.ids)}
        self._reserved = [state.reserved.get(node_id, NOTHING) for node_id in self.ids]
        self._clear_caches()
        self._touched = []
        self._allocate(len(self.ids))
        self._index_names_and_addresses()
        self._fill(range(len(self.ids)), range(len(self.ids)))
        self.capacity_grew = True

    def _clear_caches(self) -> None:
        """Clear all caches that depend on node properties."""
        self._masks.clear()
        self._scans.clear()
        self._zones.clear()
        self._points.clear()

    def _index_names_and_addresses(self) -> None:
        """Recompute the columns that depend on node names and addresses."""
        names = sorted(range(len(self.ids)), key=lambda row: (self.nodes[row].name, self.ids[row]))
        for position, row in enumerate(names):
            self.name_rank[row] = position
        numbers: dict[str, int] = {}
        for row, node in enumerate(self.nodes):
            self.domain[row] = numbers.setdefault(node.facts.advertise, len(numbers))
        self.domains_shared = len(numbers) < len(self.ids)

    def _changed_nodes(self, state: ClusterState) -> list[int]:
        rows = []
        moved = False
        for node_id, node in state.nodes.items():
            row = self._index[node_id]
            old = self.nodes[row]
            if old is node:
                continue
            rows.append(row)
            self.nodes[row] = node
            if old.facts is not node.facts or old.labels != node.labels or old.name != node.name:
                moved = True
        if moved:
            # Node facts change only when an agent starts, and labels change only manually. Both are
            # rare, so a full rebuild is acceptable.
            self._clear_caches()
            self._index_names_and_addresses()
            self.capacity_grew = True
        return rows

    def _changed_reserved(self, state: ClusterState) -> list[int]:
        is_noted = self._reserved_seen is state.reserved
        rows = []
        get = state.reserved.get
        index = self._index
        known = self._reserved
        for node_id in self._reserved_noted if is_noted else self.ids:
            row = index.get(node_id)
            if row is None:  # the node appeared in a task event but has since been removed
                continue
            now = get(node_id, NOTHING)
            if now is not known[row]:
                rows.append(row)
                known[row] = now
        return rows

    def _fill(self, rows: list[int] | range, changed: list[int] | range) -> None:
        """Reload the resource usage of `rows`, and also the capacity of the rows in `changed`."""
        if not rows:
            return
        at = np.fromiter(rows, dtype=np.int64, count=len(rows))
        accepted = self.accepts[at]
        free = self.capacity[:, at] - self.used[:, at]
        _set_amounts(self.used, at, [self._reserved[row] for row in rows])
        _set_amounts(self.expected, at, [self._reserved[row].expected for row in rows])
        if changed:
            nodes = [self.nodes[row] for row in changed]
            changed_rows = np.fromiter(changed, dtype=np.int64, count=len(changed))
            _set_amounts(self.capacity, changed_rows, [node.facts.capacity for node in nodes])
            self.accepts[changed_rows] = [node.accepts_tasks for node in nodes]
        self._powers(at)
        if bool((self.accepts[at] & ~accepted).any()) or bool(
            (self.capacity[:, at] - self.used[:, at] > free).any()
        ):
            self.capacity_grew = True

    def _powers(self, at: Ints) -> None:
        self.x[at] = power(share(self.expected[0, at], self.capacity[0, at]))
        self.y[at] = power(share(self.expected[1, at], self.capacity[1, at]))

    def _refresh_scans(self, rows: set[int]) -> None:
        for demand in [
            demand for demand in self._scans if demand.policy is PlacementPolicy.ROUNDROBIN
        ]:
            # round-robin costs depend on task counts, which can change even if the nodes do not
            del self._scans[demand]
        if len(rows) * _RELOAD_SHARE > len(self.ids):
            self._scans.clear()
        at = np.array(sorted(rows), dtype=np.int64)
        for demand, scan in self._scans.items():
            if rows:
                self._refresh(demand, scan, at)
            scan.seen = 0

    # Allocating resources

    def take(self, rows: Ints, counts: Ints, need: Resources) -> None:
        """Allocate resources for `counts[i]` more tasks of size `need` on the node in `rows[i]`.

        The rows must be distinct.
        """
        amounts = (need.cpu_milli, need.memory_bytes, need.disk_bytes)
        total = need.expected
        expected = (total.cpu_milli, total.memory_bytes, total.disk_bytes)
        # Handle a single task separately, because most jobs have one task and numpy is slow for
        # scalars.
        if len(rows) == 1:
            row, count = int(rows[0]), int(counts[0])
            load = self.expected[:, row].tolist()
            capacity = self.capacity[:, row].tolist()
            for kind, amount in enumerate(amounts):
                self.used[kind, row] += count * amount
                load[kind] += count * expected[kind]
                self.expected[kind, row] = load[kind]
            self.x[row] = score.power(score.share(load[0], capacity[0]))
            self.y[row] = score.power(score.share(load[1], capacity[1]))
        else:
            for kind, amount in enumerate(amounts):
                self.used[kind, rows] += counts * amount
                self.expected[kind, rows] += counts * expected[kind]
            self._powers(rows)
        if self._active is not None:
            self._active[rows] += counts
        self._taken.append((rows, counts))
        self._touched.extend(rows.tolist())

    def keep_free(self, room: Mapping[NodeId, Resources]) -> None:
        """Count `room` as used until the next sync, in place of the room of the previous call."""
        if room == self.kept:
            return
        for amounts, sign in (self.kept, -1), (room, 1):
            known = {self._index[id_]: one for id_, one in amounts.items() if id_ in self._index}
            rows = np.fromiter(known, dtype=np.int64, count=len(known))
            change = np.zeros((3, len(known)), dtype=np.int64)
            _set_amounts(change, np.arange(len(known)), list(known.values()))
            self.used[:, rows] += sign * change
            self.expected[:, rows] += sign * change
            self._powers(rows)
            self._touched.extend(known)
        self.kept = room

    def take_plan(self, state: ClusterState, plan: ApplyPlan) -> None:
        """Allocate resources for the plan's placements.

        Resources that the plan will free still count as used.
        """
        for placement in plan.placements:
            job = state.jobs.get(placement.job_id)
            spec = None if job is None else job.spec_of(placement.version)
            group = None if spec is None else spec.groups.get(placement.group)
            if group is None:
                continue
            counts: dict[int, int] = {}
            for position, at in enumerate(placement.node_at):
                row = self._index.get(plan.nodes[at])
                if row is None:
                    continue
                counts[row] = counts.get(row, 0) + 1
                if placement.ports:
                    self.ports.take(self.nodes[row], group, placement.ports[position])
            rows = np.fromiter(counts, dtype=np.int64, count=len(counts))
            row_counts = np.fromiter(counts.values(), dtype=np.int64, count=len(counts))
            self.take(rows, row_counts, group.resources)

    # Queries

    @property
    def state(self) -> ClusterState:
        assert self._state is not None, "sync() comes first"
        return self._state

    def suited(self, selector: NodeSelector) -> Bools:
        """Return a mask of the nodes that match the selector, whether or not they are ready."""
        mask = self._masks.get(selector)
        if mask is not None:
            self._masks.move_to_end(selector)
            return mask
        # Reuse the mask without constraints, because many groups differ only in their constraints.
        if selector.constraints:
            mask = self.suited(msgspec.structs.replace(selector, constraints=())).copy()
            for condition in selector.constraints:
                mask &= self._satisfying(condition)
        else:
            mask = np.array(
                [
                    not any([check(selector, node) for check in filters.STATIC_FILTERS])
                    for node in self.nodes
                ],
                dtype=np.bool_,
            )
        self._masks[selector] = mask
        if len(self._masks) > MASKS_MAX:
            self._masks.popitem(last=False)
        return mask

    def _satisfying(self, condition: Constraint | Affinity) -> Bools:
        """Return a mask of the nodes that satisfy a condition, comparing each distinct value once."""
        passes: dict[str | None, bool] = {}
        mask = np.zeros(len(self.ids), dtype=np.bool_)
        for row, node in enumerate(self.nodes):
            value = attribute(node, condition.attribute)
            ok = passes.get(value)
            if ok is None:
                ok = passes[value] = matches(value, condition.operator, condition.value)
            mask[row] = ok
        self.compared += len(passes)
        return mask

    def scan(self, demand: Demand) -> Scan:
        """Return the current node costs for `demand`. The arrays are cached and must not be modified."""
        result = self._scans.get(demand)
        if result is None:
            mask = self.suited(demand.selector)
            need = demand.need.expected
            cpu = power(share(np.full(len(self.ids), need.cpu_milli), self.capacity[0]))
            memory = power(share(np.full(len(self.ids), need.memory_bytes), self.capacity[1]))
            # Scale marginal costs by the largest cost that an empty node would have, so that small
            # and large tasks are scored with the same precision.
            grown = (cpu - 1.0) + (memory - 1.0)
            most = float(grown.max()) if len(grown) else 0.0
            unit = score.MARGINAL_UNITS / most if most > 0.0 else 0.0
            result = Scan(mask, cpu, memory, unit, np.zeros(len(self.ids), dtype=np.int64))
            self._refresh(demand, result, slice(None))
            self._scans[demand] = result
            if len(self._scans) > SCANS_MAX:
                self._scans.popitem(last=False)
        else:
            self._scans.move_to_end(demand)
            stale_rows = self._touched[result.seen :]
            if stale_rows:
                at = np.array(sorted(set(stale_rows)), dtype=np.int64)
                self._refresh(demand, result, at)
        result.seen = len(self._touched)
        return result

    def _refresh(self, demand: Demand, scan: Scan, at: Ints | slice) -> None:
        used = self.used[:, at]
        capacity = self.capacity[:, at]
        fits = scan.mask[at] & self.accepts[at]
        need = (demand.need.cpu_milli, demand.need.memory_bytes, demand.need.disk_bytes)
        for kind, amount in enumerate(need):
            if amount:
                fits &= capacity[kind] - used[kind] >= amount
        grown = (scan.growth_cpu[at], scan.growth_memory[at])
        if demand.policy is PlacementPolicy.ROUNDROBIN:
            cost = np.minimum(self.active()[at], score.COST_MAX)
        else:
            load = self.expected[:, at]
            cost = policy_cost(
                demand, scan.unit, load, capacity, lambda: (self.x[at], self.y[at]), grown
            )
        scan.cost[at] = np.where(fits, cost, NO_PLACE)

    def active(self) -> Ints:
        """Return the number of unfinished tasks per node, computed lazily after each sync."""
        if self._active is None:
            state = self._state
            assert state is not None
            counted = np.zeros(len(self.ids), dtype=np.int64)
            for node_id, tasks in state.tasks_by_node.items():
                row = self._index.get(node_id)
                if row is not None:
                    counted[row] = len(tasks)
            for ended in ENDED:
                for task_id in state.tasks_by_state.get(ended, ()):
                    row = self._index.get(state.tasks[task_id].node_id)
                    if row is not None:
                        counted[row] -= 1
            for rows, counts in self._taken:
                counted[rows] += counts
            self._active = counted
        return self._active

    def zone_of(self, names: tuple[str, ...], row: int) -> tuple[str, ...]:
        """Return the node's values for these attributes, with "" for missing ones."""
        return tuple([attribute(self.nodes[row], name) or "" for name in names])

    def zones(self, names: tuple[str, ...]) -> dict[tuple[str, ...], Ints]:
        """Group the node rows by their values for these attributes, and sort the groups by value."""
        result = self._zones.get(names)
        if result is None:
            rows: dict[tuple[str, ...], list[int]] = {}
            for row in range(len(self.ids)):
                rows.setdefault(self.zone_of(names, row), []).append(row)
            result = {zone: np.array(rows[zone], dtype=np.int64) for zone in sorted(rows)}
            self._zones[names] = result
            if len(self._zones) > ZONES_MAX:
                self._zones.popitem(last=False)
        return result

    def affinity_points(self, group: GroupSpec) -> Ints | None:
        """Return each node's affinity points, or None if the group has no affinities.

        Each affinity that a node matches subtracts its weight from the node's points.
        """
        affinities = affinities_of(group)
        if not affinities:
            return None
        points = self._points.get(affinities)
        if points is None:
            points = np.zeros(len(self.ids), dtype=np.int64)
            for condition in affinities:
                points -= condition.weight * self._satisfying(condition).astype(np.int64)
            self._points[affinities] = points
            if len(self._points) > ZONES_MAX:
                self._points.popitem(last=False)
        return points.copy()

    def blocked_by_static_ports(self, group: GroupSpec) -> Bools | None:
        """Return a mask of the nodes on which one of the group's fixed ports is unavailable.

        A host port is unavailable if it is in use. A published port is unavailable if a stopping
        task has not released it yet. Return None if the group has no fixed ports.
        """
        keys = [port_key(port.host, port.protocol) for port in group.ports.values() if port.host]
        if not keys and not any(port.publish for port in group.ports.values()):
            return None
        taken = np.zeros(len(self.ids), dtype=np.bool_)
        for row, node in enumerate(self.nodes):
            taken[row] = self.ports.any_taken(node.facts.advertise, keys) or self.ports.awaits(
                node, group
            )
        return taken
