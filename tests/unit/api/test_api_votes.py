"""Tests for voter management through the API: node removal, learners and warnings."""

from typing import Any

import pytest

from cube.cluster.adapters.http_peers import HttpPeers
from cube.model import commands as c
from cube.model.cluster_warnings import WarningText
from cube.model.errors import Unavailable
from cube.model.ids import NodeId
from cube.model.lifecycle import NodeStatus
from cube.ports.remote import Redirected
from tests.fakes.served import Served, read, served
from tests.support.builders import TERM, facts, job_spec

Json = dict[str, Any]


def down(api: Served, name: str) -> NodeId:
    node_id = api.world.state.node_names[name]
    api.world.do(c.SetNodeStatus(TERM, node_id, NodeStatus.DOWN))
    return node_id


async def test_voter_is_demoted_before_its_node_is_removed() -> None:
    async with served() as api:
        node_id = down(api, "n2")
        api.cluster.injected_error = Unavailable("without the vote of n2 no majority would answer")
        problem = await api.problem("DELETE", "/v1/nodes/n2", 503)
        assert "no majority" in str(problem["detail"])
        assert api.cluster.proposed == []  # the quorum needs this voter, so it stays a member
        api.cluster.injected_error = None
        async with api.client.delete("/v1/nodes/n2") as response:
            changed: Json = await read(response)  # type: ignore[assignment]
        assert changed["changed"]
        assert api.cluster.votes_removed == [node_id]
        assert node_id not in api.world.state.nodes


async def test_removing_a_running_node_is_rejected_and_the_node_remains_a_voter() -> None:
    async with served() as api:
        await api.problem("DELETE", "/v1/nodes/n2", 409)
        assert api.cluster.votes_removed == []


async def test_peer_can_ask_leader_to_remove_a_voter() -> None:
    peers = HttpPeers()
    async with served() as api:
        await peers.remove_vote(api.address, NodeId("n9"))
        assert api.peers.votes_removed == ["n9"]
        await api.problem("POST", "/v1/internal/remove_vote", 422, json={"node": "n9"})
    await peers.close()


async def test_peer_can_request_a_leadership_transfer_and_query_replication_progress() -> None:
    peers = HttpPeers()
    async with served() as api:
        await peers.transfer(api.address, NodeId("n9"))
        await peers.transfer(api.address, None)
        assert api.peers.transfers == ["n9", None]
        (progress,) = await peers.progress(api.address)
        assert (progress.address, progress.lag, progress.silent_ms) == ("127.0.0.1:8702", 3, 40)
        api.peers.leads, api.peers.leader = False, "127.0.0.1:9"
        api.cluster.leader = "n2"
        for request in (
            lambda: peers.transfer(api.address, None),
            lambda: peers.progress(api.address),
        ):
            with pytest.raises(Redirected):
                await request()
    await peers.close()


async def test_cluster_status_includes_warnings() -> None:
    async with served() as api:
        api.cluster.warning_messages = (WarningText("one voter"),)
        status: Json = await api.get("/v1/status")  # type: ignore[assignment]
        assert status["warnings"] == ["one voter"]
        raft: Json = await api.get("/v1/raft")  # type: ignore[assignment]
        assert raft["learners"] == []


async def test_node_cannot_be_removed_while_it_may_still_be_running_a_singleton_task() -> None:
    """Removing the node would delete the task's record, so the task would be started twice."""
    async with served() as api:
        [task] = api.world.running(
            job_spec(web={"at_most_one": True, "on_partition": "stop"}), "n2"
        )
        down(api, "n2")
        problem = await api.problem("DELETE", "/v1/nodes/n2", 409)
        assert task.name in str(problem["detail"])
        assert task.id in api.world.state.tasks
        api.clock.wall_ms += 60_000
        api.world.now_ms += 60_000
        async with api.client.delete("/v1/nodes/n2") as response:
            await read(response)


async def test_compromised_leader_is_removed_even_though_it_is_up() -> None:
    async with served() as api:
        api.world.do(c.RegisterNode(facts("n3")))
        api.cluster.leader = "n2"
        async with api.client.delete("/v1/nodes/n2?compromised=1") as response:
            await read(response)
        assert api.cluster.transfers == [None]
        assert "n2" not in api.world.state.node_names


@pytest.mark.parametrize(("name", "reason"), [("n1", "was sent to n1"), ("n2", "no quorum")])
async def test_compromised_node_cannot_be_removed_through_its_own_api_or_if_quorum_would_be_lost(
    name: str, reason: str
) -> None:
    async with served() as api:
        api.world.do(c.RegisterNode(facts("n3")))
        down(api, "n3")
        problem = await api.problem("DELETE", f"/v1/nodes/{name}?compromised=1", 409)
        assert reason in str(problem["detail"])
        assert api.cluster.proposed == []
