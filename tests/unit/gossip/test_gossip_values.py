"""Tests for gossip's merge rules, rumour queue, suspicion timers, settings and encoding."""

import random

import msgspec
import pytest

from cube.gossip.member import (
    ADDRESS_CHARS_MAX,
    META_BYTES_MAX,
    NODE_ID_CHARS_MAX,
    VERSION_MAX,
    Member,
    MemberState,
    merge,
)
from cube.gossip.packets import (
    NO_NODE,
    PACKET_BYTES_MAX,
    RUMOURS_MAX,
    Gossip,
    Ping,
    PingRequest,
    Rumour,
    decode,
    encode,
)
from cube.gossip.randomness import RandomSource
from cube.gossip.rumours import RumourQueue
from cube.gossip.settings import GossipSettings
from cube.gossip.suspicion import Suspicion
from cube.model.errors import BadConfig, BadPacket
from cube.model.ids import NodeId

A = NodeId("a")
ALIVE, SUSPECT, DEAD, LEFT = MemberState
S = GossipSettings()


@pytest.mark.parametrize(
    ("low", "high"),
    [
        ((1, ALIVE), (1, SUSPECT)),
        ((1, SUSPECT), (1, DEAD)),
        ((1, DEAD), (1, LEFT)),
        ((1, SUSPECT), (2, ALIVE)),
        ((1, DEAD), (2, ALIVE)),
        ((1, LEFT), (2, ALIVE)),
        ((1, DEAD), (2, SUSPECT)),
    ],
)
def test_merging_member_records_prefers_the_higher_incarnation_and_then_the_more_severe_state(
    low: tuple[int, MemberState], high: tuple[int, MemberState]
) -> None:
    a = Member(A, "old:1", *low)
    b = Member(A, "new:1", *high)
    assert merge(a, b) == merge(b, a) == b


def test_state_metadata_and_stats_of_a_member_are_each_merged_by_their_own_version_number() -> None:
    a = Member(A, "a:1", 5, SUSPECT, 1, b"old", 9, b"new")
    b = Member(A, "a:2", 4, DEAD, 2, b"new", 8, b"old")
    assert merge(a, b) == Member(A, "a:1", 5, SUSPECT, 2, b"new", 9, b"new")


def test_largest_possible_member_record_fits_in_one_datagram() -> None:
    node_id = NodeId("n" * NODE_ID_CHARS_MAX)
    largest = Member(
        node_id,
        "h" * ADDRESS_CHARS_MAX,
        VERSION_MAX,
        ALIVE,
        VERSION_MAX,
        b"m" * META_BYTES_MAX,
    )
    queue = RumourQueue(S)
    queue.add_life(largest, with_meta=True)
    available_bytes = PACKET_BYTES_MAX - len(encode(Gossip(node_id))) - 2
    assert len(queue.take(available_bytes, 3, NO_NODE)) == 1


def test_gossip_queue_sends_membership_changes_first_and_then_the_stats_sent_least_often() -> None:
    queue = RumourQueue(S)
    for name in "abc":
        queue.add_stats(Member(NodeId(name), stats_version=1, stats=b"s" * 100))
    queue.add_life(Member(NodeId("d"), "d:1", 1, meta=b"m" * 100), with_meta=True)
    first = [r.member.node_id for r in queue.take(300, 3, NO_NODE)]
    second = [r.member.node_id for r in queue.take(300, 3, NO_NODE)]
    assert first == ["d", "c"]
    assert second == ["d", "b"]


def test_gossip_queue_sends_every_rumour_of_a_long_queue_before_it_repeats_one() -> None:
    queue = RumourQueue(S)
    names = [NodeId(f"n{number}") for number in range(10 * RUMOURS_MAX)]
    for name in names:
        queue.add_life(Member(name, "a:1", 1), with_meta=False)
    sent: list[NodeId] = []
    while len(sent) < len(names):
        sent += [rumour.member.node_id for rumour in queue.take(300, len(names), NO_NODE)]
    assert sent[: len(names)] == names[::-1]


def test_gossip_queue_drops_a_rumour_instead_of_sending_it_to_the_node_it_is_about() -> None:
    queue = RumourQueue(S)
    queue.add_stats(Member(A, stats_version=1))
    for _ in range(10):
        assert queue.take(1_000, 2, A) == ()
    assert len(queue) == 0


def test_rumour_that_a_member_is_alive_replaces_queued_rumours_that_it_is_suspected() -> None:
    queue = RumourQueue(S)
    suspect = Member(A, "a:1", 1, SUSPECT)
    queue.add_life(suspect, NodeId("x"), with_meta=False)
    queue.add_accuser(suspect, NodeId("y"))
    assert {r.accuser for r in queue.take(1_000, 5, NO_NODE)} == {"x", "y"}
    alive = Member(A, "a:1", 2, ALIVE)
    queue.add_life(alive, with_meta=True)
    assert queue.take(1_000, 5, NO_NODE) == (Rumour(alive),)


