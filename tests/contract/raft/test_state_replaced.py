"""A test with three full agents in which the leader's state diverges from that of its followers."""

import asyncio
from pathlib import Path

import aiohttp
import msgspec

from cube.agent.agent import Agent
from cube.model import commands as c
from cube.model.encoding.saved_state import read_whole
from cube.raft.storage.snapshots import read_snapshot
from cube.statemachine import snapshot
from cube.statemachine.divergence import REPLACED_STATE_FILE
from tests.support.cluster.agent_addresses import READY_S, running
from tests.support.waiting import until

DIGEST_INTERVAL = 50


async def pass_milestone(agent: Agent) -> None:
    """Propose commands until the log passes an index at which state digests are compared."""
    before = agent.base.feed.state.index
    while agent.base.feed.state.index <= before + DIGEST_INTERVAL:
        labels = {"at": str(agent.base.feed.state.index)}
        await agent.base.cluster.propose(c.SetLabels(agent.base.node_id, labels), actor="test")


async def warnings(agent: Agent) -> str:
    async with (
        aiohttp.ClientSession() as session,
        session.get(f"http://{agent.http_address}/v1/status") as response,
    ):
        return " ".join((await response.json())["warnings"])


async def test_leader_whose_state_differs_from_its_followers_steps_down_and_receives_the_correct_state(
    tmp_path: Path,
) -> None:
    one, two, three = (tmp_path / name for name in ("n1", "n2", "n3"))
    async with (
        running("127.0.0.1", one) as leader,
        running("127.0.0.1", two, join=leader.http_address) as other,
        running("127.0.0.1", three, join=leader.http_address) as third,
    ):
        agents = leader, other, third
        status = leader.base.cluster.log_status
        await until(lambda: len(status().voters) == 3, READY_S)
        for agent in agents:
            agent.base.feed.digest_every = DIGEST_INTERVAL
        with leader.base.feed._writing:
            state = leader.base.feed.state
            leader.base.feed.state = msgspec.structs.replace(state, cluster_name="planted")
        await pass_milestone(other)
        await until(lambda: leader.base.feed.state.cluster_name != "planted", READY_S)
        assert status().leader != leader.base.me.raft_address
        async with asyncio.timeout(READY_S):
            while "on n1 differed" not in (warning_text := await warnings(third)):  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        assert "n2" not in warning_text and "n3" not in warning_text
        _, diverged = read_whole((one / REPLACED_STATE_FILE).read_bytes())
        assert snapshot.load(diverged).cluster_name == "planted"
        await pass_milestone(other)
        await until(lambda: len({agent.base.feed.state.index for agent in agents}) == 1)
        assert len({snapshot.digest(agent.base.feed.state) for agent in agents}) == 1
        # Wait for the snapshot that the agent will load on its next start.
        await until((one / "raft" / "snapshot").exists)
        _, snapshot_data = read_snapshot(one / "raft" / "snapshot")
        assert snapshot.load(snapshot_data).cluster_name == other.base.feed.state.cluster_name
