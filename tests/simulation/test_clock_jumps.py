"""Tests that leadership and cluster time settle after several clocks have jumped at once."""

import asyncio
import functools

import pytest

from cube.cluster.heartbeats import HEARTBEAT_S
from tests.simulation.cluster import Cluster
from tests.simulation.scenario import form
from tests.support.simulation.full_disk import run_in_subprocess

NODES = 5


async def after_jump(jumping: int, cluster: Cluster) -> tuple[int, int]:
    """Set back the clocks of the leader and of the first other hosts, `jumping` in all, and wait.

    Return the number of new leaders, and how far the cluster time is from the last leader's clock.
    """

    def leader() -> str:
        return next(name for name, agent in cluster.agents.items() if agent.status().leads)

    await form(cluster)
    await asyncio.sleep(HEARTBEAT_S / 2)  # so that the leader is the first to see a jump
    cluster.watch.checks_time = False
    terms = cluster.watch.terms
    for name in sorted(cluster.hosts, key=lambda name: name != leader())[:jumping]:
        cluster.hosts[name].clock.off_ms = -5_000
    await asyncio.sleep(30)
    name = leader()
    error_ms = cluster.agents[name].node.leader_clock.now_ms() - cluster.hosts[name].clock.now_ms()
    return cluster.watch.terms - terms, error_ms


@pytest.mark.parametrize("jumping", [2, 3, NODES])
def test_leadership_and_time_settle_after_clocks_jump_back_together(jumping: int) -> None:
    scenario = functools.partial(after_jump, jumping)
    new_leaders, error_ms = run_in_subprocess(scenario, NODES)
    # A successor may be chosen before its heartbeats have shown that its clock jumped too.
    assert new_leaders <= jumping
    assert abs(error_ms) < 100
