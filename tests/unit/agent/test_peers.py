"""What nodes ask of each other, and what the API sees of its node: over a log in memory."""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec
import pytest

from cube.agent.cluster_view import ClusterView
from cube.agent.peers import PeerDesk
from cube.cluster.leader_clock import LeaderClock
from cube.cluster.readiness import Readiness
from cube.cluster.state_digests import StateDigests
from cube.cluster.state_feed import StateFeed
from cube.manager.leader_loop import LeaderLoop
from cube.manager.voter_loop import VoterLoop
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.errors import Unavailable
from cube.model.ids import ClusterId, CommandId, NodeId
from cube.model.lifecycle import BRAKED, NodeStatus
from cube.ports.cluster import BootstrapView, JoinRequest, LogRequest, MemberView
from cube.ports.log import LogPosition, RaftRole
from cube.ports.remote import Redirected
from cube.scheduler.liveness import Liveness
from cube.trust.adapters.authority import X509Certificates
from cube.trust.adapters.envelope import open_envelope
from cube.trust.joining.certificates import EnrolDesk
from cube.trust.joining.keyring import Keyring
from cube.worker.local_tasks import DriverTasks
from tests.fakes.cluster import FakeNodeGc
from tests.fakes.disk import FakeDisk
from tests.fakes.log import FakeLog, FakeLogCluster
from tests.fakes.log_node import LogNode
from tests.fakes.remote import FakeRemote
from tests.support.builders import facts
from tests.support.virtual_time import run_virtual

ME = NodeId("id-n1")


class Node(LogNode):
    def __init__(
        self,
        cluster: FakeLogCluster,
        name: str,
        members: tuple[str, ...] = (),
        *,
        joining: bool = False,
    ) -> None:
        super().__init__(cluster, name, members, joining=joining)
        self.readiness = Readiness()
        node_id, clock = self.id, self.clock
        self.view = ClusterView(node_id, self.feed, self.readiness)
        self.leader_clock = LeaderClock(clock, lambda: 0)
        enrolling = EnrolDesk(
            lambda: self.feed.state,
            Keyring(FakeDisk()),
            X509Certificates(),
            open_envelope,
            clock,
            None,
        )
        self.desk = PeerDesk(
            self.view, self._bootstrap_view, f"{name}:7702", enrolling, None,
            StateDigests(node_id, self.feed, clock), lambda _key: None,
        )  # fmt: skip
        self.voter_loop = VoterLoop(
            self.log,
            f"{name}:7701",
            self.feed,
            clock,
            FakeRemote(),
            self.view.leader_http,
            5,
            10_000,
        )
        self.leader_loop = LeaderLoop(  # which does not run
            node_id, self.log, self.feed, clock, self.leader_clock, self.proposer.propose, dict,
            lambda: "seed", Liveness,
        )  # fmt: skip
        self.local_tasks = DriverTasks({}, clock)
        self.node_gc = FakeNodeGc()

    def _bootstrap_view(self) -> BootstrapView:
        return BootstrapView(node_id=ME, cluster_id=None, expect=0, vouches_for=None)

    def members(self) -> tuple[MemberView, ...]:
        return ()

    def leader_http(self) -> str | None:
        leader = self.log.status().leader
        nodes = self.feed.state.nodes.values()
        return next((n.facts.http_address for n in nodes if n.facts.member == leader), None)

    async def start(self) -> None:
        await self.log.start()
        self.view.enter(self)
        self.readiness.ready()

    async def init(self) -> None:
        await self.proposer.propose(c.InitCluster(ClusterId("x"), "X"))


def request(name: str, raft: str = "") -> JoinRequest:
    return JoinRequest(
        node_id=NodeId(f"id-{name}"), name=name, raft_address=raft or f"{name}:7701",
        gossip_address=f"{name}:7702", http_address=f"{name}:7700", version="0",
    )  # fmt: skip


async def refused(call: Any) -> str:
    with pytest.raises(Unavailable) as caught:
        await call
    return str(caught.value)


