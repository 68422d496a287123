"""A slow, straightforward reference scheduler that scores every node for every task.

It shares the real scheduler's filters and scoring formulas (cube.scheduler.score), but not its
search code. A property test and a benchmark compare the placements of the two schedulers.
"""

from collections.abc import Mapping

import msgspec

from cube.model.attributes import attribute, satisfies
from cube.model.cluster import ClusterState, Node, port_key
from cube.model.ids import JobId, NodeId
from cube.model.job import GroupSpec, PlacementPolicy
from cube.model.resources import NOTHING, Resources
from cube.scheduler import filters, score
from cube.scheduler.work import PlacementRequest


def marginal_unit(growth_factors: list[tuple[float, float]]) -> float:
    """Return the factor that converts a node's cost increase into a score, as in NodeTable.scan.

    The largest increase is scaled to MARGINAL_UNITS. Each item of `growth_factors` is the pair of
    factors by which one more task would multiply a node's CPU and memory costs.
    """
    maximum = max(((cpu - 1.0) + (memory - 1.0) for cpu, memory in growth_factors), default=0.0)
    return score.MARGINAL_UNITS / maximum if maximum > 0.0 else 0.0


class NaiveCluster:
    def __init__(self, state: ClusterState) -> None:
        self.state = state
        self.nodes = sorted(state.nodes.values(), key=lambda node: node.id)
        self.number = {node.id: number for number, node in enumerate(self.nodes)}
        by_name = sorted(self.nodes, key=lambda node: (node.name, node.id))
        self.name_rank = {node.id: number for number, node in enumerate(by_name)}
        self.used: dict[NodeId, Resources] = {
            node.id: state.reserved.get(node.id, NOTHING) for node in self.nodes
        }
        self.ports: dict[str, set[int]] = {
            domain: set(keys) for domain, keys in state.ports.items()
        }
        self.active = dict.fromkeys(self.used, 0)
        for task in state.tasks.values():
            if not task.ended:
                self.active[task.node_id] = self.active.get(task.node_id, 0) + 1
        self.placed: dict[tuple[JobId, str], dict[NodeId, int]] = {}
        self._units: dict[Resources, float] = {}

    def best(self, request: PlacementRequest) -> NodeId | None:
        """Return the best node for the request's next task, or None if no node fits."""
        if request.failing_nodes:
            closed = {**request.avoid, **dict.fromkeys(request.failing_nodes, 1 << 62)}
            elsewhere = self.best(msgspec.structs.replace(request, avoid=closed, failing_nodes=()))
            if elsewhere is not None:
                return elsewhere
        on_node = self.on_node(request)
        loads = self._loads(request.spec, on_node)
        found: tuple[tuple[int, ...], int, NodeId] | None = None
        for node in self.nodes:
            if not self.fits(request, node, on_node):
                continue
            candidate = (loads(node), self.key(request, node, on_node), node.id)
            if found is None or candidate < found:
                found = candidate
        return None if found is None else found[2]

    def on_node(self, request: PlacementRequest) -> dict[NodeId, int]:
        """Count the group's active tasks on each node, including tasks placed by this scheduler."""
        on_node = dict(request.on_node)
        for node_id, count in self.placed.get((request.job.id, request.group), {}).items():
            on_node[node_id] = on_node.get(node_id, 0) + count
        return on_node

    def take(self, request: PlacementRequest, node_id: NodeId, hosts: tuple[int, ...]) -> None:
        self.used[node_id] = self.used[node_id] + request.spec.resources
        self.active[node_id] += 1
        counted = self.placed.setdefault((request.job.id, request.group), {})
        counted[node_id] = counted.get(node_id, 0) + 1
        domain = self.ports.setdefault(self.state.nodes[node_id].facts.advertise, set())
        for name, host in zip(sorted(request.spec.ports), hosts, strict=True):
            domain.add(port_key(host, request.spec.ports[name].protocol))

    def fits(self, request: PlacementRequest, node: Node, on_node: Mapping[NodeId, int]) -> bool:
        group = request.spec
        context = filters.Context(self.state, group, 0)
        if next(filters.reasons(context, node, capacity_filters=()), None):
            return False
        if node.id in request.avoid:
            return False
        maximum = group.placement.max_per_node
        if maximum and on_node.get(node.id, 0) >= maximum:
            return False
        if not group.resources.fits_in(node.facts.capacity - self.used[node.id]):
            return False
        return self._ports_fit(group, node)

    def _ports_fit(self, group: GroupSpec, node: Node) -> bool:
        used = set(self.ports.get(node.facts.advertise, ()))
        for port in group.ports.values():
            if port.host:
                key = port_key(port.host, port.protocol)
                if key in used:
                    return False
                used.add(key)
        for port in group.ports.values():
            if not port.host:
                for host in range(node.facts.port_first, node.facts.port_last + 1):
                    if port_key(host, port.protocol) not in used:
                        used.add(port_key(host, port.protocol))
                        break
                else:
                    return False
        return True

    def key(self, request: PlacementRequest, node: Node, on_node: Mapping[NodeId, int]) -> int:
        group = request.spec
        policy = score.policy_of(group, self.state.settings.policy)
        points = -sum(
            affinity.weight for affinity in group.placement.affinities if satisfies(node, affinity)
        )
        if score.counts_same_group(policy, request.job.spec.type):
            points += score.SAME_GROUP_POINTS * on_node.get(node.id, 0)
        if node.id in request.failed_on:
            points += score.FAILED_HERE_POINTS
        cost = score.cost(
            policy,
            self.used[node.id],
            node.facts.capacity,
            group.resources,
            self._unit(group.resources.expected),
            self.active[node.id],
        )
        number = self.number[node.id]
        rank = score.rank(number, *score.permutation(request.job.name, request.group))
        if policy is PlacementPolicy.ROUNDROBIN:
            rank = self.name_rank[node.id]
        points = min(max(points, -score.POINTS_MAX), score.POINTS_MAX)
        return (((points << score.COST_BITS) + cost) << score.RANK_BITS) + rank

    def _unit(self, need: Resources) -> float:
        if need not in self._units:
            capacities = [node.facts.capacity for node in self.nodes]
            self._units[need] = marginal_unit(
                [
                    (
                        score.power(score.share(need.cpu_milli, capacity.cpu_milli)),
                        score.power(score.share(need.memory_bytes, capacity.memory_bytes)),
                    )
                    for capacity in capacities
                ]
            )
        return self._units[need]

    def _loads(self, group: GroupSpec, on_node: Mapping[NodeId, int]):  # type: ignore[no-untyped-def]
        names = group.placement.spread_over
        zone = {
            node.id: tuple(attribute(node, name) or "" for name in names) for node in self.nodes
        }
        counts: dict[tuple[str, ...], int] = {}
        for node_id, count in on_node.items():
            for depth in range(1, len(names) + 1):
                prefix = zone[node_id][:depth]
                counts[prefix] = counts.get(prefix, 0) + count

        def loads(node: Node) -> tuple[int, ...]:
            return tuple(counts.get(zone[node.id][:depth], 0) for depth in range(1, len(names) + 1))

        return loads
