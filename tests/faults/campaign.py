"""Derive a round of fault injection from a random seed, so that failed rounds can be reproduced."""

import random
from dataclasses import dataclass

from tests.faults.cluster import FaultCluster
from tests.faults.nemeses import ALL
from tests.faults.rounds import Result, Round

# Some faults are shorter than the election timeout and the other timeouts, and some are longer.
FAULT_S_MIN, FAULT_S_MAX = 0.5, 6.0
FIVE_NODE_PERCENT = 25


@dataclass(frozen=True)
class Planned:
    seed: int
    nodes: int
    nemesis: str
    fault_s: float

    def run(self, cluster: FaultCluster) -> Result:
        """Run one round of fault injection on the cluster. Raise AssertionError if a check fails."""
        return Round(cluster, self.nemesis, self.seed, self.fault_s).run()


def plan(seed: int, nodes: int | None = None, nemesis: str | None = None) -> Planned:
    """Return a test round whose cluster size, fault and fault duration are derived from `seed`.

    `nodes` and `nemesis` (the fault injector) override the random choices.
    """
    rng = random.Random(f"round {seed}")
    node_count = 5 if rng.randrange(100) < FIVE_NODE_PERCENT else 3
    chosen = rng.choice(list(ALL))
    fault_s = rng.uniform(FAULT_S_MIN, FAULT_S_MAX)
    return Planned(seed, nodes or node_count, nemesis or chosen, fault_s)
