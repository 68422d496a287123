"""What a placement costs: smaller is better. Integers once they are compared.

A node's key is `points ‖ cost ‖ rank` in one int64:
- points: wishes that go before the policy. A matching affinity subtracts its weight, each task of the
  group that is already there adds SAME_GROUP_POINTS, having just failed there adds FAILED_HERE_POINTS.
- cost: the policy's own measure, quantised.
- rank: a permutation of the nodes seeded by the job's name, so that equal nodes do not all mean the first.

Both the vectorised scan and a plain loop use these formulas, in the same order of operations, so
that they agree to the last bit: IEEE 754 additions and multiplications are the same in both. `power`
is a table and a polynomial because libm's and numpy's pow differ in the last bit.

Source of epvm: Amir et al., "An Opportunity Cost Approach for Job Assignment in a Scalable Computing
Cluster", IEEE TPDS 11(7), 2000: the cost of a resource is BASE^utilisation, and a job goes where it
makes the sum of costs grow least. (The book's version cancels its cpu term and checks only disk.)
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Generic, TypeVar

from cube.model.job import GroupSpec, JobType, PlacementPolicy
from cube.model.resources import Resources

if TYPE_CHECKING:
    import numpy as np
    import numpy.typing as npt

N = TypeVar("N", float, "npt.NDArray[np.float64]")

BASE = 100.0  # how much dearer a full resource is than an empty one; the paper takes the node count
STEPS = 1024  # table entries per unit of utilisation
SHARE_MAX = 2.0  # utilisation is cut here: a node may shrink below what it holds

RANK_BITS = 17
COST_BITS = 26
POINT_BITS = 20
NODES_MAX = 1 << RANK_BITS
COST_MAX = (1 << COST_BITS) - 1
POINTS_MAX = (1 << (POINT_BITS - 1)) - 2  # one less than fits: mirror.NO_PLACE is above them
COST_UNITS = float(1 << 24)  # per unit of a cost that is at most 2 or so
MARGINAL_UNITS = float(
    1 << 19
)  # per normalised marginal cost: at most BASE of them, below COST_MAX

SAME_GROUP_POINTS = 50  # the default weight of one affinity
SAME_GROUP_MAX = 4_000  # counted tasks: keeps points in their bits
FAILED_HERE_POINTS = 100_000  # more than any affinities: elsewhere, if there is an elsewhere

_LOG = math.log(BASE) / STEPS
C1, C2, C3 = _LOG, _LOG * _LOG / 2, _LOG * _LOG * _LOG / 6
TABLE: tuple[float, ...] = tuple(BASE ** (i / STEPS) for i in range(int(SHARE_MAX * STEPS) + 1))


def share(used: int, capacity: int) -> float:
    """Utilisation, 0 when there is no such resource to use."""
    if capacity <= 0:
        return 0.0
    return min(max(used / capacity, 0.0), SHARE_MAX)


def power(utilisation: float) -> float:
    """BASE^utilisation to 11 digits, and the very same digits as mirror.power gives."""
    scaled = utilisation * STEPS
    whole = int(scaled)
    rest = scaled - whole
    return TABLE[whole] * (1.0 + rest * (C1 + rest * (C2 + rest * C3)))


def counts_same_group(policy: PlacementPolicy, job_type: JobType) -> bool:
    """Whether tasks of the group that are already on a node make it less wanted.

    A service's replicas are there to survive a node, so epvm spreads them; batch work only wants
    room; binpack and greedy are asked for by people who mean it (max_per_node bounds them)."""
    match policy:
        case PlacementPolicy.SPREAD | PlacementPolicy.ROUNDROBIN:
            return True
        case PlacementPolicy.EPVM:
            return job_type is not JobType.BATCH
        case PlacementPolicy.BINPACK | PlacementPolicy.GREEDY:
            return False


class Load(Generic[N]):
    """What a policy may weigh: of one node as numbers, or of many as columns. Each pair is cpu and memory.

    `share`: how much is used; `more`: how much one more task adds. `power` and `growth` are BASE to these.
    They are functions, because no policy needs them all."""

    def __init__(
        self,
        share: Callable[[], tuple[N, N]],
        more: Callable[[], tuple[N, N]],
        power: Callable[[], tuple[N, N]],
        growth: Callable[[], tuple[N, N]],
    ) -> None:
        self.share: Callable[[], tuple[N, N]] = share
        self.more: Callable[[], tuple[N, N]] = more
        self.power: Callable[[], tuple[N, N]] = power
        self.growth: Callable[[], tuple[N, N]] = growth


def formula(policy: PlacementPolicy, load: Load[N], unit: float) -> N:
    """What one more task costs, not yet cut to COST_MAX. `unit`: see Mirror.scan. Written once, so that one
    node and many get the same numbers to the last bit."""
    match policy:
        case PlacementPolicy.EPVM:
            (x, y), (a, b) = load.power(), load.growth()
            return x * ((a - 1.0) * unit) + y * ((b - 1.0) * unit)
        case PlacementPolicy.BINPACK:
            (x, y), (a, b) = load.power(), load.growth()
            return COST_UNITS / a / x + COST_UNITS / b / y
        case PlacementPolicy.SPREAD:
            (x, y), (a, b) = load.share(), load.more()
            return ((x + y) + (a + b)) * COST_UNITS
        case PlacementPolicy.GREEDY:
            return (load.share()[0] + load.more()[0]) * COST_UNITS
        case PlacementPolicy.ROUNDROBIN:
            raise AssertionError("roundrobin's cost is a count")


def cost(
    policy: PlacementPolicy,
    used: Resources,
    capacity: Resources,
    need: Resources,
    unit: float,
    active: int,
) -> int:
    """The policy's cost of one more task that needs `need`. `active`: tasks on the node (roundrobin)."""
    if policy is PlacementPolicy.ROUNDROBIN:
        return min(active, COST_MAX)

    def shares(of: Resources) -> tuple[float, float]:
        cpu = share(of.cpu_milli, capacity.cpu_milli)
        return cpu, share(of.memory_bytes, capacity.memory_bytes)

    def powers(of: Resources) -> tuple[float, float]:
        cpu, memory = shares(of)
        return power(cpu), power(memory)

    load = Load(
        lambda: shares(used), lambda: shares(need), lambda: powers(used), lambda: powers(need)
    )
    return int(min(formula(policy, load, unit), float(COST_MAX)))


def permutation(job: str, group: str) -> tuple[int, int]:
    """(offset, odd factor): node number i has rank ((i + offset) · factor) mod NODES_MAX, a
    one-to-one map that differs from job to job. Of the job's name: its id is random, and a dry run
    must foresee what ties come to."""
    digest = hashlib.blake2b(f"{job}/{group}".encode(), digest_size=8).digest()
    offset = int.from_bytes(digest[:4], "big") % NODES_MAX
    return offset, (int.from_bytes(digest[4:], "big") % NODES_MAX) | 1


def rank(number: int, offset: int, factor: int) -> int:
    return (number + offset) * factor % NODES_MAX


def policy_of(group: GroupSpec, default: PlacementPolicy) -> PlacementPolicy:
    return default if group.placement.policy is None else group.placement.policy
