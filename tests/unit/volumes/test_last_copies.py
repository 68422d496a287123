"""Tests for how long a host's shutdown waits for last copies, and for the failover afterwards."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from cube.data.protection.leases import leaderless_warning
from cube.model import commands as c
from cube.model.errors import Unavailable
from cube.model.storage.operations import FailureCode
from cube.ports.cluster import Proposed
from cube.scheduler.failovers import Blocker, failover_outlook
from cube.scheduler.why.standbys import standby_warnings
from cube.volumes.shutdown import OrderlyShutdown
from tests.fakes.cluster import FakeCluster
from tests.support.failovers import StandbyCluster
from tests.support.volume_operations import node_context
from tests.support.volumes.move_loops import virtual


class Host(StandbyCluster):
    has_leader = True

    def agent(self) -> OrderlyShutdown:
        return OrderlyShutdown(
            node_context(self.node("a"), self, self._propose),
            anonymous=Mock(undecided=list, look=AsyncMock()),
            wait_until_held=AsyncMock(),
        )

    async def _propose(self, body: c.Body, *, actor: str = "") -> Proposed:
        if not self.has_leader:
            raise Unavailable("no leader")
        return await FakeCluster(self, "a", "a").propose(body, actor=actor)


@pytest.mark.parametrize(
    ("event", "wait_s_max", "blocker"),
    [
        ("round", 1, None),
        ("rounds fail", 1, Blocker.SHUT_DOWN),
        ("target is down", 1, Blocker.SHUT_DOWN),
        ("quorum is lost", 15, Blocker.SHUT_DOWN),
        ("nothing", 75, Blocker.SHUT_DOWN),
    ],
)
@virtual
async def test_shutdown_waits_while_a_last_copy_can_come_and_fails_over_only_with_it(
    event: str, wait_s_max: int, blocker: Blocker | None
) -> None:
    host = Host()
    host.now_ms += 1000
    preparing = asyncio.create_task(host.agent().prepare())
    await asyncio.sleep(5)
    assert not preparing.done()
    host.now_ms += 5000
    if event == "round":
        host.round()
    elif event == "rounds fail":
        host.round(FailureCode.NO_SPACE)
        host.round(FailureCode.NO_SPACE)
    elif event == "target is down":
        host.down("b")
    host.has_leader = event != "quorum is lost"
    await asyncio.wait_for(preparing, wait_s_max)
    host.down("a")
    assert failover_outlook(host.state, host.volume_set(), host.now_ms).blocker == blocker
    assert ("loses no data" in standby_warnings(host.state, host.now_ms)[0]) == (blocker is None)


def test_node_without_a_leader_names_the_tasks_that_its_lease_stops() -> None:
    host = Host()
    assert "db.g.0 will stop after 30s without a leader" in str(
        leaderless_warning(host.state, host.node("a"))
    )
    assert leaderless_warning(host.state, host.node("b")) is None


@virtual
async def test_next_agent_ends_the_shutdown_once_there_is_a_leader() -> None:
    host = Host()
    await host.agent().prepare()
    host.has_leader = False
    running = asyncio.create_task(host.agent().run())
    await asyncio.sleep(100)
    assert host.state.nodes[host.node("a")].shutdown is not None
    host.has_leader = True
    await asyncio.sleep(5)
    assert host.state.nodes[host.node("a")].shutdown is None
    running.cancel()
