"""Tests that writes stay linearizable and nodes converge under host-level faults.

Agents on separate hosts suffer network, clock, disk and power faults while clients use jobs as
registers.
"""

import pytest

from tests.faults.cluster import FaultCluster
from tests.faults.nemeses import CLOCKS, DISKS, NETWORK
from tests.faults.rounds import Round

pytestmark = [pytest.mark.e2e, pytest.mark.root]
# Faults that target the leader must last long enough for it to step down. Other faults can be
# shorter.
LEADER_S, OTHER_S = 2.0, 1.0

NEMESES = [*NETWORK, *CLOCKS, *DISKS]
ON_FIVE = ["isolate the leader", "partial"]


@pytest.mark.parametrize("nemesis", NEMESES)
def test_three_node_cluster_stays_linearizable_under_host_faults(
    three: FaultCluster, nemesis: str
) -> None:
    seed = 2_000 + NEMESES.index(nemesis)
    fault_s = LEADER_S if "leader" in nemesis else OTHER_S
    result = Round(three, nemesis, seed, fault_s).run()
    assert not result.undecided


@pytest.mark.variation
@pytest.mark.parametrize("nemesis", ON_FIVE)
def test_five_node_cluster_stays_linearizable_under_partitions(
    five: FaultCluster, nemesis: str
) -> None:
    seed = 2_100 + ON_FIVE.index(nemesis)
    result = Round(five, nemesis, seed, LEADER_S).run()
    assert not result.undecided