@pytest.mark.parametrize(
    ("live_count", "accusers", "timeout_ms"),
    [
        (2, 1, 1_500),
        (3, 1, 1_500),  # too few members to confirm the suspicion, so the minimum timeout applies
        (10, 1, 9_000),
        (10, 2, 4_268),
        (10, 3, 1_500),
        (10, 4, 1_500),
        (100, 1, 18_000),
        (100, 3, 3_000),
    ],
)
def test_suspicion_timeout_grows_with_cluster_size_and_shrinks_as_more_nodes_confirm_the_suspicion(
    live_count: int, accusers: int, timeout_ms: int
) -> None:
    suspicion = Suspicion(S, 0, live_count, NodeId("x0"))
    for i in range(1, accusers):
        suspicion.confirm(NodeId(f"x{i}"))
    assert suspicion.deadline_ms == pytest.approx(timeout_ms, abs=1)


def test_duplicate_or_excess_confirmations_of_a_suspicion_are_not_counted() -> None:
    suspicion = Suspicion(S, 0, 10, NodeId("a"))
    counted = [suspicion.confirm(NodeId(name)) for name in ("a", "b", "b", "c", "d")]
    assert counted == [False, True, False, True, False]


def test_default_gossip_settings_are_valid() -> None:
    assert S.check() is S


@pytest.mark.parametrize(
    ("change", "path"),
    [
        ({"probe_timeout_ms": 900}, "gossip.probe_timeout_ms"),
        ({"probe_timeout_ms": 10}, "gossip.probe_timeout_ms"),
        ({"suspicion_mult": 0.5}, "gossip.suspicion_mult"),
        ({"tick_ms": 0}, "gossip.tick_ms"),
        ({"gossip_fanout": 0}, "gossip.gossip_fanout"),
        ({"reap_ms": 60_000}, "gossip.reap_ms"),
        ({"sync_ms": 10}, "gossip.sync_ms"),
    ],
)
def test_inconsistent_gossip_settings_are_rejected_with_the_setting_name(
    change: dict[str, float], path: str
) -> None:
    with pytest.raises(BadConfig) as caught:
        msgspec.convert(change, GossipSettings).check()
    assert path in [error.path for error in caught.value.errors]


def test_all_gossip_settings_errors_are_reported_together() -> None:
    with pytest.raises(BadConfig) as caught:
        GossipSettings(gossip_fanout=0, health_max=99).check()
    assert len(caught.value.errors) == 2


def test_stdlib_random_can_serve_as_gossip_randomness_source() -> None:
    rng: RandomSource = random.Random(1)
    assert 0 <= rng.random() < 1


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\x01",
        b"\x02" + encode(Gossip(A))[1:],
        encode(Gossip(A)) + b"x",
        encode(Gossip(A))[:-1],
        b"\x01" + b"\x91" * 1_300,  # the data is nested too deeply
        b"\x01" + b"\xdd\xff\xff\xff\xff",  # an array that claims 4 billion elements
        b"\x01" + msgspec.msgpack.encode([5, "a" * 65, []]),
        b"\x01" + msgspec.msgpack.encode([5, "", []]),
        b"\x01" + msgspec.msgpack.encode([1, "a", "b", -1, []]),
        b"\x01" + msgspec.msgpack.encode([1, "a", "b", 2**64 - 1, []]),
        b"\x01" + msgspec.msgpack.encode([5, "a", [[["x", "", 1, 4, 0, b"", 0, b""], ""]]]),
        b"\x01" + msgspec.msgpack.encode([5, "a", [[["x", "", 1, 0, 0, b"m" * 513, 0, b""], ""]]]),
        b"\x01" + b"\x93\x05\xa1\xff\x90",  # a string that is not valid UTF-8
        b"\x01" + msgspec.msgpack.encode([5, "é", []]),
        b"\x01" + msgspec.msgpack.encode([5, "a\n", []]),
    ],
)
def test_decoding_a_malformed_gossip_packet_raises_a_bad_packet_error(data: bytes) -> None:
    with pytest.raises(BadPacket):
        decode(data)


def test_gossip_wire_format_is_stable() -> None:
    """Changing these bytes requires a new WIRE_VERSION, because clusters can mix releases."""
    rumour = Rumour(Member(A, "h:1", 7, SUSPECT, 8, b"m", 9, b"s"), NodeId("b"))
    assert encode(Ping(A, NodeId("b"), 3, (rumour,))).hex() == (
        "019501a161a16203919298a161a3683a31070108c4016d09c40173a162"
    )
    assert encode(PingRequest(A, NodeId("b"), "h:1", 3)).hex() == "019603a161a162a3683a310390"


def test_extra_packet_fields_from_newer_versions_are_ignored() -> None:
    packet = decode(b"\x01" + msgspec.msgpack.encode([5, "a", [], "more"]))
    assert packet == decode(b"\x01" + msgspec.msgpack.encode([5, "a", []]))
