"""Tests that a learner keeps following the log as its sources fail, using an in-memory log."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import msgspec
import pytest

from cube.cluster.core.following import rank
from cube.cluster.log_follower import LEADERLESS_MS, LONG_POLL_MS, LogFollower
from cube.model import commands as c
from cube.model.errors import Unavailable
from cube.model.ids import ClusterId, NodeId
from cube.model.levels import LEVEL
from cube.model.lifecycle import GossipStatus
from cube.ports.cluster import LogRequest
from cube.ports.log import RaftRole
from cube.ports.remote import Redirected
from tests.fakes.log import FakeAnswer, FakeLog, FakeLogCluster
from tests.fakes.log_node import LogNode
from tests.fakes.remote import FakeRemote
from tests.support.builders import facts
from tests.support.virtual_time import VirtualClock, run_virtual
from tests.support.waiting import until

ME = NodeId("id-me")
NAMES = ("n1", "n2", "n3")


class World:
    """A cluster of three registered voters and one node that is joining them."""

    def __init__(self) -> None:
        self.cluster = FakeLogCluster()
        self.logs: dict[str, FakeLog] = {}
        self.remote = FakeRemote()
        self.states: dict[NodeId, GossipStatus] = {}
        self.known_addresses: list[str] = []
        self.obstacles: list[str] = []
        self.requests: list[LogRequest] = []
        self.wants_lease = False

    async def begin(self) -> None:
        voters = [LogNode(self.cluster, name, NAMES) for name in NAMES]
        for voter in voters:
            self.logs[voter.name] = voter.log
            self.remote.logs[f"{voter.name}:7700"] = self.answer_of(voter.log)
            await voter.log.start()
        self.proposer = voters[0].proposer
        await self.proposer.propose(c.InitCluster(ClusterId("x"), "X", level=LEVEL))
        for name in NAMES:
            await self.proposer.propose(c.RegisterNode(facts(name)))
        self.me = LogNode(self.cluster, "me", joining=True)
        self.log = self.me.log
        await self.log.start()
        self.follower = LogFollower(
            node_id=ME,
            log=self.log,
            feed=self.me.feed,
            clock=self.me.clock,
            remote=self.remote,
            gossip_states=lambda: self.states,
            known_addresses=lambda: self.known_addresses,
            on_obstacle=self.obstacles.append,
            wants_lease=lambda: self.wants_lease,
        )

    def answer_of(self, log: FakeLog) -> Callable[[LogRequest], Coroutine[Any, Any, bytes]]:
        async def answer(request: LogRequest) -> bytes:
            self.requests.append(request)
            return await log.feed(request.position, request.wait_ms)

        return answer

    @property
    def asked(self) -> list[str]:
        return [address for verb, address in self.remote.asked if verb == "log"]

    def has_all(self) -> bool:
        return self.log.applied_index == self.cluster.last_index

    def ranked(self) -> list[str]:
        """Return the voters other than the leader, in this node's order of preference."""
        return sorted(("n2:7700", "n3:7700"), key=lambda address: -rank(ME, address))


def run_with_follower(test: Callable[[World], Coroutine[Any, Any, None]]) -> None:
    async def main() -> None:
        world = World()
        await world.begin()
        world.known_addresses = ["n1:7700"]
        running = asyncio.create_task(world.follower.run())
        await test(world)
        assert not running.done()
        running.cancel()

    run_virtual(main())


def test_new_learner_fetches_the_log_from_its_join_address_then_from_a_non_leader_voter() -> None:
    async def test(world: World) -> None:
        await until(world.has_all)
        assert world.asked[0] == "n1:7700"
        await until(lambda: world.follower.source == world.ranked()[0])
        await asyncio.sleep(5)
        assert world.follower.source == world.ranked()[0]
        quiet = len(world.asked)
        await asyncio.sleep(20)
        # An idle learner sends about one request every LONG_POLL_MS.
        assert 15 <= len(world.asked) - quiet <= 20_000 / LONG_POLL_MS * 1.1
        assert {request.node_id for request in world.requests} == {ME}
        assert not world.requests[-1].was_member  # the node has not registered yet

    run_with_follower(test)


def test_learner_switches_voter_on_failure_and_back_on_recovery() -> None:
    async def test(world: World) -> None:
        first, second = world.ranked()
        await until(lambda: world.follower.source == first)
        answer = world.remote.logs.pop(first)
        await until(lambda: world.follower.source == second)
        await world.proposer.propose(c.Noop())
        await until(world.has_all)
        assert world.obstacles[-1] == f"following the log: cannot reach {first}"
        world.remote.logs[first] = answer
        await until(lambda: world.follower.source == first, 60)

    run_with_follower(test)


def test_learner_switches_source_when_gossip_marks_its_voter_dead() -> None:
    async def test(world: World) -> None:
        first, second = world.ranked()
        await until(lambda: world.follower.source == first)
        world.states = {NodeId(f"id-{first[:2]}"): GossipStatus.DEAD}
        await until(lambda: world.follower.source == second)

    run_with_follower(test)


def test_learner_abandons_a_voter_that_has_no_leader() -> None:
    async def test(world: World) -> None:
        first, second = world.ranked()
        await until(lambda: world.follower.source == first)
        log = world.logs[first[:2]]

        async def alone(position: Any, wait_ms: int) -> bytes:
            entries = world.cluster.entries[position.index :]
            answer = FakeAnswer(None, entries, world.cluster.last_index)
            return msgspec.msgpack.encode(answer)

        log.feed = alone  # type: ignore[method-assign]
        await until(lambda: world.follower.source == second)

    run_with_follower(test)


