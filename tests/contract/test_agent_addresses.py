"""Tests that full in-process agents can discover each other over both IPv4 and IPv6."""

import asyncio
from pathlib import Path

import aiohttp
import msgspec
import pytest

from cube.agent.agent import Agent
from cube.config import build
from cube.model.errors import Unavailable
from cube.model.ids import NodeId
from cube.model.parsing.addresses import join_address
from cube.trust.joining.record import RECORD, NodeRecord
from tests.support.cluster.agent_addresses import READY_S, running
from tests.support.ports import free_ports


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
async def test_two_agents_form_cluster_over_ipv4_and_ipv6(host: str, tmp_path: Path) -> None:
    async with (
        running(host, tmp_path / "one") as one,
        running(host, tmp_path / "two", join=one.http_address) as two,
        aiohttp.ClientSession() as session,
    ):
        port = one.http_address.rpartition(":")[2]
        assert one.http_address == join_address(host, int(port))
        async with asyncio.timeout(READY_S):
            while True:
                url = f"http://{two.http_address}/v1/nodes"
                async with session.get(url) as response:
                    nodes = (await response.json())["items"]
                async with session.get(f"http://{two.http_address}/v1/status") as response:
                    alive = (await response.json())["members"]["alive"]
                if {n["status"] for n in nodes} == {"ready"} and len(nodes) == alive == 2:
                    break
                await asyncio.sleep(0.05)
        assert {n["http_address"] for n in nodes} == {one.http_address, two.http_address}
        assert all(n["attributes"]["node.os"] == "linux" for n in nodes)


async def test_node_that_was_never_reachable_can_rejoin_from_another_address(
    tmp_path: Path,
) -> None:
    """The node's first join request was accepted, but no other node could reach its address."""
    async with running("127.0.0.1", tmp_path / "one") as one:
        two = tmp_path / "two"
        two.mkdir()
        record = NodeRecord(
            node_id=NodeId("two"),
            raft_address="ITS-ADDRESS:7701",
            cluster_id="c",
            insecure=True,
            voters=("127.0.0.1:1",),
        )
        (two / RECORD).write_bytes(msgspec.json.encode(record))
        async with running("127.0.0.1", two, join=one.http_address) as agent:
            assert agent.base.node_id == "two"
            found = msgspec.json.decode((two / RECORD).read_bytes(), type=NodeRecord)
            assert found.raft_address == agent.base.me.raft_address


async def test_node_keeps_its_identity_after_address_change(tmp_path: Path) -> None:
    """The nodes' addresses change because every restart uses new ports. The cluster has one voter
    and one non-voter. In the first restart, both nodes change address. In the second restart, only
    the non-voter does.
    """
    entry, two = tmp_path / "one", tmp_path / "two"
    async with (
        running("127.0.0.1", entry) as voter,
        running("127.0.0.1", two, join=voter.http_address) as other,
    ):
        ids = voter.base.node_id, other.base.node_id
        await wait_for_addresses(voter, other)
    async with running("127.0.0.1", entry) as voter:
        async with running("127.0.0.1", two, join=voter.http_address) as other:
            assert (voter.base.node_id, other.base.node_id) == ids
            await wait_for_addresses(voter, other)
        async with running("127.0.0.1", two) as other, aiohttp.ClientSession() as session:
            await wait_for_addresses(voter, other)
            async with session.get(f"http://{other.http_address}/v1/raft") as response:
                raft_status = await response.json()
            assert [entry["address"] for entry in raft_status["voters"]] == [
                voter.base.me.raft_address
            ]


async def wait_for_addresses(one: Agent, two: Agent) -> None:
    """Wait until both agents list the current addresses of both nodes."""
    addresses = {one.http_address, two.http_address}
    async with aiohttp.ClientSession() as session, asyncio.timeout(READY_S):
        for agent in (one, two):
            while True:
                async with session.get(f"http://{agent.http_address}/v1/nodes") as response:
                    if {
                        node["http_address"] for node in (await response.json())["items"]
                    } == addresses:
                        break
                await asyncio.sleep(0.05)


async def test_agent_configured_to_join_only_itself_fails_with_clear_error(tmp_path: Path) -> None:
    (http,) = free_ports(1)
    raft, gossip = free_ports(2)
    flags = {
        "insecure": True, "http": http, "raft": raft, "gossip": gossip,
        "data_dir": str(tmp_path), "join": [f"127.0.0.1:{http}"],
    }  # fmt: skip
    agent = Agent(build({}, {}, flags))
    with pytest.raises(ExceptionGroup) as caught:
        async with asyncio.timeout(READY_S):
            await agent.run(asyncio.Event(), lambda _: None)
    (error,) = caught.value.exceptions
    assert isinstance(error, Unavailable)
    assert "the only join address is this node's own" in str(error)


async def test_cancelling_agent_while_it_joins_cluster_raises_cancelled_error(
    tmp_path: Path,
) -> None:
    http, raft, gossip = free_ports(3)
    flags = {
        "insecure": True, "http": http, "raft": raft, "gossip": gossip,
        "data_dir": str(tmp_path), "join": ["127.0.0.1:1"],
    }  # fmt: skip
    agent = Agent(build({}, {}, flags))
    agent_task = asyncio.create_task(agent.run(asyncio.Event(), lambda _: None))
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    agent_task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await agent_task
