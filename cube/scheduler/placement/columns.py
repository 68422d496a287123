"""Choose nodes for a whole group at once with vectorised operations.

place.py explains why the result is the same as when nodes are chosen one task at a time.
"""

import numpy as np

from cube.model.job import PlacementPolicy
from cube.scheduler import score
from cube.scheduler.placement.mirror import NO_PLACE, NodeTable
from cube.scheduler.placement.node_scores import NodeScores, ranks_of, task_capacity, zone_loads
from cube.scheduler.placement.vector import Ints, policy_cost, power, share

ZONES_MAX = 32  # with more zones than this, scanning each zone is slower than using a heap
# Size limit (8 MB) for the table that holds one score per node and task count. For larger tables,
# the heap algorithm is just as fast.
LEVEL_CELLS_MAX = 1 << 20
_NO_KEY = np.iinfo(np.int64).max


def by_columns(mirror: NodeTable, scores: NodeScores, wanted: int) -> list[int] | None:
    """Choose nodes for `wanted` tasks and return the nodes' row numbers in placement order.

    Return None if the nodes must be chosen one task at a time instead (see heap.py).
    """
    combined = scores.combined
    if wanted == 1:  # the common case; avoid listing every node that fits
        least = combined.min()
        if least == NO_PLACE:
            return []
        return _to_list(_first_of(mirror, scores, (combined == least).nonzero()[0])[0])
    rows = np.flatnonzero(combined != NO_PLACE)
    chosen = _best_of(mirror, scores, rows, wanted)
    if chosen is None:
        return None
    return _to_list(chosen[0])


def _to_list(rows: Ints) -> list[int]:
    found: list[int] = rows.tolist()
    return found


def _first_of(mirror: NodeTable, scores: NodeScores, rows: Ints) -> tuple[Ints, Ints]:
    """Choose the best of these equal-cost nodes.

    Return its row number and its sort key as two one-element arrays.
    """
    keys = (scores.combined[rows] << score.RANK_BITS) + ranks_of(mirror, scores, rows)
    at = int(keys.argmin())
    return rows[at : at + 1], keys[at : at + 1]


def _best_of(
    mirror: NodeTable, scores: NodeScores, rows: Ints, wanted: int
) -> tuple[Ints, Ints] | None:
    """Choose nodes among `rows` for `wanted` tasks, and return their rows and sort keys in order.

    Each of `rows` must have capacity for at least one task. Return None if the algorithm in heap.py
    is needed.
    """
    if not len(rows):
        return rows, rows
    if wanted == 1:
        combined = scores.combined[rows]
        return _first_of(mirror, scores, rows[combined == combined.min()])
    keys = (scores.combined[rows] << score.RANK_BITS) + ranks_of(mirror, scores, rows)
    if len(rows) > wanted:
        best = np.argpartition(keys, wanted - 1)[:wanted]
        rows, keys = rows[best], keys[best]
    order = np.argsort(keys)
    rows, keys = rows[order], keys[order]
    if len(rows) == wanted and _one_each_is_best(keys, scores.step):
        return rows, keys
    row_capacity = task_capacity(mirror, scores, rows, wanted)
    if scores.demand.policy is PlacementPolicy.BINPACK:
        used = int(np.searchsorted(np.cumsum(row_capacity), wanted)) + 1
        if _overloads(mirror, scores, rows[:used], row_capacity[:used]):
            return None  # an overloaded node does not stay the best
        filled = np.repeat(np.arange(len(rows))[:used], row_capacity[:used])[:wanted]
        return rows[filled], keys[filled]
    return _by_levels(mirror, scores, rows, keys, row_capacity, wanted)


def _overloads(mirror: NodeTable, scores: NodeScores, rows: Ints, counts: Ints) -> bool:
    """Return True if `counts[i]` more tasks would overload the node in `rows[i]`, for any i."""
    need = scores.demand.need.expected
    left = mirror.capacity[:, rows] - mirror.expected[:, rows]
    return any(
        amount and (counts * amount > left[kind]).any()
        for kind, amount in enumerate((need.cpu_milli, need.memory_bytes))
    )


def by_zones(mirror: NodeTable, scores: NodeScores, wanted: int) -> list[int] | None:
    """Choose nodes according to `spread_over`, and return their row numbers in placement order.

    Return None if the algorithm in heap.py is needed instead. Each choice raises its zone's load by
    one. The overall order is therefore a merge of the per-zone lists, sorted by (load, key). The
    same is true for nested zones.
    """
    names = scores.request.spec.placement.spread_over
    zones = mirror.zones(names)
    if scores.demand.policy is PlacementPolicy.BINPACK or len(zones) > ZONES_MAX:
        return None  # merging does not work for binpack, whose sort keys decrease as a node fills
    loads = zone_loads(mirror, names, scores.on_node)
    lists: dict[tuple[str, ...], tuple[Ints, list[Ints]]] = {}
    for zone, members in zones.items():
        rows = members[scores.combined[members] != NO_PLACE]
        best = _best_of(mirror, scores, rows, wanted)
        if best is None:
            return None
        lists[zone] = (best[0], [best[1]])
    for depth in range(len(names), 0, -1):
        joined: dict[tuple[str, ...], list[tuple[Ints, list[Ints]]]] = {}
        for zone, (rows, columns) in lists.items():
            load = loads.get(zone, 0) + np.arange(len(rows), dtype=np.int64)
            joined.setdefault(zone[: depth - 1], []).append((rows, [load, *columns]))
        lists = {zone: _merge(parts, wanted) for zone, parts in joined.items()}
    return _to_list(lists[()][0])


