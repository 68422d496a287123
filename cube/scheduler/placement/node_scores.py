"""Score the nodes for one placement request.

A score combines the node's cost from the Scan with the request's preferences and limits.
"""

from collections import Counter
from collections.abc import Mapping

import msgspec
import numpy as np

from cube.model.ids import NodeId
from cube.model.job import PlacementPolicy
from cube.scheduler import score
from cube.scheduler.placement.mirror import NO_PLACE, NodeTable, Scan
from cube.scheduler.placement.vector import Bools, Demand, Ints
from cube.scheduler.work import Peers, PlacementRequest


class NodeScores(msgspec.Struct, frozen=True):
    """The score of every node for one placement request.

    `combined` holds one integer per node, which encodes both its points and its cost, or NO_PLACE
    if the task does not fit. `limit` holds how many more tasks each node may take under
    max_per_node. It is None if max_per_node is not set.
    """

    request: PlacementRequest
    demand: Demand
    scan: Scan
    on_node: Mapping[NodeId, int]
    combined: Ints
    step: int  # points added to a node's score for each task placed on it
    limit: Ints | None
    # True if the group has static host ports, which allow only one task per node address
    one_each: bool


def scores_for(
    mirror: NodeTable, request: PlacementRequest, demand: Demand, on_node: Mapping[NodeId, int]
) -> NodeScores:
    """Score all nodes for a request.

    `on_node` counts the group's unfinished tasks by node, including those placed in this plan.
    """
    group = request.spec
    scan = mirror.scan(demand)
    step = 0
    if score.counts_same_group(demand.policy, request.job.spec.type):
        step = score.SAME_GROUP_POINTS
    points = mirror.affinity_points(group)
    peers = request.peers
    peer_points = min(step, 1)
    if peers is not None and peers.is_certain:
        step = score.PEER_REPLICA_POINTS
        peer_points = score.PEER_POINTS
    ranks = {} if peers is None else _peer_ranks(peers, request.group)
    if (step and on_node) or request.failed_on or ranks:
        points = np.zeros(len(mirror), dtype=np.int64) if points is None else points
        for node_id, rank in ranks.items():
            row = mirror.row(node_id)
            if row is not None:
                points[row] += peer_points * min(rank, score.PEER_RANK_MAX)
        for node_id, count in on_node.items() if step else ():
            row = mirror.row(node_id)
            if row is not None:
                points[row] += step * min(count, score.SAME_GROUP_MAX)
        for node_id in request.failed_on:
            row = mirror.row(node_id)
            if row is not None:
                points[row] += score.FAILED_HERE_POINTS
    blocked = mirror.blocked_by_static_ports(group)
    one_each = any(port.host for port in group.ports.values())
    limit, blocked = _limits(mirror, request, on_node, blocked)
    combined = scan.cost
    if points is not None:
        np.clip(points, -score.POINTS_MAX, score.POINTS_MAX, out=points)
        combined = np.where(combined == NO_PLACE, NO_PLACE, combined + (points << score.COST_BITS))
    if blocked is not None:
        combined = np.where(blocked, NO_PLACE, combined)
    return NodeScores(request, demand, scan, on_node, combined, step, limit, one_each)


def _peer_ranks(peers: Peers, group: str) -> dict[NodeId, int]:
    """Rank the nodes that have members of other groups, from 1 for the least crowded."""
    others = [(name, node_id) for (name, _), node_id in peers.homes.items() if name != group]
    counts = [Counter(at for name, at in others if name in circle) for circle in peers.circles]
    loads = {node_id: tuple(one[node_id] for one in counts) for _, node_id in others}
    order = sorted(set(loads.values()))
    return {node_id: order.index(load) + 1 for node_id, load in loads.items()}


def _limits(
    mirror: NodeTable,
    request: PlacementRequest,
    on_node: Mapping[NodeId, int],
    blocked: Bools | None,
) -> tuple[Ints | None, Bools | None]:
    count_max = request.spec.placement.max_per_node
    limit: Ints | None = None
    if request.avoid:
        blocked = np.zeros(len(mirror), dtype=np.bool_) if blocked is None else blocked
        for node_id in request.avoid:
            row = mirror.row(node_id)
            if row is not None:
                blocked[row] = True
    if count_max:
        limit = np.full(len(mirror), count_max, dtype=np.int64)
        for node_id, count in on_node.items():
            row = mirror.row(node_id)
            if row is not None:
                limit[row] -= count
        full = limit <= 0
        blocked = full if blocked is None else blocked | full
    return limit, blocked


def ranks_of(mirror: NodeTable, scores: NodeScores, rows: Ints) -> Ints:
    if scores.demand.policy is PlacementPolicy.ROUNDROBIN:
        return mirror.name_rank[rows]
    offset, factor = score.permutation(scores.request.job.name, scores.request.group)
    ranks: Ints = (rows + offset) * factor & (score.NODES_MAX - 1)
    return ranks


def task_capacity(mirror: NodeTable, scores: NodeScores, rows: Ints, limit: int) -> Ints:
    """Return how many tasks the node in each row can accept, capped at `limit`.

    Every node must have capacity for at least one task.
    """
    if scores.one_each:
        return np.ones(len(rows), dtype=np.int64)
    capacity = np.full(len(rows), limit, dtype=np.int64)
    free = mirror.capacity[:, rows] - mirror.used[:, rows]
    need = scores.demand.need
    for kind, amount in enumerate((need.cpu_milli, need.memory_bytes, need.disk_bytes)):
        if amount:
            np.minimum(capacity, free[kind] // amount, out=capacity)
    if scores.limit is not None:
        np.minimum(capacity, scores.limit[rows], out=capacity)
    return capacity


def zone_loads(
    mirror: NodeTable, names: tuple[str, ...], on_node: Mapping[NodeId, int]
) -> dict[tuple[str, ...], int]:
    """Count the group's tasks in each zone and in each enclosing zone."""
    loads: dict[tuple[str, ...], int] = {}
    for node_id, count in on_node.items():
        row = mirror.row(node_id)
        if row is not None:
            zone = mirror.zone_of(names, row)
            for depth in range(1, len(zone) + 1):
                loads[zone[:depth]] = loads.get(zone[:depth], 0) + count
    return loads
