"""Nodes tell the digests of their states, and one that differs loads the leader's. Heartbeats by hand."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest

from cube.api.handlers.cluster.raft_snapshot import encoded
from cube.cluster import state_feed
from cube.cluster.state_digests import StateDigests
from cube.cluster.state_feed import StateFeed
from cube.cluster.state_repair import REPLACE_EVERY_MS, RETRY_MS, StateRepair, Surroundings
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.encoding.saved_state import encode_head
from cube.model.errors import Unavailable
from cube.model.ids import ClusterId, NodeId
from cube.model.launch import STATE_FACT
from cube.ports.log import Log, Voter
from cube.statemachine import snapshot
from cube.statemachine.divergence import SPLIT_AFTER_MS, Judged
from cube.statemachine.snapshot import digest
from tests.fakes.clock import FakeClock
from tests.fakes.disk import FakeDisk
from tests.fakes.remote import FakeRemote
from tests.support.builders import commit, facts

EVERY = 10


def saved(state: ClusterState) -> bytes:
    header, pieces = encoded(state, 0, "0", pause=lambda _: None)
    return encode_head(header) + b"".join(pieces)


class Node:
    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.id, self.address = NodeId(f"id-{name}"), f"{name}:7700"
        self.feed = StateFeed(EVERY)
        self.disk = FakeDisk()
        self.kept: list[ClusterState] = []
        self.compacted = 0
        self.registered: list[str] = []  # what the cluster was told
        self.begin()

    def begin(self) -> None:
        """The process does."""
        digests = StateDigests(self.id, self.feed, self.world.clock)
        self.keeper = StateRepair(digests, self.feed, self.world.clock, self.disk, self.keep)

    def keep(self, state: ClusterState) -> str:
        self.kept.append(state)
        return "there"

    def plant(self, name: str = "planted") -> None:
        self.feed.state = msgspec.structs.replace(self.feed.state, cluster_name=name)

    @property
    def told(self) -> str:
        return self.keeper.attributes().get(STATE_FACT, "")

    async def look(self) -> None:
        """A second passes: a heartbeat, if another node leads, and a look."""
        world, digests = self.world, self.keeper.digests
        if world.leader is not self:
            judged = world.leader.keeper.digests.hear(self.id, digests.own_digest())
            if judged is not None:
                digests.tell(world.leader.address, judged)
        await self.keeper.look(Surroundings(
            cast("Log", self), world.remote, world.hand_over, self.compact,
            lambda: self.registered.append(self.told),
        ))  # fmt: skip

    def status(self) -> Any:
        """Of its log."""
        voters = [Voter(facts(name).member) for name in self.world.voters]
        return SimpleNamespace(leads=self.world.leader is self, voters=voters)

    async def compact(self) -> None:
        self.compacted += 1


class World:
    """`voters` of n1, n2, …; n1 leads."""

    def __init__(self, nodes: int, voters: int) -> None:
        names = [f"n{number}" for number in range(1, nodes + 1)]
        self.voters = names[:voters]
        self.clock = FakeClock()
        self.remote = FakeRemote()
        self.nodes = [Node(self, name) for name in names]
        self.leader = self.nodes[0]
        for node in self.nodes:
            self.remote.states[node.address] = lambda node=node: saved(node.feed.state)  # type: ignore[misc]
        self.write(c.InitCluster(ClusterId("cluster"), "test"))
        for name in names:
            self.write(c.RegisterNode(facts(name)))

    def write(self, body: c.Body) -> None:
        for node in self.nodes:
            commit(node.feed, body)

    def work(self) -> None:
        """The next milestone is passed."""
        for number in range(EVERY):
            index = self.leader.feed.state.index
            self.write(c.SetLabels(NodeId("id-n1"), {"at": f"{index} {number}"}))

    async def hand_over(self) -> None:
        self.leader = self.nodes[1]

    async def look(self, times: int = 4) -> None:
        for _ in range(times):
            for node in self.nodes:
                await node.look()

    @property
    def told(self) -> list[str]:
        return [node.told for node in self.nodes]

    @property
    def digests(self) -> set[str]:
        return {digest(node.feed.state) for node in self.nodes}


async def test_a_state_that_differs_is_replaced_and_told_of_for_a_day() -> None:
    world = World(3, 3)
    odd = world.nodes[2]
    world.work()
    await world.look()
    assert world.told == ["", "", ""]
    odd.plant()
    world.work()
    await world.look()
    assert world.digests == {digest(world.leader.feed.state)}
    assert [state.cluster_name for state in odd.kept] == ["planted"]
    assert odd.compacted == 1  # or a restart would bring it back
    assert world.told == ["", "", "replaced 20"]
    odd.begin()
    assert odd.told == "replaced 20"
    world.clock.advance(REPLACE_EVERY_MS)
    await world.look()
    assert odd.registered == ["replaced 20", ""]


async def test_it_is_not_replaced_again_within_a_day() -> None:
    world = World(3, 3)
    odd = world.nodes[2]
    for _ in range(3):
        odd.plant()
        world.work()
        await world.look()
    assert (len(odd.kept), odd.told) == (1, "differs 30")
    world.clock.advance(REPLACE_EVERY_MS)
    await world.look()
    assert (len(odd.kept), odd.told) == (2, "replaced 30")
    assert len(world.digests) == 1


async def test_a_leader_that_differs_hands_over_first() -> None:
    world = World(3, 3)
    first = world.leader
    first.plant()
    world.work()
    await world.look(1)
    assert first.kept == []
    await world.look()
    assert world.leader is world.nodes[1]
    assert [state.cluster_name for state in first.kept] == ["planted"]
    assert world.told == ["replaced 10", "", ""]
    assert len(world.digests) == 1


async def test_without_a_majority_nothing_is_replaced() -> None:
    world = World(2, 1)
    world.nodes[1].plant()
    world.work()
    await world.look()
    assert world.told == ["", ""]
    world.clock.advance(SPLIT_AFTER_MS)
    await world.look()
    assert world.told == ["disputed 10", "disputed 10"]
    assert len(world.digests) == 2
    world.nodes[1].feed.load(snapshot.dump(world.leader.feed.state), 1 << 40)  # a person did it
    world.work()
    await world.look()
    assert world.told == ["", ""]


async def test_a_new_leader_hears_all_before_it_says_that_nobody_is_right() -> None:
    world = World(3, 3)
    world.nodes[1].plant()
    world.work()
    for node in world.nodes:
        await node.keeper.digests.look()
    world.clock.advance(SPLIT_AFTER_MS)
    first, second, third = (node.keeper.digests for node in world.nodes)
    voters = {facts(name).member for name in world.voters}
    first.compare(voters)
    first.hear(world.nodes[1].id, second.own_digest())
    first.compare(voters)
    assert first.judged == Judged()
    first.hear(world.nodes[2].id, third.own_digest())
    first.compare(voters)
    assert first.judged == Judged(10, "same")
    assert first.hear(world.nodes[1].id, None) == Judged(10, "differs")


async def test_a_leader_that_cannot_be_reached_is_asked_again() -> None:
    world = World(3, 3)
    odd = world.nodes[2]
    odd.plant()
    there = world.remote.states.pop(world.leader.address)
    world.work()
    await world.look()
    world.remote.states[world.leader.address] = there
    await world.look()
    assert (odd.kept, odd.told) == ([], "")
    assert world.remote.asked == [("state", world.leader.address)]
    world.clock.advance(RETRY_MS)
    await world.look()
    assert odd.told == "replaced 10"


async def test_entries_applied_meanwhile_are_not_lost() -> None:
    world = World(3, 3)
    odd = world.nodes[2]
    odd.plant()
    world.work()
    data = saved(world.leader.feed.state)

    def late() -> bytes:
        world.work()
        return data

    world.remote.states[world.leader.address] = late
    await world.look()
    assert odd.told == "replaced 10"
    assert len(world.digests) == 1
    assert odd.feed.state.index == world.leader.feed.state.index


@pytest.mark.parametrize("is_old", [True, False])
async def test_a_state_with_a_gap_behind_it_is_refused(
    monkeypatch: pytest.MonkeyPatch, *, is_old: bool
) -> None:
    """It is older than the first entry that was remembered, or there were too many of them."""
    world = World(3, 3)
    odd = world.nodes[2]
    odd.plant()
    early = saved(world.leader.feed.state)
    world.work()
    data = saved(world.leader.feed.state)

    def late() -> bytes:
        world.work()
        return early if is_old else data

    world.remote.states[world.leader.address] = late
    if not is_old:
        monkeypatch.setattr(state_feed, "REPLACEMENT_BYTES_MAX", 500)
    await world.look()
    assert (odd.kept, odd.told) == ([], "")
    assert odd.feed.state.cluster_name == "planted"
    odd.begin()
    assert odd.told == ""  # it may be tried again


async def test_states_that_differ_in_their_bytes_only_alarm_nobody(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = World(3, 3)
    odd = world.nodes[2]
    real = StateDigests.own_digest
    monkeypatch.setattr(
        odd.keeper.digests, "own_digest",
        lambda: (own := real(odd.keeper.digests)) and msgspec.structs.replace(own, digest="other"),
    )  # fmt: skip
    for _ in range(2):
        world.work()
        await world.look()
    assert (odd.kept, odd.told, odd.compacted) == ([], "", 1)


async def test_a_full_disk_keeps_no_state() -> None:
    world = World(3, 3)
    odd = world.nodes[2]

    def keep(state: ClusterState) -> str:
        raise Unavailable("no space left on device")

    odd.keep = keep  # type: ignore[method-assign]
    odd.begin()
    odd.plant()
    world.work()
    await world.look()
    assert odd.told == "replaced 10"
