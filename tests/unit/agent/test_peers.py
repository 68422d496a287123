"""Tests for node-to-node requests and for the cluster view that the API uses.

The tests use an in-memory log.
"""

import asyncio
from typing import Any

import msgspec
import pytest

from cube.cluster.state_feed import StateFeed
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.errors import Unavailable
from cube.model.ids import CommandId, NodeId
from cube.model.lifecycle import NodeStatus
from cube.model.reasons import NodeReason
from cube.ports.cluster import JoinRequest, LogRequest
from cube.ports.log import LogPosition, RaftRole
from cube.ports.remote import Redirected
from tests.fakes.log import FakeLog, FakeLogCluster
from tests.support.builders import facts
from tests.support.cluster.peers import ME, Node
from tests.support.virtual_time import run_virtual


def request(name: str, raft: str = "") -> JoinRequest:
    return JoinRequest(
        node_id=NodeId(f"id-{name}"),
        name=name,
        raft_address=raft or f"{name}:7701",
        gossip_address=f"{name}:7702",
        http_address=f"{name}:7700",
        version="0",
    )


async def unavailable_message(call: Any) -> str:
    with pytest.raises(Unavailable) as caught:
        await call
    return str(caught.value)


def test_leader_answers_join_request_with_cluster_id_voters_and_gossip_seeds() -> None:
    async def main() -> None:
        node = Node(FakeLogCluster(), "n1")
        assert "starting" in await unavailable_message(node.handler.join(request("n2")))
        assert node.handler.leader_http() is None
        await node.start()
        assert "still being created" in await unavailable_message(node.handler.join(request("n2")))
        await node.init()
        grant = await node.handler.join(request("n2"))
        assert (grant.cluster_id, grant.cluster_name) == ("x", "X")
        assert (grant.voters, grant.gossip_seeds) == (("n1:7701",), ("n1:7702",))

    run_virtual(main())


def test_log_index_in_a_heartbeat_is_recorded_even_before_the_leader_loop_runs() -> None:
    async def main() -> None:
        node = Node(FakeLogCluster(), "n1")
        await node.start()
        await node.init()
        for name in ("n1", "n2"):
            await node.proposer.propose(c.RegisterNode(facts(name)))
        assert not node.handler.heartbeat(NodeId("id-n2"), 3)
        assert [one.address for one in node.voter_loop.progress_here()] == ["n2:7701"]

    run_virtual(main())


def log_request(name: str, *, was_member: bool, index: int = 0) -> LogRequest:
    return LogRequest(
        node_id=NodeId(f"id-{name}"),
        was_member=was_member,
        position=LogPosition(index, 0),
        wait_ms=0,
    )


def test_voter_serves_its_log_to_a_learner() -> None:
    async def main() -> None:
        cluster = FakeLogCluster()
        node = Node(cluster, "n1")
        assert "starting" in await unavailable_message(
            node.handler.log(log_request("n2", was_member=False))
        )
        await node.start()
        await node.init()
        joiner = FakeLog("n2:7701", cluster, StateFeed(), joining=True)
        await joiner.start()
        assert joiner.status().leader is None
        answer = await node.handler.log(log_request("n2", was_member=False))
        await joiner.take("n1", answer)
        assert joiner.status().leader == "n1:7701"
        assert joiner.status().role is RaftRole.LEARNER
        assert cluster.voters == ("n1:7701",)

    run_virtual(main())


def test_learner_does_not_serve_the_log_and_redirects_to_the_leader() -> None:
    async def main() -> None:
        cluster = FakeLogCluster()
        first, second = Node(cluster, "n1"), Node(cluster, "n2", joining=True)
        await first.start()
        await first.init()
        await second.start()
        assert "not a voter" in await unavailable_message(
            second.handler.log(log_request("n3", was_member=False))
        )
        await first.proposer.propose(c.RegisterNode(facts("n1")))
        await second.log.take("n1", await first.log.feed(second.log.position(), 0))
        with pytest.raises(Redirected) as caught:
            await second.handler.log(log_request("n3", was_member=False))
        assert caught.value.leader == "n1:7700"

    run_virtual(main())


def test_log_request_from_a_removed_node_is_rejected_with_the_reason() -> None:
    async def main() -> None:
        node = Node(FakeLogCluster(), "n1")
        await node.start()
        await node.init()
        returning = log_request("n2", was_member=True)
        assert "was removed from this cluster" in await unavailable_message(
            node.handler.log(returning)
        )
        # The requester's log is ahead, so this node may not have seen the requester's registration
        # yet.
        await node.handler.log(log_request("n2", was_member=True, index=99))
        await node.proposer.propose(c.RegisterNode(facts("n2")))
        await node.handler.log(returning)
        # A removed node is rejected even if it no longer remembers being a member.
        term = node.log.status().term
        await node.proposer.propose(c.SetNodeStatus(term, NodeId("id-n2"), NodeStatus.DOWN))
        await node.proposer.propose(c.RemoveNode(NodeId("id-n2")))
        fresh = log_request("n2", was_member=False)
        assert "was removed from this cluster" in await unavailable_message(node.handler.log(fresh))

    run_virtual(main())


