"""score.py for many nodes at once."""

from __future__ import annotations

from collections.abc import Callable

import msgspec
import numpy as np
import numpy.typing as npt

from cube.model.job import PlacementPolicy
from cube.model.resources import Resources
from cube.scheduler import score
from cube.scheduler.filters import NodeSelector

Ints = npt.NDArray[np.int64]
Floats = npt.NDArray[np.float64]
Bools = npt.NDArray[np.bool_]

_TABLE = np.array(score.TABLE, dtype=np.float64)


class Demand(msgspec.Struct, frozen=True):
    """What decides a node's cost and fitness for tasks that are alike, and nothing else."""

    selector: NodeSelector
    need: Resources
    policy: PlacementPolicy


def power(utilisation: Floats) -> Floats:
    """score.power for many: the same operations in the same order."""
    scaled = utilisation * score.STEPS
    whole = scaled.astype(np.int64)
    rest = scaled - whole
    grown: Floats = _TABLE[whole] * (1.0 + rest * (score.C1 + rest * (score.C2 + rest * score.C3)))
    return grown


def share(used: Ints, capacity: Ints) -> Floats:
    """score.share for many."""
    safe = np.where(capacity > 0, capacity, 1)
    cut: Floats = np.minimum(np.maximum(used / safe, 0.0), score.SHARE_MAX)
    return np.where(capacity > 0, cut, 0.0)


def policy_cost(
    demand: Demand,
    unit: float,
    used: Ints,
    capacity: Ints,
    powers: Callable[[], tuple[Floats, Floats]],
    growth: tuple[Floats, Floats],
) -> Ints:
    """score.cost for many. `powers` are those of the present use, `growth` those of the need."""
    shape = used[0].shape

    def shares() -> tuple[Floats, Floats]:
        return share(used[0], capacity[0]), share(used[1], capacity[1])

    def more() -> tuple[Floats, Floats]:
        cpu = share(np.full(shape, demand.need.cpu_milli), capacity[0])
        return cpu, share(np.full(shape, demand.need.memory_bytes), capacity[1])

    load = score.Load(shares, more, powers, lambda: growth)
    raw = score.formula(demand.policy, load, unit)
    cut: Ints = np.minimum(raw, float(score.COST_MAX)).astype(np.int64)
    return cut
