"""Tests that writes stay linearizable and nodes converge when agents are killed or paused.

Clients use jobs as registers. scripts/campaigns/faults runs any number of such rounds.
"""

import pytest

from tests.faults.cluster import FaultCluster
from tests.faults.nemeses import PROCESSES
from tests.faults.rounds import Round

pytestmark = pytest.mark.e2e


@pytest.mark.parametrize("nemesis", list(PROCESSES))
def test_cluster_stays_linearizable_when_agents_are_killed_or_paused(
    local: FaultCluster, nemesis: str
) -> None:
    result = Round(local, nemesis, seed=1_000 + list(PROCESSES).index(nemesis)).run()
    assert not result.undecided
