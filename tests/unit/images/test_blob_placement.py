"""Tests for placing image blobs on nodes, evicting them and choosing download sources."""

from collections import Counter

import immutables
import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from cube.agent.node_gc import image_settings
from cube.config.settings import GcSection, ImagesSection
from cube.images.core.blob_placement import (
    CACHED_DISK_FULL_MS,
    CACHED_MS,
    COPIES,
    DOWN_FOR_MS,
    UNNEEDED_DISK_FULL_MS,
    UNNEEDED_MS,
    DiskSpaceGauge,
    Spread,
    Upkeep,
    disk_full_warning,
    places,
    ranked,
    share_of,
    sole_copies,
    upkeep,
)
from cube.images.core.image_gc import free_space_target_bytes
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.diagnostics.node_gc import DiskSpace
from cube.model.ids import NodeId
from cube.model.images.repository import Blob, PushedImage, Repository
from cube.model.lifecycle import NodeStatus
from tests.support.builders import TERM, World, node_facts

NODES = [NodeId(f"node-{number}") for number in range(10)]
DIGESTS = [f"sha256:{number:064x}" for number in range(600)]


def test_blobs_spread_evenly_over_nodes_and_move_only_when_their_node_is_removed() -> None:
    before = {digest: ranked(digest, NODES)[:COPIES] for digest in DIGESTS}
    counts = Counter(node for holders in before.values() for node in holders)
    # each node gets 120 blobs on average
    assert min(counts.values()) > 60 < max(counts.values()) < 180
    remaining = NODES[1:]
    for digest, holders in before.items():
        surviving = [node for node in holders if node != NODES[0]]
        assert set(surviving) <= set(ranked(digest, remaining)[:COPIES])
    for node in NODES:
        share = {digest for digest, holders in before.items() if node in holders}
        assert share_of(node, DIGESTS, NODES) == share
    assert share_of(NODES[0], DIGESTS, remaining) == frozenset()


def test_blobs_are_not_assigned_to_nodes_that_are_full_or_have_left_or_have_been_down_for_long() -> (
    None
):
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
        (set(), {A: CACHED_DISK_FULL_MS - 1}, True, Upkeep()),
        (set(), {A: CACHED_DISK_FULL_MS}, True, Upkeep(leave=(A,))),
        # the unneeded blob is kept for now, because it may belong to a push that is in progress
        (set(), {C: UNNEEDED_MS - 1}, False, Upkeep()),
        (set(), {C: UNNEEDED_DISK_FULL_MS - 1}, True, Upkeep()),
        (set(), {C: UNNEEDED_DISK_FULL_MS}, True, Upkeep(drop=(C,))),
        (set(), {C: UNNEEDED_MS}, False, Upkeep(drop=(C,))),
    ],
)
def test_node_fetches_the_blobs_assigned_to_it_and_evicts_unused_blobs(
    share: set[str], idle_ms: dict[str, int], is_short: bool, found: Upkeep
) -> None:
    assert upkeep({A: 7, B: 8}, share, idle_ms, {}, is_short=is_short) == found


def test_disk_full_state_has_hysteresis() -> None:
    gauge = DiskSpaceGauge(80)
    is_full = [
        bool(gauge.step(DiskSpace(total_bytes=100, free_bytes=free)))
        for free in (21, 20, 19, 20, 24, 25, 20, 19)
    ]
    assert is_full == [False, False, True, True, True, False, False, True]
    assert not DiskSpaceGauge(100).step(DiskSpace(total_bytes=100, free_bytes=0))
    assert not gauge.step(None)


def test_disk_stays_marked_full_if_refetching_blobs_would_fill_it_again() -> None:
    """Otherwise a node would repeatedly evict its blobs and fetch them again."""
    gauge, clear = DiskSpaceGauge(80), DiskSpace(total_bytes=100, free_bytes=30)
    assert gauge.step(DiskSpace(total_bytes=100, free_bytes=19))
    assert gauge.step(clear, coming_bytes=11)
    assert not gauge.step(clear, coming_bytes=10)
    assert not gauge.step(clear, coming_bytes=11)


@pytest.mark.parametrize("total_gib", [8, 20, 2000])
def test_default_gauge_is_clear_at_the_level_that_the_clean_up_reaches(total_gib: int) -> None:
    gauge = DiskSpaceGauge(ImagesSection().disk_percent)
    full = DiskSpace(total_bytes=total_gib << 30, free_bytes=0)
    target_bytes = free_space_target_bytes(full, image_settings(GcSection()))
    assert not gauge.step(msgspec.structs.replace(full, free_bytes=target_bytes - 1))
    assert gauge.step(full)
    assert not gauge.step(msgspec.structs.replace(full, free_bytes=target_bytes))


@pytest.mark.parametrize("count", [10, 100])
def test_concurrent_downloads_of_an_image_blob_each_use_a_different_source_node(count: int) -> None:
    spread, nodes = Spread(), [NodeId(f"{number:03d}") for number in range(count)]
    have, clients = nodes[:2], nodes[2:]
    sent = Counter(spread.choose(client, have, frozenset()) for client in clients)
    assert max(sent.values()) == 1


class BlobDownloadModel:
    """A step-by-step model of nodes that download a blob from each other and may die."""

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
        """Reassign sources until every live node downloads from a live node."""
        for _ in range(20 * len(self.nodes)):
            lost = [
                node
                for node, source in self.source.items()
                if source in self.dead and node not in self.dead
            ]
            if not lost:
                return
            for node in lost:
                self.avoid[node].add(self.source[node])
                self.ask(node)
        raise AssertionError("some never find a living source")


@given(st.data(), st.integers(4, 40))
def test_node_whose_blob_source_dies_switches_to_a_live_source(
    data: st.DataObject, count: int
) -> None:
    model = BlobDownloadModel(count)
    for node in model.nodes[2:]:
        model.ask(node)
        if data.draw(st.integers(0, 4)) == 0:
            # the first node that has the blob always survives
            model.dead.add(data.draw(st.sampled_from(model.nodes[1:])))
            model.settle()
    model.settle()
    for node in set(model.source) - model.dead:
        visited = []
        while node not in model.have:  # the chain of sources must end at a node that has the blob
            assert node not in visited and node not in model.dead
            visited.append(node)
            node = model.source[node]


def test_capacity_warning_names_the_nodes_with_no_space_for_images() -> None:
    full = "its disk is more than 80% full ([images] disk_percent)"
    assert disk_full_warning(World(node_facts("n1", 1)).state.nodes) == ""
    world = World(node_facts("n1", 1), node_facts("n2", 2, images_full=full))
    assert disk_full_warning(world.state.nodes) == f"no room for more images on 1 node (n2: {full})"
    many = World(*(node_facts(f"n{i}", i, images_full="full") for i in range(1, 6)))
    assert disk_full_warning(many.state.nodes) == (
        "no room for more images on 5 nodes (n1: full; n2: full; n3: full; and 2 more)"
    )


def test_image_has_a_sole_copy_only_if_no_second_node_can_hold_its_blobs() -> None:
    world = World()
    image = PushedImage(digest=DIGESTS[0], media_type="", blobs=(Blob(DIGESTS[0], 1),))
    repositories = immutables.Map(shop=Repository(name="shop", images=(image,)))

    def found() -> frozenset[tuple[str, NodeId]]:
        return sole_copies(msgspec.structs.replace(world.state, repositories=repositories))

    assert found() == frozenset()
    world.do(c.RegisterNode(node_facts("n2", 2, images_full="its disk is full")))
    assert found() == {(DIGESTS[0], world.state.node_names["n1"])}
