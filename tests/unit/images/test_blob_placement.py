"""Who holds what, what goes, and whom nodes take blobs from."""

from __future__ import annotations

from collections import Counter

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from cube.images.core.blob_placement import (
    CACHED_MS,
    CACHED_SHORT_MS,
    COPIES,
    DOWN_FOR_MS,
    UNNEEDED_MS,
    UNNEEDED_SHORT_MS,
    RoomGauge,
    Spread,
    Upkeep,
    places,
    ranked,
    room_warning,
    share_of,
    upkeep,
)
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.diagnostics.node_gc import DiskRoom
from cube.model.ids import NodeId
from cube.model.images.repository import Blob
from cube.model.lifecycle import NodeStatus
from tests.support.builders import TERM, World, node_facts

NODES = [NodeId(f"node-{number}") for number in range(10)]
DIGESTS = [f"sha256:{number:064x}" for number in range(600)]


def test_holders_share_the_load_and_only_a_gone_nodes_part_moves() -> None:
    before = {digest: ranked(digest, NODES)[:COPIES] for digest in DIGESTS}
    counts = Counter(node for holders in before.values() for node in holders)
    assert min(counts.values()) > 60 < max(counts.values()) < 180  # 120 each
    left = NODES[1:]
    for digest, holders in before.items():
        kept = [node for node in holders if node != NODES[0]]
        assert set(kept) <= set(ranked(digest, left)[:COPIES])
    for node in NODES:
        share = {digest for digest, holders in before.items() if node in holders}
        assert share_of(node, DIGESTS, NODES) == share
    assert share_of(NODES[0], DIGESTS, left) == frozenset()


def test_which_nodes_hold_blobs() -> None:
    world = World(*(node_facts(f"n{i}", i) for i in range(1, 5)))
    n1, n2, n3, n4 = (world.state.node_names[f"n{i}"] for i in range(1, 5))
    world.do(c.RegisterNode(node_facts("n2", 2, images_full="its disk is full")))
    world.do(c.SetNodeStatus(TERM, n3, NodeStatus.DOWN))
    world.do(c.SetNodeStatus(TERM, n4, NodeStatus.LEFT))
    assert places(world.state) == (n1, n3)
    assert places(later(world.state, DOWN_FOR_MS - 2_000)) == (n1, n3)
    assert places(later(world.state, DOWN_FOR_MS)) == (n1,)
    assert n2 not in places(world.state)


def later(state: ClusterState, by_ms: int) -> ClusterState:
    return msgspec.structs.replace(state, now_ms=state.now_ms + by_ms)


A, B, C = DIGESTS[:3]


@pytest.mark.parametrize(
    ("share", "idle_ms", "is_short", "found"),
    [
        ({A}, {}, False, Upkeep(fetch=(Blob(A, 7),))),
        ({A}, {A: CACHED_MS}, True, Upkeep()),
        (set(), {A: CACHED_MS - 1}, False, Upkeep()),
        (set(), {A: CACHED_MS}, False, Upkeep(leave=(A,))),
        (set(), {A: CACHED_SHORT_MS - 1}, True, Upkeep()),
        (set(), {A: CACHED_SHORT_MS}, True, Upkeep(leave=(A,))),
        (set(), {C: UNNEEDED_MS - 1}, False, Upkeep()),  # a push may be under way
        (set(), {C: UNNEEDED_SHORT_MS - 1}, True, Upkeep()),
        (set(), {C: UNNEEDED_SHORT_MS}, True, Upkeep(drop=(C,))),
        (set(), {C: UNNEEDED_MS}, False, Upkeep(drop=(C,))),
    ],
)
def test_what_a_node_does(
    share: set[str], idle_ms: dict[str, int], is_short: bool, found: Upkeep
) -> None:
    assert upkeep({A: 7, B: 8}, share, idle_ms, is_short=is_short) == found


def test_a_full_disk_has_hysteresis() -> None:
    gauge = RoomGauge(80)
    said = [bool(gauge.step(DiskRoom(total_bytes=100, free_bytes=free))) for free in
            (21, 20, 19, 20, 24, 25, 20, 19)]  # fmt: skip
    assert said == [False, False, True, True, True, False, False, True]
    assert not RoomGauge(100).step(DiskRoom(total_bytes=100, free_bytes=0))
    assert not gauge.step(None)


def test_a_disk_that_would_be_full_again_stays_full() -> None:
    """Else a node would give its share away and take it back for ever."""
    gauge, clear = RoomGauge(80), DiskRoom(total_bytes=100, free_bytes=30)
    assert gauge.step(DiskRoom(total_bytes=100, free_bytes=19))
    assert gauge.step(clear, coming_bytes=10)
    assert not gauge.step(clear, coming_bytes=5)
    assert not gauge.step(clear, coming_bytes=10)


@pytest.mark.parametrize("count", [10, 100])
def test_each_node_sends_a_blob_about_once(count: int) -> None:
    spread, nodes = Spread(), [NodeId(f"{number:03d}") for number in range(count)]
    have, clients = nodes[:2], nodes[2:]
    sent = Counter(spread.choose(asker, have, frozenset()) for asker in clients)
    assert max(sent.values()) == 1


class Fetching:
    """Nodes that take a blob from each other, in steps; those that are dead answer nobody."""

    def __init__(self, count: int) -> None:
        self.nodes = [NodeId(f"{number:03d}") for number in range(count)]
        self.have = self.nodes[:2]
        self.spread = Spread()
        self.source: dict[NodeId, NodeId] = {}
        self.avoid: dict[NodeId, set[NodeId]] = {}
        self.dead: set[NodeId] = set()

    def ask(self, node: NodeId) -> None:
        avoid = self.avoid.setdefault(node, set())
        chosen = self.spread.choose(node, self.have, avoid)
        if chosen is None:
            avoid.clear()
            chosen = self.spread.choose(node, self.have, avoid)
        assert chosen is not None
        self.source[node] = chosen

    def settle(self) -> None:
        """Until everybody alive has a living source."""
        for _ in range(20 * len(self.nodes)):
            lost = [one for one, source in self.source.items()
                    if source in self.dead and one not in self.dead]  # fmt: skip
            if not lost:
                return
            for one in lost:
                self.avoid[one].add(self.source[one])
                self.ask(one)
        raise AssertionError("some never find a living source")


@given(st.data(), st.integers(4, 40))
def test_who_loses_its_source_gets_the_rest_elsewhere(data: st.DataObject, count: int) -> None:
    world = Fetching(count)
    for node in world.nodes[2:]:
        world.ask(node)
        if data.draw(st.integers(0, 4)) == 0:
            world.dead.add(data.draw(st.sampled_from(world.nodes[1:])))  # one holder lives
            world.settle()
    world.settle()
    for node in set(world.source) - world.dead:
        seen = []
        while node not in world.have:  # whoever it takes it from has it in the end
            assert node not in seen and node not in world.dead
            seen.append(node)
            node = world.source[node]


def test_full_nodes_are_named() -> None:
    full = "its disk is more than 80% full ([images] disk_percent)"
    assert room_warning(World(node_facts("n1", 1)).state.nodes) == ""
    one = World(node_facts("n1", 1), node_facts("n2", 2, images_full=full))
    assert room_warning(one.state.nodes) == f"no room for more images on 1 node (n2: {full})"
    many = World(*(node_facts(f"n{i}", i, images_full="full") for i in range(1, 6)))
    assert room_warning(many.state.nodes) == (
        "no room for more images on 5 nodes (n1: full; n2: full; n3: full; and 2 more)"
    )
