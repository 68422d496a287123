"""Tests that a node loads the leader's state if its digest differs from that of most nodes.

The tests deliver heartbeats manually.
"""

from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest

from cube.api.handlers.cluster.raft_snapshot import encoded
from cube.cluster import state_feed
from cube.cluster.state_digests import StateDigests
from cube.cluster.state_feed import StateFeed
from cube.cluster.state_repair import REPLACE_INTERVAL_MS, RETRY_MS, RepairDependencies, StateRepair
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.encoding.saved_state import encode_head
from cube.model.errors import Unavailable
from cube.model.ids import ClusterId, NodeId
from cube.model.launch import STATE_FACT
from cube.model.levels import LEVEL
from cube.ports.log import Log, Voter
from cube.statemachine import snapshot
from cube.statemachine.divergence import SPLIT_AFTER_MS, Judged
from cube.statemachine.snapshot import digest
from tests.fakes.clock import FakeClock
from tests.fakes.disk import FakeDisk
from tests.fakes.remote import FakeRemote
from tests.support.builders import commit, facts

MILESTONE_INTERVAL = 10


def saved(state: ClusterState) -> bytes:
    header, pieces = encoded(state, 0, "0", pause=lambda _: None)
    return encode_head(header) + b"".join(pieces)


class Node:
    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.id, self.address = NodeId(f"id-{name}"), f"{name}:7700"
        self.feed = StateFeed(MILESTONE_INTERVAL)
        self.disk = FakeDisk()
        self.kept: list[ClusterState] = []
        self.compacted = 0
        # the repair status that the node reported each time it registered
        self.registered: list[str] = []
        self.begin()

    def begin(self) -> None:
        """Simulate starting the agent process."""
        digests = StateDigests(self.id, self.feed, self.world.clock)
        self.keeper = StateRepair(
            digests=digests, feed=self.feed, clock=self.world.clock, disk=self.disk, keep=self.keep
        )

    def keep(self, state: ClusterState) -> str:
        self.kept.append(state)
        return "there"

    def plant(self, name: str = "planted") -> None:
        self.feed.state = msgspec.structs.replace(self.feed.state, cluster_name=name)

    @property
    def reported_state(self) -> str:
        return self.keeper.attributes().get(STATE_FACT, "")

    async def tick(self) -> None:
        """Simulate one second by sending a heartbeat to the leader and running one repair check."""
        world, digests = self.world, self.keeper.digests
        if world.leader is not self:
            finding = world.leader.keeper.digests.record_digest(self.id, digests.own_digest())
            if finding is not None:
                digests.record_verdict(world.leader.address, finding)
        await self.keeper.check(
            RepairDependencies(
                cast("Log", self),
                world.remote,
                world.hand_over,
                self.compact,
                lambda: self.registered.append(self.reported_state),
            )
        )

    def status(self) -> Any:
        """Return the status of this node's Raft log."""
        voters = [Voter(facts(name).member) for name in self.world.voters]
        return SimpleNamespace(leads=self.world.leader is self, voters=voters)

    async def compact(self) -> None:
        self.compacted += 1


class World:
    """A cluster of nodes named n1, n2 and so on, with n1 as the leader.

    The `voters` argument says how many of the nodes, starting from n1, are voters.
    """

    def __init__(self, nodes: int, voters: int) -> None:
        names = [f"n{number}" for number in range(1, nodes + 1)]
        self.voters = names[:voters]
        self.clock = FakeClock()
        self.remote = FakeRemote()
        self.nodes = [Node(self, name) for name in names]
        self.leader = self.nodes[0]
        for node in self.nodes:
            self.remote.states[node.address] = lambda node=node: saved(node.feed.state)  # type: ignore[misc]
        self.write(c.InitCluster(ClusterId("cluster"), "test", level=LEVEL))
        for name in names:
            self.write(c.RegisterNode(facts(name)))

    def write(self, body: c.Body) -> None:
        for node in self.nodes:
            commit(node.feed, body)

    def work(self) -> None:
        """Commit enough log entries to trigger the next state digest."""
        for number in range(MILESTONE_INTERVAL):
            index = self.leader.feed.state.index
            self.write(c.SetLabels(NodeId("id-n1"), {"at": f"{index} {number}"}))

    async def hand_over(self) -> None:
        self.leader = self.nodes[1]

    async def tick(self, times: int = 4) -> None:
        for _ in range(times):
            for node in self.nodes:
                await node.tick()

    @property
    def reported_state(self) -> list[str]:
        return [node.reported_state for node in self.nodes]

    @property
    def digests(self) -> set[str]:
        return {digest(node.feed.state) for node in self.nodes}


async def test_node_whose_state_diverged_replaces_it_with_the_state_of_the_leader() -> None:
    world = World(3, 3)
    diverged = world.nodes[2]
    world.work()
    await world.tick()
    assert world.reported_state == ["", "", ""]
    diverged.plant()
    world.work()
    await world.tick()
    assert world.digests == {digest(world.leader.feed.state)}
    assert [state.cluster_name for state in diverged.kept] == ["planted"]
    assert diverged.compacted == 1  # otherwise a restart would reload the diverged state
    assert world.reported_state == ["", "", "replaced 20"]
    diverged.begin()
    assert diverged.reported_state == "replaced 20"
    world.clock.advance(REPLACE_INTERVAL_MS)
    await world.tick()
    assert diverged.registered == ["replaced 20", ""]


