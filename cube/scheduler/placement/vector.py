"""Vectorised versions of the functions in score.py, for many nodes at once."""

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
    """The properties of a task that determine whether it fits on a node, and at what cost."""

    selector: NodeSelector
    need: Resources
    policy: PlacementPolicy


def power(utilisation: Floats) -> Floats:
    """Compute score.power for an array, with the same operations in the same order."""
    scaled = utilisation * score.STEPS
    whole = scaled.astype(np.int64)
    rest = scaled - whole
    grown: Floats = _TABLE[whole] * (1.0 + rest * (score.C1 + rest * (score.C2 + rest * score.C3)))
    return grown


def share(used: Ints, capacity: Ints) -> Floats:
    """Compute score.share for an array."""
    safe = np.where(capacity > 0, capacity, 1)
    clipped: Floats = np.minimum(np.maximum(used / safe, 0.0), score.SHARE_MAX)
    return np.where(capacity > 0, clipped, 0.0)


def policy_cost(
    demand: Demand,
    unit: float,
    used: Ints,
    capacity: Ints,
    powers: Callable[[], tuple[Floats, Floats]],
    growth: tuple[Floats, Floats],
) -> Ints:
    """Compute score.cost for an array of nodes.

    `used` includes the assumed amounts.
    `powers()` and `growth` are (CPU, memory) pairs of precomputed score.power values. `powers()` is
    for the nodes' current utilisation, and `growth` is for the utilisation that the task adds.
    """
    shape = used[0].shape
    need = demand.need.expected

    def shares() -> tuple[Floats, Floats]:
        return share(used[0], capacity[0]), share(used[1], capacity[1])

    def more() -> tuple[Floats, Floats]:
        cpu = share(np.full(shape, need.cpu_milli), capacity[0])
        return cpu, share(np.full(shape, need.memory_bytes), capacity[1])

    load = score.Load(shares, more, powers, lambda: growth)
    raw = score.formula(demand.policy, load, unit)
    peak = np.zeros(shape)
    for kind, amount in enumerate((need.cpu_milli, need.memory_bytes)):
        if amount:
            limit = np.where(capacity[kind] > 0, capacity[kind], np.inf)
            peak = np.maximum(peak, (used[kind] + amount) / limit)
    raw = np.where(peak > 1.0, score.OVERLOAD_COST + peak * score.OVERLOAD_UNITS, raw)
    clipped: Ints = np.minimum(raw, float(score.COST_MAX)).astype(np.int64)
    return clipped
