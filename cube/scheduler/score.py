"""Formulas for the cost of a placement, where smaller is better.

Costs are compared as integers. A node's key packs three fields into one int64, most significant
first:

- points: preferences that outrank the policy. A matching affinity subtracts its weight, each task
  of the group already on the node adds SAME_GROUP_POINTS, and a recent failure there adds
  FAILED_HERE_POINTS. Peers (see peers.py) add more than an affinity subtracts.
- cost: the policy's own measure, quantised.
- rank: a permutation of the nodes seeded by the job's name, so that ties do not always go to the
  first node.

The vectorised scan and the plain loop use these formulas with the same order of operations, so IEEE
754 arithmetic makes them agree bit for bit. `power` uses a table and a polynomial because pow in
libm and numpy differs in the last bit.

The epvm policy is from Amir et al., "An Opportunity Cost Approach for Job Assignment in a Scalable
Computing Cluster", IEEE TPDS 11(7), 2000: a resource costs BASE^utilisation, and a job goes where
the total cost grows least. (In the version in Tim Boring's book, the CPU term cancels out and only
disk space is checked; see docs/internals/the-book.md.)
"""

import hashlib
import math
from collections.abc import Callable
from typing import TYPE_CHECKING

from cube.model.job import GroupSpec, JobType, PlacementPolicy
from cube.model.resources import Resources

if TYPE_CHECKING:
    import numpy as np
    import numpy.typing as npt


# cost of a fully used resource relative to an unused one; the E-PVM paper uses the number of nodes
BASE = 100.0
STEPS = 1024  # number of lookup table entries per unit of utilisation
# upper limit on utilisation; a node's utilisation can exceed 1 if its capacity shrinks
SHARE_MAX = 2.0

RANK_BITS = 17
COST_BITS = 26
POINT_BITS = 20
NODES_MAX = 1 << RANK_BITS
COST_MAX = (1 << COST_BITS) - 1
# one below the maximum, so that mirror.NO_PLACE is greater than every key
POINTS_MAX = (1 << (POINT_BITS - 1)) - 2
COST_UNITS = float(1 << 24)  # scale factor that converts costs (at most about 2) to integers
MARGINAL_UNITS = float(
    1 << 19
)  # scale factor for normalised marginal costs (at most BASE); stays below COST_MAX

# Assumed resources take no room, so they can overload a node. Under every policy but roundrobin, an
# overloaded node costs more than any other, and the least overloaded one is preferred.
OVERLOAD_COST = 7 << (COST_BITS - 3)  # above the formulas' costs for a node that is not overloaded
OVERLOAD_UNITS = float(1 << 13)  # reaches COST_MAX at 1,024 times a node's capacity

# penalty for each task of the same group on a node; equals the default weight of one affinity
SAME_GROUP_POINTS = 50
# maximum number of same-group tasks counted on a node, so that the penalty fits in its bit field
SAME_GROUP_MAX = 4_000
# Nodes are ranked by the peers that they have, and each rank adds PEER_POINTS, or one point if the
# peers are not certain. A replica of a certain peer outweighs all ranks.
PEER_POINTS = 250
PEER_RANK_MAX = 15
PEER_REPLICA_POINTS = PEER_POINTS * (PEER_RANK_MAX + 1)
# this penalty outweighs all affinities, so any other node is preferred
FAILED_HERE_POINTS = 100_000

_LOG = math.log(BASE) / STEPS
C1 = _LOG
C2 = _LOG * _LOG / 2
C3 = _LOG * _LOG * _LOG / 6
TABLE: tuple[float, ...] = tuple(BASE ** (i / STEPS) for i in range(int(SHARE_MAX * STEPS) + 1))


def share(used: int, capacity: int) -> float:
    """Return a resource's utilisation, or 0 if the node has none of that resource."""
    if capacity <= 0:
        return 0.0
    return min(max(used / capacity, 0.0), SHARE_MAX)