def test_a_leader_grants_what_a_joiner_needs() -> None:
    async def main() -> None:
        node = Node(FakeLogCluster(), "n1")
        assert "starting" in await refused(node.desk.join(request("n2")))
        assert node.desk.leader_http() is None
        await node.start()
        assert "still being created" in await refused(node.desk.join(request("n2")))
        await node.init()
        grant = await node.desk.join(request("n2"))
        assert (grant.cluster_id, grant.cluster_name) == ("x", "X")
        assert (grant.voters, grant.gossip_seeds) == (("n1:7701",), ("n1:7702",))

    run_virtual(main())


def test_a_leader_whose_loop_is_dead_hears_who_could_vote() -> None:
    async def main() -> None:
        node = Node(FakeLogCluster(), "n1")
        await node.start()
        await node.init()
        for name in ("n1", "n2"):
            await node.proposer.propose(c.RegisterNode(facts(name)))
        assert not node.desk.heartbeat(NodeId("id-n2"), 3)
        assert [one.address for one in node.voter_loop.progress_here()] == ["n2:7701"]

    run_virtual(main())


def following(name: str, *, was_member: bool, index: int = 0) -> LogRequest:
    return LogRequest(
        node_id=NodeId(f"id-{name}"),
        was_member=was_member,
        position=LogPosition(index, 0),
        wait_ms=0,
    )


def test_a_voter_feeds_whoever_has_no_vote() -> None:
    async def main() -> None:
        cluster = FakeLogCluster()
        node = Node(cluster, "n1")
        assert "starting" in await refused(node.desk.log(following("n2", was_member=False)))
        await node.start()
        await node.init()
        joiner = FakeLog("n2:7701", cluster, StateFeed(), joining=True)
        await joiner.start()
        assert joiner.status().leader is None
        answer = await node.desk.log(following("n2", was_member=False))
        await joiner.take("n1", answer)
        assert joiner.status().leader == "n1:7701"
        assert joiner.status().role is RaftRole.LEARNER
        assert cluster.voters == ("n1:7701",)

    run_virtual(main())


def test_who_has_no_vote_feeds_nobody_and_says_who_leads() -> None:
    async def main() -> None:
        cluster = FakeLogCluster()
        first, second = Node(cluster, "n1"), Node(cluster, "n2", joining=True)
        await first.start()
        await first.init()
        await second.start()
        assert "not a voter" in await refused(second.desk.log(following("n3", was_member=False)))
        await first.proposer.propose(c.RegisterNode(facts("n1")))
        await second.log.take("n1", await first.log.feed(second.log.position(), 0))
        with pytest.raises(Redirected) as caught:
            await second.desk.log(following("n3", was_member=False))
        assert caught.value.leader == "n1:7700"

    run_virtual(main())


def test_a_removed_node_is_told_so() -> None:
    async def main() -> None:
        node = Node(FakeLogCluster(), "n1")
        await node.start()
        await node.init()
        returning = following("n2", was_member=True)
        assert "was removed from this cluster" in await refused(node.desk.log(returning))
        # It is ahead: this node may not have heard of it yet.
        await node.desk.log(following("n2", was_member=True, index=99))
        await node.proposer.propose(c.RegisterNode(facts("n2")))
        await node.desk.log(returning)
        # One that has forgotten that it was a member is told as well.
        term = node.log.status().term
        await node.proposer.propose(c.SetNodeStatus(term, NodeId("id-n2"), NodeStatus.DOWN))
        await node.proposer.propose(c.RemoveNode(NodeId("id-n2")))
        fresh = following("n2", was_member=False)
        assert "was removed from this cluster" in await refused(node.desk.log(fresh))

    run_virtual(main())


def test_a_node_that_was_removed_cannot_tell_itself_that_it_is_a_member() -> None:
    """It led before, and a node that is behind sends it to the leader."""

    async def main() -> None:
        node = Node(FakeLogCluster(), "n1")
        await node.start()
        await node.init()
        await node.proposer.propose(c.RegisterNode(facts("n1")))
        assert "asking itself" in await refused(node.desk.log(following("n1", was_member=True)))

    run_virtual(main())


