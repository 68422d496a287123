"""Tests for membership changes while clients write.

`scripts/campaigns/faults churn` runs the same scenario with a hundred or more events.
"""

from pathlib import Path

import pytest

from tests.faults.churn import ENVIRONMENT, Churn, LeaderWatch, on_loopback
from tests.faults.cluster import Agent, FaultCluster
from tests.faults.networks import Loopback
from tests.raft.disks import directory_for_disks

pytestmark = pytest.mark.e2e

EVENTS = 10


@pytest.mark.variation
def test_random_membership_changes_lose_no_writes() -> None:
    with on_loopback() as cluster:
        churn = Churn(cluster, seed=1, pause_s_max=0.5)
        churn.run(EVENTS)
    assert set(churn.events) == {"join", "death", "return", "removal"}
    assert churn.acknowledged
    print(f"longest gap {max(churn.gaps_s):.2f} s", "\n".join(churn.story))


@pytest.mark.variation
def test_node_rejoins_even_if_all_peers_it_knew_are_dead() -> None:
    """The restarted node cannot reach any of its former peers. However, the current members know
    about the node and contact it through gossip.
    """
    with directory_for_disks() as directory:
        cluster = FaultCluster(directory, Loopback(), ENVIRONMENT)
        try:
            cluster.form(2)
            first, away = cluster.agents
            away.kill()
            for _ in range(2):
                agent = cluster.add()
                cluster.start(agent, first)
                cluster.wait_ready(agent)
            cluster.wait_for("three vote", lambda: voters(first) >= {"n1", "n3", "n4"})
            first.kill()
            cluster.start(away)
            cluster.wait_ready(away)
        finally:
            cluster.close()


def voters(agent: Agent) -> set[str]:
    raft = agent.try_get("/v1/raft") or {"voters": []}
    return {voter["name"] for voter in raft["voters"]}


def test_leader_monitor_counts_only_the_time_during_which_the_cluster_had_a_leader(
    tmp_path: Path,
) -> None:
    watch = LeaderWatch(FaultCluster(tmp_path, Loopback()))
    watch.leaderless = [(0.0, 1.0), (2.0, 4.0)]
    assert watch.beyond(0.5, 3.0) == 1.0
    assert watch.beyond(1.0, 2.0) == 1.0
    assert watch.beyond(2.5, 3.5) == 0.0