def power(utilisation: float) -> float:
    """Return BASE^utilisation, accurate to 11 digits and identical to the vectorised result."""
    scaled = utilisation * STEPS
    whole = int(scaled)
    rest = scaled - whole
    return TABLE[whole] * (1.0 + rest * (C1 + rest * (C2 + rest * C3)))


def counts_same_group(policy: PlacementPolicy, job_type: JobType) -> bool:
    """Return True if a node is penalised for already running tasks of the same group.

    The epvm policy spreads a service's replicas, because their purpose is to survive a node
    failure. Batch tasks only need capacity. Users who choose binpack or greedy want dense
    placement, and can limit the density with max_per_node.
    """
    match policy:
        case PlacementPolicy.SPREAD | PlacementPolicy.ROUNDROBIN:
            return True
        case PlacementPolicy.EPVM:
            return job_type is not JobType.BATCH
        case PlacementPolicy.BINPACK | PlacementPolicy.GREEDY:
            return False


class Load[N: (float, npt.NDArray[np.float64])]:
    """The inputs of a placement policy, as numbers for one node or as arrays for many nodes.

    Each pair is (CPU, memory). `share` is the current utilisation, and `more` is the increase from
    one more task. `power` and `growth` are BASE raised to those values. All four are functions, so
    that a policy computes only the values that it needs.
    """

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


def formula[N: (float, npt.NDArray[np.float64])](
    policy: PlacementPolicy, load: Load[N], unit: float
) -> N:
    """Return the cost of one more task, before capping it at COST_MAX.

    The scalar and vectorised code share this function so that their results are identical. `unit`
    scales epvm costs, so that small and large tasks are scored with the same precision (see
    NodeTable.scan).
    """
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
    """Return the policy's cost of placing one more task of size `need` on a node.

    `active` is the number of tasks on the node, which only roundrobin uses.
    """
    if policy is PlacementPolicy.ROUNDROBIN:
        return min(active, COST_MAX)
    used, need = used.expected, need.expected
    after = used + need
    peak = max(
        after.cpu_milli / capacity.cpu_milli if need.cpu_milli and capacity.cpu_milli > 0 else 0.0,
        after.memory_bytes / capacity.memory_bytes
        if need.memory_bytes and capacity.memory_bytes > 0
        else 0.0,
    )
    if peak > 1.0:
        return int(min(OVERLOAD_COST + peak * OVERLOAD_UNITS, float(COST_MAX)))

    def shares(resources: Resources) -> tuple[float, float]:
        cpu = share(resources.cpu_milli, capacity.cpu_milli)
        return cpu, share(resources.memory_bytes, capacity.memory_bytes)

    def powers(resources: Resources) -> tuple[float, float]:
        cpu, memory = shares(resources)
        return power(cpu), power(memory)

    load = Load(
        lambda: shares(used), lambda: shares(need), lambda: powers(used), lambda: powers(need)
    )
    return int(min(formula(policy, load, unit), float(COST_MAX)))


def permutation(job: str, group: str) -> tuple[int, int]:
    """Return the (offset, odd factor) that define a group's tie-breaking order of nodes.

    Node i has rank ((i + offset) · factor) mod NODES_MAX, a one-to-one mapping that differs between
    jobs. It is derived from the job's name instead of its random id, so that a dry run can predict
    how ties are broken.
    """
    digest = hashlib.blake2b(f"{job}/{group}".encode(), digest_size=8).digest()
    offset = int.from_bytes(digest[:4], "big") % NODES_MAX
    return offset, (int.from_bytes(digest[4:], "big") % NODES_MAX) | 1


def rank(number: int, offset: int, factor: int) -> int:
    return (number + offset) * factor % NODES_MAX


def policy_of(group: GroupSpec, default: PlacementPolicy) -> PlacementPolicy:
    return default if group.placement.policy is None else group.placement.policy