def test_a_raft_address_has_one_owner() -> None:
    """A voter that lost its disk must not come back in under its old address: it has forgotten what
    it acknowledged."""

    async def main() -> None:
        cluster = FakeLogCluster()
        node = Node(cluster, "n1")
        await node.start()
        await node.init()
        await node.proposer.propose(c.RegisterNode(facts("n2")))
        taken = request("other", raft="n2:7701")
        assert "belongs to node n2" in await refused(node.desk.join(taken))
        await node.desk.join(request("n2"))  # its own
        # A voter whose node is not known (any more): nobody's name is on the address.
        joiner = FakeLog("n3:7701", cluster, StateFeed(), joining=True)
        await joiner.start()
        await node.log.add_voter("n3:7701", 1000)
        wiped = request("wiped", raft="n3:7701")
        assert "already belongs to a voter" in await refused(node.desk.join(wiped))

    run_virtual(main())


def test_an_address_that_a_node_has_left_is_free() -> None:
    """The one that left it is still called by it among the voters, so the new one is called otherwise."""

    async def main() -> None:
        node = Node(FakeLogCluster(), "n1")
        await node.start()
        await node.init()
        moved = facts("n2", raft_address="elsewhere:7701", raft_name="n2:7701")
        await node.proposer.propose(c.RegisterNode(moved))
        assert (await node.desk.join(request("new", raft="n2:7701"))).raft_name == "n2:7701#id-new"
        assert (await node.desk.join(request("n3"))).raft_name == ""
        taken = request("new", raft="elsewhere:7701")
        assert "belongs to node n2" in await refused(node.desk.join(taken))

    run_virtual(main())


def test_who_does_not_lead_says_who_does() -> None:
    async def main() -> None:
        cluster = FakeLogCluster()
        first, second = Node(cluster, "n1", ("n2",)), Node(cluster, "n2")
        await asyncio.gather(first.start(), second.start())
        leader, other = (first, second) if cluster.leader == "n1:7701" else (second, first)
        await leader.init()
        assert "not the leader" in await refused(other.desk.join(request("n3")))
        assert other.desk.leader_http() is None  # it has not registered yet
        name = leader.log.address.partition(":")[0]
        await leader.proposer.propose(c.RegisterNode(facts(name)))
        assert other.desk.leader_http() == f"{name}:7700"
        assert not other.desk.heartbeat(ME, 1)

    run_virtual(main())


# The API's view


def test_before_it_has_joined_a_node_says_why() -> None:
    async def main() -> None:
        node = Node(FakeLogCluster(), "n1")
        view = node.view
        assert view.joined() == "this node is starting"
        assert view.state().index == 0
        assert view.leader_http() is None
        node.readiness.not_ready("joining: cannot reach one")
        assert await refused(view.propose(c.Noop(), actor="x")) == "joining: cannot reach one"
        assert await refused(view.barrier(100)) == "joining: cannot reach one"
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


def test_what_an_operator_should_know_is_a_warning() -> None:
    async def main() -> None:
        node = Node(FakeLogCluster(), "n1")
        await node.start()
        [alone] = node.view.warnings()
        assert "one voter" in alone
        whole = node.log.status()
        failing = msgspec.structs.replace(whole, fault="disk: No space left on device")
        node.log.status = lambda: failing  # type: ignore[method-assign]
        [disk, still_alone] = node.view.warnings()
        assert disk == "this node cannot write its log: disk: No space left on device"
        assert still_alone == alone
        node.log.status = lambda: whole  # type: ignore[method-assign]
        for name in ("n1", "n2", "n3"):
            await node.proposer.propose(c.RegisterNode(facts(name)))
        for name in ("n2", "n3"):
            body = c.SetNodeStatus(whole.term, NodeId(f"id-{name}"), NodeStatus.SUSPECT, BRAKED)
            await node.proposer.propose(body)
        brake = node.view.warnings()[-1]
        assert brake.startswith("2 of 3 nodes are not responding (n2, n3)")
        assert "cube node rm" in brake

    run_virtual(main())