def test_learner_backs_off_from_a_node_that_returns_malformed_log_data() -> None:
    async def test(world: World) -> None:
        first, second = world.ranked()

        async def garbage(_request: LogRequest) -> bytes:
            return b"garbage"

        world.remote.logs[first] = garbage
        await until(lambda: world.follower.source == second)
        await asyncio.sleep(100)
        assert world.asked.count(first) < 12

    run_with_follower(test)


def test_learner_follows_a_redirect_to_the_leader() -> None:
    async def test(world: World) -> None:
        async def elsewhere(_request: LogRequest) -> bytes:
            raise Redirected("n1:7700")

        world.known_addresses = ["n7:7700"]
        world.remote.logs["n7:7700"] = elsewhere
        await until(world.has_all, 5)
        assert world.asked[:2] == ["n7:7700", "n1:7700"]

    run_with_follower(test)


def test_voter_polls_peers_for_log_entries_only_after_a_period_without_a_leader() -> None:
    async def test(world: World) -> None:
        await until(world.has_all)
        await world.logs["n1"].add_voter("me:7701", 1_000)
        assert world.log.status().role is RaftRole.VOTER
        await asyncio.sleep(2)
        request_count = len(world.asked)
        await asyncio.sleep(30)
        assert len(world.asked) == request_count
        assert world.follower.source is None
        world.cluster.cut_off.add("me:7701")
        world.cluster.settle()
        await asyncio.sleep(LEADERLESS_MS / 1000 - 0.5)
        assert len(world.asked) == request_count
        await until(lambda: len(world.asked) > request_count, 2)

    run_with_follower(test)


def test_removed_node_reports_its_removal_and_retries_slowly() -> None:
    async def test(world: World) -> None:
        async def refuse(request: LogRequest) -> bytes:
            raise Unavailable("this node was removed from this cluster")

        for name in NAMES:
            world.remote.logs[f"{name}:7700"] = refuse
        await until(lambda: bool(world.obstacles))
        assert "was removed" in world.obstacles[-1]
        request_count = len(world.asked)
        await asyncio.sleep(60)
        assert 10 < len(world.asked) - request_count < 100
        assert len(world.obstacles) == 1  # the removal is reported only once

    run_with_follower(test)


@pytest.mark.parametrize("is_awaited", [True, False])
def test_learner_batches_log_fetches_unless_it_is_waiting_for_its_own_write(
    is_awaited: bool,
) -> None:

    async def test(world: World) -> None:
        await until(world.has_all)
        await until(lambda: world.follower.source == world.ranked()[0])
        request_count = len(world.asked)
        start_ms = VirtualClock().monotonic_ms()
        for _ in range(20):
            if is_awaited:
                await world.me.do(c.Noop())
            else:
                await world.proposer.propose(c.Noop())
                await asyncio.sleep(0.005)
        took_ms = VirtualClock().monotonic_ms() - start_ms
        if is_awaited:
            assert took_ms <= 20 * 15
        else:
            assert len(world.asked) - request_count <= took_ms / 15
        await until(world.has_all)

    run_with_follower(test)


async def grow(world: World, count: int) -> None:
    """Register nodes until the cluster has `count`, and wait until the learner has settled."""
    await world.proposer.propose(c.RaiseLevel(LEVEL))
    for number in range(len(NAMES), count):
        await world.proposer.propose(c.RegisterNode(facts(f"extra{number}")))
    await until(world.has_all)
    await asyncio.sleep(10)
    assert len(world.me.feed.state.nodes) == count


@pytest.mark.parametrize(
    ("count", "wants_lease", "wait_ms", "busy_requests_per_s"),
    [
        (10, False, 1_000, 50),
        (100, False, 2_000, 5),
        (500, False, 5_000, 1),
        (100, True, 1_000, 50),
    ],
)
def test_learners_of_a_large_cluster_poll_less_often_unless_they_need_a_lease(
    count: int, wants_lease: bool, wait_ms: int, busy_requests_per_s: int
) -> None:
    async def test(world: World) -> None:
        world.wants_lease = wants_lease
        await grow(world, count)
        assert world.requests[-1].wait_ms == wait_ms
        world.requests.clear()
        loop = asyncio.get_running_loop()
        started_s = loop.time()
        for _ in range(500):
            await world.proposer.propose(c.Noop())
            await asyncio.sleep(0.01)
        rate = len(world.requests) / (loop.time() - started_s)
        assert rate == pytest.approx(busy_requests_per_s, rel=0.4)
        await until(world.has_all)

    run_with_follower(test)


def test_learner_of_a_large_cluster_ends_its_pause_for_its_own_write() -> None:
    async def test(world: World) -> None:
        await grow(world, 500)
        await world.proposer.propose(c.Noop())
        await until(world.has_all)  # the learner now pauses for a second
        start_ms = VirtualClock().monotonic_ms()
        await world.me.do(c.Noop())
        assert VirtualClock().monotonic_ms() - start_ms <= 50

    run_with_follower(test)


def test_write_through_a_learner_of_a_large_cluster_survives_the_silence_of_its_source() -> None:
    async def test(world: World) -> None:
        await grow(world, 500)
        source = world.follower.source
        assert source is not None
        is_asked = asyncio.Event()

        async def stay_silent(request: LogRequest) -> bytes:
            is_asked.set()
            await asyncio.sleep(2 * request.wait_ms / 1000)
            raise Unavailable("no response")

        world.remote.logs[source] = stay_silent
        await is_asked.wait()
        await world.me.do(c.Noop())

    run_with_follower(test)