async def test_diverged_state_is_replaced_at_most_once_a_day() -> None:
    world = World(3, 3)
    diverged = world.nodes[2]
    for _ in range(3):
        diverged.plant()
        world.work()
        await world.tick()
    assert (len(diverged.kept), diverged.reported_state) == (1, "differs 30")
    world.clock.advance(REPLACE_INTERVAL_MS)
    await world.tick()
    assert (len(diverged.kept), diverged.reported_state) == (2, "replaced 30")
    assert len(world.digests) == 1


async def test_leader_with_diverged_state_transfers_leadership_before_repair() -> None:
    world = World(3, 3)
    first = world.leader
    first.plant()
    world.work()
    await world.tick(1)
    assert first.kept == []
    await world.tick()
    assert world.leader is world.nodes[1]
    assert [state.cluster_name for state in first.kept] == ["planted"]
    assert world.reported_state == ["replaced 10", "", ""]
    assert len(world.digests) == 1


async def test_diverged_state_is_not_repaired_unless_a_majority_agrees_on_a_state_digest() -> None:
    world = World(2, 1)
    world.nodes[1].plant()
    world.work()
    await world.tick()
    assert world.reported_state == ["", ""]
    world.clock.advance(SPLIT_AFTER_MS)
    await world.tick()
    assert world.reported_state == ["disputed 10", "disputed 10"]
    assert len(world.digests) == 2
    # simulate a manual repair
    world.nodes[1].feed.load(snapshot.dump(world.leader.feed.state), 1 << 40)
    world.work()
    await world.tick()
    assert world.reported_state == ["", ""]


async def test_new_leader_waits_for_the_state_digests_of_all_nodes_before_reporting_a_mismatch() -> (
    None
):
    world = World(3, 3)
    world.nodes[1].plant()
    world.work()
    for node in world.nodes:
        await node.keeper.digests.hash_if_due()
    world.clock.advance(SPLIT_AFTER_MS)
    first, second, third = (node.keeper.digests for node in world.nodes)
    voters = {facts(name).member for name in world.voters}
    first.compare(voters)
    first.record_digest(world.nodes[1].id, second.own_digest())
    first.compare(voters)
    assert first.finding == Judged()
    first.record_digest(world.nodes[2].id, third.own_digest())
    first.compare(voters)
    assert first.finding == Judged(10, "same")
    assert first.record_digest(world.nodes[1].id, None) == Judged(10, "differs")


async def test_state_repair_is_retried_when_the_leader_is_unreachable() -> None:
    world = World(3, 3)
    diverged = world.nodes[2]
    diverged.plant()
    state_source = world.remote.states.pop(world.leader.address)
    world.work()
    await world.tick()
    world.remote.states[world.leader.address] = state_source
    await world.tick()
    assert (diverged.kept, diverged.reported_state) == ([], "")
    assert world.remote.asked == [("state", world.leader.address)]
    world.clock.advance(RETRY_MS)
    await world.tick()
    assert diverged.reported_state == "replaced 10"


async def test_entries_applied_during_state_repair_are_not_lost() -> None:
    world = World(3, 3)
    diverged = world.nodes[2]
    diverged.plant()
    world.work()
    data = saved(world.leader.feed.state)

    def late() -> bytes:
        world.work()
        return data

    world.remote.states[world.leader.address] = late
    await world.tick()
    assert diverged.reported_state == "replaced 10"
    assert len(world.digests) == 1
    assert diverged.feed.state.index == world.leader.feed.state.index


@pytest.mark.parametrize("is_old", [True, False])
async def test_replacement_state_is_rejected_if_later_entries_cannot_be_replayed(
    monkeypatch: pytest.MonkeyPatch, *, is_old: bool
) -> None:
    """Replay is impossible if the replacement state predates the first buffered entry, or if the
    buffer has overflowed.
    """
    world = World(3, 3)
    diverged = world.nodes[2]
    diverged.plant()
    early = saved(world.leader.feed.state)
    world.work()
    data = saved(world.leader.feed.state)

    def late() -> bytes:
        world.work()
        return early if is_old else data

    world.remote.states[world.leader.address] = late
    if not is_old:
        monkeypatch.setattr(state_feed, "REPLACEMENT_BYTES_MAX", 500)
    await world.tick()
    assert (diverged.kept, diverged.reported_state) == ([], "")
    assert diverged.feed.state.cluster_name == "planted"
    diverged.begin()
    assert diverged.reported_state == ""  # the repair may be retried


async def test_digest_mismatch_is_not_reported_when_the_node_states_are_actually_equal(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = World(3, 3)
    diverged = world.nodes[2]
    real = StateDigests.own_digest
    monkeypatch.setattr(
        diverged.keeper.digests,
        "own_digest",
        lambda: (
            (own := real(diverged.keeper.digests)) and msgspec.structs.replace(own, digest="other")
        ),
    )
    for _ in range(2):
        world.work()
        await world.tick()
    assert (diverged.kept, diverged.reported_state, diverged.compacted) == ([], "", 1)


async def test_state_repair_succeeds_when_old_state_cannot_be_saved() -> None:
    world = World(3, 3)
    diverged = world.nodes[2]

    def keep(state: ClusterState) -> str:
        raise Unavailable("no space left on device")

    diverged.keep = keep  # type: ignore[method-assign]
    diverged.begin()
    diverged.plant()
    world.work()
    await world.tick()
    assert diverged.reported_state == "replaced 10"