def _by_levels(
    mirror: NodeTable, scores: NodeScores, rows: Ints, keys: Ints, row_capacity: Ints, wanted: int
) -> tuple[Ints, Ints] | None:
    levels = min(int(row_capacity.max()), -(-wanted // len(rows)) + 1)
    while True:
        if len(rows) * levels > LEVEL_CELLS_MAX:
            return None
        table = _level_keys(mirror, scores, rows, keys, row_capacity, levels)
        if levels > 1 and bool((table[:, 1:] < table[:, :-1]).any()):
            return None
        flat = table.ravel()
        if len(flat) > wanted:
            chosen = np.argpartition(flat, wanted - 1)[:wanted]
        else:
            chosen = np.arange(len(flat))
        chosen = chosen[flat[chosen] != _NO_KEY]
        at = chosen // levels
        taken = np.bincount(at, minlength=len(rows))
        if not bool(((taken == levels) & (row_capacity > levels)).any()):
            order = np.argsort(flat[chosen], kind="stable")
            return rows[at[order]], flat[chosen[order]]
        # if a node was not chosen for its first task, it cannot be chosen for later tasks
        if len(chosen) == wanted:
            keep = taken > 0
            rows = rows[keep]
            keys = keys[keep]
            row_capacity = row_capacity[keep]
        levels = min(int(row_capacity.max()), levels * 4)


def _level_keys(
    mirror: NodeTable, scores: NodeScores, rows: Ints, keys: Ints, row_capacity: Ints, levels: int
) -> Ints:
    """Return a table of sort keys, with one row per node and one column per new task.

    Cell (row, level) holds the node's key for its next task after it has taken `level` new tasks.
    The cell holds _NO_KEY if that task does not fit.
    """
    if levels == 1:
        return keys[:, None]
    demand = scores.demand
    scan = scores.scan
    level = np.arange(levels, dtype=np.int64)[None, :]
    if demand.policy is PlacementPolicy.ROUNDROBIN:
        cost = np.minimum(mirror.active()[rows][:, None] + level, score.COST_MAX)
    else:
        need = demand.need.expected
        used = np.stack(
            (
                mirror.expected[0, rows][:, None] + level * need.cpu_milli,
                mirror.expected[1, rows][:, None] + level * need.memory_bytes,
            )
        )
        capacity = mirror.capacity[:2, rows][:, :, None]
        wide = np.broadcast_to(capacity, used.shape)
        grown = (scan.growth_cpu[rows][:, None], scan.growth_memory[rows][:, None])
        cost = policy_cost(
            demand,
            scan.unit,
            used,
            wide,
            lambda: (power(share(used[0], wide[0])), power(share(used[1], wide[1]))),
            grown,
        )
    # Points and rank come from the key of the node's first task. Unlike the heap algorithm, this
    # code does not clip points. Clipping matters only at POINTS_MAX, which would require 10,000
    # tasks of one group on one node.
    first = scores.combined[rows] - scan.cost[rows]
    rank = keys & (score.NODES_MAX - 1)
    points = first[:, None] + (level * scores.step << score.COST_BITS)
    table: Ints = np.where(
        level < row_capacity[:, None],
        ((points + cost) << score.RANK_BITS) + rank[:, None],
        _NO_KEY,
    )
    return table


def _one_each_is_best(keys: Ints, step: int) -> bool:
    """Return True if placing one task on each of these nodes is the best choice.

    `keys` holds the sorted keys for each node's first task. The choice is best if even the worst of
    these keys beats the key for a second task on the best node. A second task adds `step` points to
    a key, and points take precedence over cost and rank.
    """
    bits = score.COST_BITS + score.RANK_BITS
    return step > 0 and int(keys[-1]) < ((int(keys[0]) >> bits) + step) << bits


def _merge(parts: list[tuple[Ints, list[Ints]]], limit: int) -> tuple[Ints, list[Ints]]:
    """Merge lists of rows, sorted lexicographically by their columns, and keep the first `limit`."""
    if len(parts) == 1:
        return parts[0]
    rows = np.concatenate([rows for rows, _ in parts])
    columns = [np.concatenate(column) for column in zip(*(part[1] for part in parts), strict=True)]
    order = np.lexsort(columns[::-1])[:limit]
    return rows[order], [column[order] for column in columns]
