"""Tests for promoting learners, replacing dead voters and transferring leadership."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from cube.cluster.core.voter_selection import LEARNER_LAG_MAX
from cube.cluster.log_follower import LogFollower
from cube.manager.voter_loop import VoterLoop
from cube.model import commands as c
from cube.model.errors import Unavailable
from cube.model.ids import ClusterId, NodeId
from cube.model.levels import LEVEL
from cube.model.lifecycle import NodeStatus
from cube.ports.cluster import LogRequest
from cube.ports.log import RaftRole
from cube.ports.remote import Redirected
from tests.fakes.log import FakeLogCluster
from tests.fakes.log_node import LogNode
from tests.fakes.remote import FakeRemote
from tests.support.builders import facts
from tests.support.virtual_time import run_virtual
from tests.support.waiting import until

GRACE_MS = 10_000


class Member(LogNode):
    """A node with a log and a voter loop, which runs between start() and kill()."""

    def __init__(self, world: World, name: str, *, joining: bool) -> None:
        super().__init__(world.log, name, joining=joining)
        self.remote = FakeRemote()
        self.loop = VoterLoop(
            log=self.log,
            raft_address=self.log.address,
            feed=self.feed,
            clock=self.clock,
            remote=self.remote,
            leader_http=lambda: world.leader_http,
            voters_max=5,
            dead_voter_grace_ms=GRACE_MS,
            is_unfit=lambda id_: id_ in world.unfit,
        )
        self.log.watch(self.loop.on_log_status)
        self.world = world
        self.lag = 0  # the number of log entries that the node adds to the lag it reports
        self.beats = True
        self.follower = LogFollower(
            node_id=self.id,
            log=self.log,
            feed=self.feed,
            clock=self.clock,
            remote=MemberRemote(world),
            gossip_states=dict,
            known_addresses=lambda: [other for other in world.members if other != name],
        )
        self.tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        await self.log.start()
        loops = (self.loop.run(), self.follower.run(), self.beat())
        self.tasks = [asyncio.create_task(loop) for loop in loops]

    async def beat(self) -> None:
        while True:
            if self.beats and self.world.log.leader is not None:
                log_index = self.log.position().index - self.lag
                self.world.leader.loop.note(self.id, log_index)
            await asyncio.sleep(1)

    async def kill(self) -> None:
        assert self.tasks
        for task in self.tasks:
            assert not task.done(), task
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)
        await self.log.stop()


class MemberRemote(FakeRemote):
    """A fake remote that serves the log of any running voter, addressed by node name."""

    def __init__(self, world: World) -> None:
        super().__init__()
        self.world = world

    async def log(self, address: str, request: LogRequest) -> bytes:
        member = self.world.members.get(address.partition(":")[0])
        if member is None or member.log.status().role is RaftRole.LEARNER:
            raise Unavailable(f"cannot follow {address}")
        return await member.log.feed(request.position, request.wait_ms)


class World:
    def __init__(self) -> None:
        self.log = FakeLogCluster()
        self.members: dict[str, Member] = {}
        self.leader_http: str | None = None
        self.unfit: set[NodeId] = set()

    async def join(self, *names: str) -> None:
        for name in names:
            first = not self.members
            member = self.members[name] = Member(self, name, joining=not first)
            await member.start()
            if first:
                await member.proposer.propose(c.InitCluster(ClusterId("x"), "X", level=LEVEL))
            await member.proposer.propose(c.RegisterNode(facts(name)))

    async def kill(self, name: str) -> None:
        await self.members.pop(name).kill()

    async def set_status(self, name: str, status: NodeStatus) -> None:
        body = c.SetNodeStatus(self.log.term, NodeId(f"id-{name}"), status)
        await self.leader.proposer.propose(body)

    @property
    def leader(self) -> Member:
        return next(m for m in self.members.values() if m.log.address == self.log.leader)

    @property
    def voters(self) -> set[str]:
        return {address.partition(":")[0] for address in self.log.voters}


def run_in_world(test: Callable[[World], Coroutine[Any, Any, None]]) -> None:
    async def main() -> None:
        world = World()
        try:
            await test(world)
        finally:
            for name in list(world.members):
                await world.kill(name)

    run_virtual(main())


def test_number_of_voters_grows_with_the_number_of_nodes() -> None:
    async def test(world: World) -> None:
        await world.join("n1", "n2")
        await asyncio.sleep(5)
        assert world.voters == {"n1"}
        assert "only one voter" in str(world.leader.loop.why)
        assert world.members["n2"].log.status().role is RaftRole.LEARNER
        await world.join("n3", "n4")
        await until(lambda: world.voters == {"n1", "n2", "n3"})
        await asyncio.sleep(5)
        assert world.voters == {"n1", "n2", "n3"}
        assert world.leader.loop.why is None
        await world.join("n5")
        await until(lambda: len(world.voters) == 5)

    run_in_world(test)


def test_dead_voter_is_replaced_after_grace_period_even_if_it_was_the_leader() -> None:
    async def test(world: World) -> None:
        await world.join("n1", "n2", "n3", "n4", "n5", "n6", "n7")
        await until(lambda: len(world.voters) == 5)
        for name in ("n1", "n2"):
            await world.kill(name)
            await until(lambda gone=name: gone not in world.voters)  # type: ignore[misc]
            await until(lambda: len(world.voters) == 5)
            await world.leader.proposer.propose(c.Noop())
        await asyncio.sleep(5)
        assert "n1" not in world.voters

    run_in_world(test)


def test_removed_voter_is_replaced_by_a_learner() -> None:
    async def test(world: World) -> None:
        await world.join("n1", "n2", "n3", "n4")
        await until(lambda: world.voters == {"n1", "n2", "n3"})
        await world.kill("n3")
        await world.set_status("n3", NodeStatus.DOWN)
        await world.leader.loop.remove_vote(NodeId("id-n3"))
        assert world.voters == {"n1", "n2"}
        await world.leader.proposer.propose(c.RemoveNode(NodeId("id-n3")))
        await until(lambda: world.voters == {"n1", "n2", "n4"})

    run_in_world(test)


def test_voter_is_not_removed_while_alive_or_needed_for_quorum() -> None:
    async def test(world: World) -> None:
        await world.join("n1", "n2", "n3")
        await until(lambda: len(world.voters) == 3)
        with pytest.raises(Unavailable, match="only a node that is down"):
            await world.leader.loop.remove_vote(NodeId("id-n3"))
        await world.kill("n3")
        # n2 is really alive, and the quorum depends on it
        await world.set_status("n2", NodeStatus.DOWN)
        with pytest.raises(Unavailable, match="no quorum"):
            await world.leader.loop.remove_vote(NodeId("id-n2"))

    run_in_world(test)


def test_follower_forwards_voter_removal_to_the_leader() -> None:
    async def test(world: World) -> None:
        await world.join("n1", "n2", "n3")
        await until(lambda: len(world.voters) == 3)
        follower = world.members["n2"]
        with pytest.raises(Unavailable, match="no leader"):
            await follower.loop.remove_vote(NodeId("id-n3"))
        world.leader_http = "n1:7700"
        follower.remote.beats = {"n1:7700": lambda _: None}
        await follower.loop.remove_vote(NodeId("id-n3"))
        assert follower.remote.asked == [("remove_vote", "n1:7700")]

    run_in_world(test)


def test_leadership_transfers_to_the_named_voter_or_to_any_voter() -> None:
    async def test(world: World) -> None:
        await world.join("n1", "n2", "n3", "n4")
        await until(lambda: len(world.voters) == 3)
        await world.leader.loop.transfer(NodeId("id-n3"))
        assert world.leader.name == "n3"
        await world.leader.loop.transfer(NodeId("id-n3"))
        assert world.leader.name == "n3"
        await world.leader.loop.transfer(None)
        assert world.leader.name == "n1"
        for name, why in (("n4", "is not a voter"), ("n9", "no node")):
            with pytest.raises(Unavailable, match=why):
                await world.leader.loop.transfer(NodeId(f"id-{name}"))
        await world.kill("n4")  # otherwise n4 would replace n2 as a voter
        await asyncio.sleep(GRACE_MS / 1000)
        await world.kill("n2")
        with pytest.raises(Unavailable, match="is not responding"):
            await world.leader.loop.transfer(NodeId("id-n2"))

    run_in_world(test)


@pytest.mark.parametrize("name", ["n2", None])
def test_leadership_transfer_waits_briefly_for_a_voter_to_respond(name: str | None) -> None:
    async def test(world: World) -> None:
        await world.join("n1", "n2", "n3")
        await until(lambda: len(world.voters) == 3)
        log = world.leader.log
        real_progress = log.progress
        log.progress = lambda: ()  # type: ignore[method-assign]
        to = None if name is None else NodeId(f"id-{name}")
        transfer = asyncio.create_task(world.leader.loop.transfer(to))
        await asyncio.sleep(1)
        assert not transfer.done() and world.leader.name == "n1"
        log.progress = real_progress  # type: ignore[method-assign]
        await transfer
        assert world.leader.name == (name or "n2")

    run_in_world(test)


def test_follower_forwards_leadership_transfer_and_replication_status_requests() -> None:
    async def test(world: World) -> None:
        await world.join("n1", "n2", "n3")
        await until(lambda: len(world.voters) == 3)
        follower = world.members["n2"]
        for request in (lambda: follower.loop.transfer(None), follower.loop.progress):
            with pytest.raises(Unavailable, match="no leader"):
                await request()
        world.leader_http = "n1:7700"
        named: list[NodeId | None] = []
        follower.remote.transfers = {"n1:7700": named.append}
        await follower.loop.transfer(NodeId("id-n3"))
        assert named == ["id-n3"]
        follower.remote.progresses = {"n1:7700": world.leader.log.progress}
        assert [progress.address for progress in await follower.loop.progress()] == [
            "n2:7701",
            "n3:7701",
        ]
        assert await world.leader.loop.progress() == world.leader.log.progress()

    run_in_world(test)


@pytest.mark.parametrize("why", ["drained", "cordoned", "unfit"])
def test_leader_that_is_drained_cordoned_or_otherwise_unfit_to_lead_transfers_leadership_once(
    why: str,
) -> None:
    async def test(world: World) -> None:
        async def make_unsuitable(name: str) -> None:
            id_ = NodeId(f"id-{name}")
            if why == "unfit":
                world.unfit.add(id_)
                return
            body = c.SetDrain(id_, 60_000) if why == "drained" else c.SetEligibility(id_, False)
            await world.leader.proposer.propose(body)

        await world.join("n1", "n2", "n3")
        await until(lambda: len(world.voters) == 3)
        term = world.log.term
        await make_unsuitable("n1")
        await until(lambda: world.leader.name == "n2")
        await asyncio.sleep(60)
        assert (world.leader.name, world.log.term) == ("n2", term + 1)
        await make_unsuitable("n2")
        await until(lambda: world.leader.name == "n3")
        await make_unsuitable("n3")
        await asyncio.sleep(60)  # no suitable voter remains
        assert (world.leader.name, world.log.term) == ("n3", term + 2)

    run_in_world(test)


def test_failed_leadership_transfer_is_not_retried_in_the_same_term() -> None:
    async def test(world: World) -> None:
        await world.join("n1", "n2", "n3")
        await until(lambda: len(world.voters) == 3)
        tried: list[str | None] = []

        async def fail(timeout_ms: int, to: str | None = None) -> None:
            tried.append(to)
            raise Unavailable("it did not come about")

        world.leader.log.transfer_leadership = fail  # type: ignore[method-assign]
        await world.leader.proposer.propose(c.SetDrain(NodeId("id-n1"), 60_000))
        await until(lambda: tried == ["n2:7701"])
        await asyncio.sleep(60)
        assert tried == ["n2:7701"]

    run_in_world(test)


def test_lagging_or_silent_learner_is_not_promoted() -> None:
    async def test(world: World) -> None:
        await world.join("n1", "n2")
        world.members["n2"].lag = LEARNER_LAG_MAX + 1
        await asyncio.sleep(2)
        await world.join("n3")
        await asyncio.sleep(5)
        assert world.voters == {"n1"}
        assert "waiting for another node to catch up" in str(world.leader.loop.why)
        world.members["n2"].lag = 0
        await until(lambda: world.voters == {"n1", "n2", "n3"})
        await world.join("n4")
        world.members["n4"].beats = False
        await asyncio.sleep(5)
        await world.kill("n3")
        await asyncio.sleep(2 * GRACE_MS / 1000)
        assert world.voters == {"n1", "n2", "n3"}  # no learner is eligible to replace n3
        world.members["n4"].beats = True
        await until(lambda: world.voters == {"n1", "n2", "n4"})

    run_in_world(test)


def test_forwarded_request_to_remove_a_voter_raises_unavailable_error_if_it_is_redirected() -> None:
    class RedirectingRemote(FakeRemote):
        async def remove_vote(self, address: str, node_id: NodeId) -> None:
            raise Redirected("n9:7700")

    async def test(world: World) -> None:
        await world.join("n1", "n2", "n3")
        world.leader_http = "n1:7700"
        world.members["n2"].loop._remote = RedirectingRemote()
        with pytest.raises(Unavailable, match="n9:7700"):
            await world.members["n2"].loop.remove_vote(NodeId("id-n3"))

    run_in_world(test)