def test_node_rejects_a_log_request_from_itself() -> None:
    """A removed node that was once the leader may be redirected to its own address.

    This happens when it contacts a lagging node. The resulting request must not be taken as proof
    that the removed node is still a member.
    """

    async def main() -> None:
        node = Node(FakeLogCluster(), "n1")
        await node.start()
        await node.init()
        await node.proposer.propose(c.RegisterNode(facts("n1")))
        assert "redirected back to itself" in await unavailable_message(
            node.handler.log(log_request("n1", was_member=True))
        )

    run_virtual(main())


def test_join_is_rejected_when_the_raft_address_belongs_to_another_node() -> None:
    """A voter that lost its disk must not rejoin at its old address, because it no longer has the
    entries that it acknowledged.
    """

    async def main() -> None:
        cluster = FakeLogCluster()
        node = Node(cluster, "n1")
        await node.start()
        await node.init()
        await node.proposer.propose(c.RegisterNode(facts("n2")))
        taken = request("other", raft="n2:7701")
        assert "belongs to node n2" in await unavailable_message(node.handler.join(taken))
        await node.handler.join(request("n2"))  # the node that owns the address may join again
        # A voter's address cannot be reused even if no registered node owns it.
        joiner = FakeLog("n3:7701", cluster, StateFeed(), joining=True)
        await joiner.start()
        await node.log.add_voter("n3:7701", 1000)
        wiped = request("wiped", raft="n3:7701")
        assert "already belongs to a voter" in await unavailable_message(node.handler.join(wiped))

    run_virtual(main())


def test_raft_address_can_be_reused_after_its_node_has_moved() -> None:
    """The node that moved keeps its old address as its Raft member name, so the new node must get a
    different member name.
    """

    async def main() -> None:
        node = Node(FakeLogCluster(), "n1")
        await node.start()
        await node.init()
        moved = facts("n2", raft_address="elsewhere:7701", raft_name="n2:7701")
        await node.proposer.propose(c.RegisterNode(moved))
        assert (
            await node.handler.join(request("new", raft="n2:7701"))
        ).raft_name == "n2:7701#id-new"
        assert (await node.handler.join(request("n3"))).raft_name == ""
        taken = request("new", raft="elsewhere:7701")
        assert "belongs to node n2" in await unavailable_message(node.handler.join(taken))

    run_virtual(main())


def test_follower_rejects_a_join_request_and_returns_the_address_of_the_leader() -> None:
    async def main() -> None:
        cluster = FakeLogCluster()
        first, second = Node(cluster, "n1", ("n2",)), Node(cluster, "n2")
        await asyncio.gather(first.start(), second.start())
        leader, other = (first, second) if cluster.leader == "n1:7701" else (second, first)
        await leader.init()
        assert "not the leader" in await unavailable_message(other.handler.join(request("n3")))
        assert other.handler.leader_http() is None  # the leader has not registered yet
        name = leader.log.address.partition(":")[0]
        await leader.proposer.propose(c.RegisterNode(facts(name)))
        assert other.handler.leader_http() == f"{name}:7700"
        assert not other.handler.heartbeat(ME, 1)

    run_virtual(main())


# The API's view of the node


def test_requests_to_a_node_that_has_not_joined_yet_fail_with_the_reason() -> None:
    async def main() -> None:
        node = Node(FakeLogCluster(), "n1")
        view = node.view
        assert view.joined() == "this node is starting"
        assert view.state().index == 0
        assert view.leader_http() is None
        node.readiness.not_ready("joining: cannot reach one")
        assert (
            await unavailable_message(view.propose(c.Noop(), actor="x"))
            == "joining: cannot reach one"
        )
        assert await unavailable_message(view.barrier(100)) == "joining: cannot reach one"
        for ask in (
            view.log_status,
            view.members,
            view.warnings,
            lambda: view.explain(ClusterState(), "web"),
        ):
            with pytest.raises(Unavailable, match="cannot reach one"):
                ask()
        await node.start()
        assert view.joined() is None
        proposed = await view.propose(c.Noop(), actor="x", command_id=CommandId("k"))
        assert proposed.index == view.state().index
        assert view.explain(ClusterState(), "web") == []

    run_virtual(main())


def test_node_warns_about_a_single_voter_a_disk_fault_and_unresponsive_peers() -> None:
    async def main() -> None:
        node = Node(FakeLogCluster(), "n1")
        await node.start()
        [alone] = node.view.warnings()
        assert "one voter" in alone
        healthy_status = node.log.status()
        failing = msgspec.structs.replace(healthy_status, fault="disk: No space left on device")
        node.log.status = lambda: failing  # type: ignore[method-assign]
        [disk, still_alone] = node.view.warnings()
        assert disk == "this node cannot write its log: disk: No space left on device"
        assert still_alone == alone
        node.log.status = lambda: healthy_status  # type: ignore[method-assign]
        for name in ("n1", "n2", "n3"):
            await node.proposer.propose(c.RegisterNode(facts(name)))
        for name in ("n2", "n3"):
            body = c.SetNodeStatus(
                healthy_status.term, NodeId(f"id-{name}"), NodeStatus.SUSPECT, NodeReason.BRAKED
            )
            await node.proposer.propose(body)
        brake = node.view.warnings()[-1]
        assert brake.startswith("2 of 3 nodes are not responding (n2, n3)")
        assert "cube node rm" in brake

    run_virtual(main())
