"""Tests that when two agents share a node identity, the agent that registered first exits."""

import asyncio
from pathlib import Path

import pytest

from cube.agent.removal import exit_on_duplicate_identity
from cube.agent.runtime.fatal_errors import EXIT_REMOVED, Ended
from cube.cluster.state_feed import StateFeed
from cube.model import commands as c
from cube.model.outcome import NodeRegistered
from cube.ports.cluster import Proposed
from cube.trust.joining.registration import Registration
from tests.support.builders import commit, facts

BEFORE, HERE, THERE = (facts("n1", raft_address=place, raft_name="n1:7701") for place in "bht")


def test_agent_exits_when_another_agent_registers_with_its_node_id() -> None:
    async def main() -> None:
        feed = StateFeed()
        feed.open(asyncio.get_running_loop())

        async def propose(body: c.Body, *, actor: str = "") -> Proposed:
            assert isinstance(body, c.RegisterNode)
            commit(feed, body)
            return Proposed(NodeRegistered(HERE.id, "n1"), feed.state.index)

        # a registration from the node's own previous address does not indicate a duplicate agent
        commit(feed, c.RegisterNode(BEFORE))
        begin = asyncio.Event()
        registration = Registration(
            facts=lambda: HERE,
            propose=propose,
            may_begin=begin,
            level=lambda: 1,
            changed=asyncio.Event(),
        )
        registering = asyncio.create_task(registration.run())
        watching = asyncio.create_task(
            exit_on_duplicate_identity(registration, feed, HERE, Path("/data"))
        )
        await asyncio.sleep(0.01)
        begin.set()
        await registration.name()
        commit(feed, c.RegisterNode(facts("n2")))
        await asyncio.sleep(0.01)
        assert not watching.done()
        commit(feed, c.RegisterNode(THERE))
        with pytest.raises(Ended, match="is already running at") as ended:
            await asyncio.wait_for(watching, 10)
        assert ended.value.code == EXIT_REMOVED
        registering.cancel()

    asyncio.run(main())
