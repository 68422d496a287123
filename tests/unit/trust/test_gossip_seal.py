"""Tests for gossip encryption, which rejects forged and replayed packets."""

import random
import tracemalloc

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cube.gossip.replay_filter import (
    RESERVE,
    SENDERS_MAX,
    WINDOW,
    PacketCounter,
    ReplayFilter,
    StalePacket,
)
from cube.gossip.seal import SEAL_BYTES_MAX, Seal
from cube.model.errors import BadPacket, Unavailable
from cube.model.ids import ClusterId, NodeId
from cube.trust.adapters.gossip_seal import REPLAY_STATE_FILE, SENDER_BYTES_MAX, AesSeal
from tests.fakes.disk import FakeDisk
from tests.fakes.plain_seal import PlainSeal
from tests.support.examples import examples

CLUSTER = ClusterId("cluster-1")
KEY, OTHER_KEY = b"k" * 32, b"o" * 32
NOW_MS = 1_700_000_000_000


def make_seal(
    name: str,
    disk: FakeDisk | None = None,
    *keys: bytes,
    cluster: str = CLUSTER,
    now_ms: int = NOW_MS,
) -> AesSeal:
    return AesSeal(
        cluster_id=ClusterId(cluster),
        node_id=NodeId(name),
        keys=keys or (KEY,),
        disk=disk or FakeDisk(),
        now_ms=now_ms,
    )


def assert_rejects(seal: Seal, *packets: bytes) -> None:
    for packet in packets:
        with pytest.raises(BadPacket):
            seal.open(packet)


@given(st.binary(max_size=2000))
@settings(max_examples=examples(50))
def test_encrypted_gossip_packet_is_accepted_once_and_rejected_when_replayed(data: bytes) -> None:
    a, b = make_seal("a"), make_seal("b")
    packet = a.seal(data)
    assert data == b"" or len(data) < 4 or data not in packet
    assert b.open(packet) == data
    assert_rejects(b, packet)
    assert a.open(b.seal(data)) == data


def test_gossip_encryption_overhead_is_within_the_declared_maximum() -> None:
    longest = make_seal("x" * SENDER_BYTES_MAX)
    assert len(longest.seal(b"data")) == len(b"data") + SEAL_BYTES_MAX
    assert SENDER_BYTES_MAX >= 36


def test_gossip_packet_with_a_flipped_bit_or_changed_length_is_rejected() -> None:
    a, b = make_seal("a"), make_seal("b")
    packet = a.seal(b"data")
    for at in range(len(packet)):
        for bit in range(8):
            changed = bytearray(packet)
            changed[at] ^= 1 << bit
            assert_rejects(b, bytes(changed))
    for length in range(len(packet)):
        assert_rejects(b, packet[:length])
    assert_rejects(b, packet + b"\0")
    assert b.open(packet) == b"data"


@given(st.binary(max_size=200))
def test_gossip_decryption_rejects_arbitrary_bytes(data: bytes) -> None:
    assert_rejects(make_seal("b"), data, b"\x02" + data)


def test_gossip_packet_is_rejected_if_it_is_unencrypted_or_from_another_cluster_or_from_the_receiver() -> (
    None
):
    b = make_seal("b")
    assert_rejects(
        b,
        make_seal("a", None, OTHER_KEY).seal(b"data"),
        make_seal("a", cluster="cluster-2").seal(b"data"),
        PlainSeal(CLUSTER).seal(b"data"),
        b.seal(b"its own, sent back"),
    )


def test_packet_with_a_forged_sender_is_rejected() -> None:
    packet = make_seal("a").seal(b"data")
    assert packet[5:7] == b"\x01a"
    assert_rejects(make_seal("b"), packet[:6] + b"c" + packet[7:])


def test_reordered_packets_within_the_replay_window_are_accepted() -> None:
    a, b = make_seal("a"), make_seal("b")
    packets = [a.seal(str(n).encode()) for n in range(WINDOW)]
    order = list(range(WINDOW))
    random.Random(7).shuffle(order)
    for n in order:
        assert b.open(packets[n]) == str(n).encode()
    assert_rejects(b, *packets)


def test_packet_older_than_the_replay_window_is_rejected() -> None:
    a, b = make_seal("a"), make_seal("b")
    packets = [a.seal(b"") for _ in range(WINDOW + 1)]
    b.open(packets[-1])
    assert_rejects(b, packets[0])
    b.open(packets[1])


def test_replays_are_rejected_after_the_sender_restarts() -> None:
    disk = FakeDisk()
    a, b = make_seal("a", disk), make_seal("b")
    old = [a.seal(b"old") for _ in range(10)]
    for packet in old[:5]:
        b.open(packet)
    # The sender restarts, and its clock is set back by an hour.
    restarted = make_seal("a", disk, now_ms=NOW_MS - 3_600_000)
    assert b.open(restarted.seal(b"new")) == b"new"
    assert_rejects(b, *old)


@pytest.mark.parametrize("received_count", [1, 3, RESERVE + 10])
def test_replays_are_rejected_after_the_receiver_restarts(received_count: int) -> None:
    disk = FakeDisk()
    a, b = make_seal("a"), make_seal("b", disk)
    packets = [a.seal(b"old") for _ in range(received_count)]
    for packet in packets:
        b.open(packet)
    killed = FakeDisk()
    killed.files = dict(disk.files)
    restarted = make_seal("b", killed)
    assert_rejects(restarted, *packets)
    # The packet is new, but the receiver cannot distinguish it from a replay.
    with pytest.raises(StalePacket):
        restarted.open(a.seal(b"fresh"))
    a.open(restarted.seal(b"hello"))
    a.on_greeting("b")  # the sender has never heard from the receiver before
    assert restarted.open(a.seal(b"fresh")) == b"fresh"
    assert_rejects(restarted, *packets)


def test_sender_adapts_to_the_restart_of_a_known_receiver_without_a_greeting() -> None:
    disk = FakeDisk()
    a, b = make_seal("a"), make_seal("b", disk)
    b.open(a.seal(b"ping"))
    a.open(b.seal(b"ack"))
    restarted = make_seal("b", disk)
    a.open(restarted.seal(b"ping"))
    assert restarted.open(a.seal(b"ack")) == b"ack"


def test_sender_is_heard_after_restarts_of_the_receiver_that_it_has_missed() -> None:
    disk = FakeDisk()
    a, b = make_seal("a"), make_seal("b", disk)
    b.open(a.seal(b"ping"))
    a.open(b.seal(b"ack"))
    for number in range(3):
        b = make_seal("b", disk)
        b.open(make_seal(f"other{number}").seal(b"makes b save its bounds"))
    a.open(b.seal(b"ping"))
    assert b.open(a.seal(b"ack")) == b"ack"


def test_members_that_join_cause_no_disk_writes_on_members_that_they_do_not_contact() -> None:
    disk = FakeDisk()
    a, b = make_seal("a"), make_seal("b", disk)
    b.open(a.seal(b"ping"))
    saved = dict(disk.files)
    for number in range(10):
        a.open(make_seal(f"new{number}").seal(b"ping"))
        b.open(a.seal(b"ping"))
    assert disk.files == saved


def test_repeated_greetings_cause_no_disk_writes_on_other_members() -> None:
    disk = FakeDisk()
    a, b = make_seal("a"), make_seal("b", disk)
    a.open(make_seal("c").seal(b"hello"))
    a.on_greeting("c")
    b.open(a.seal(b"ping"))
    saved = dict(disk.files)
    a.on_greeting("c")
    a.on_greeting("unknown")
    b.open(a.seal(b"ping"))
    assert disk.files == saved


def test_replay_protection_state_is_rarely_written_to_disk() -> None:
    class CountingDisk(FakeDisk):
        writes = 0

        def replace(self, name: str, data: bytes) -> None:
            super().replace(name, data)
            self.writes += 1

    disk = CountingDisk()
    a, b = make_seal("a"), make_seal("b", disk)
    for _ in range(3 * RESERVE):
        b.open(a.seal(b""))
    assert disk.writes <= 5


def test_packets_are_still_accepted_when_the_disk_is_full() -> None:
    disk = FakeDisk()
    a, b = make_seal("a"), make_seal("b", disk)
    disk.is_broken = True
    assert b.open(a.seal(b"data")) == b"data"
    with pytest.raises(Unavailable):
        make_seal("c", disk)


def test_damaged_replay_state_file_is_ignored_and_rewritten() -> None:
    disk = FakeDisk()
    disk.files[REPLAY_STATE_FILE] = b"garbage"
    assert make_seal("b", disk).open(make_seal("a").seal(b"x")) == b"x"
    assert disk.files[REPLAY_STATE_FILE] != b"garbage"


def test_gossip_key_rotation_drops_no_packets() -> None:
    a, b = make_seal("a"), make_seal("b")
    a.set_keys([KEY, OTHER_KEY])
    b.set_keys([KEY, OTHER_KEY])  # the new key is installed on both nodes
    b.open(a.seal(b"1"))
    a.set_keys([OTHER_KEY, KEY])  # Only node "a" uses the new key.
    b.open(a.seal(b"2"))
    a.open(b.seal(b"3"))
    late = a.seal(b"of the new key")
    old = make_seal("c").seal(b"of the old key")
    b.set_keys([OTHER_KEY])  # the old key is removed
    b.open(late)
    assert_rejects(b, old)


def test_hostile_packets_do_not_increase_memory_use() -> None:
    b, member = make_seal("b"), make_seal("a")
    real = member.seal(b"data" * 20)
    b.open(real)
    outsider = make_seal("s", None, OTHER_KEY)
    rng = random.Random(1)
    rejected = 0

    def hostile(number: int) -> bytes:
        match number % 5:
            case 0:
                return rng.randbytes(rng.randrange(1400))
            case 1:
                changed = bytearray(real)
                changed[rng.randrange(len(changed))] ^= 1 + rng.randrange(255)
                return bytes(changed)
            case 2:
                return real
            case 3:
                return outsider.seal(b"let me in")
            case _:  # a new fake sender each time, with the correct key id
                name = rng.randbytes(18).hex().encode()
                return real[:5] + bytes((len(name),)) + name + rng.randbytes(60)

    tracemalloc.start()
    try:
        before, _ = tracemalloc.get_traced_memory()
        for number in range(10_000):
            try:
                b.open(hostile(number))
            except BadPacket:
                rejected += 1
        after, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert rejected == 10_000
    assert after - before < 1 << 16
    assert peak - before < 1 << 16
    assert b.open(member.seal(b"still here")) == b"still here"


def test_replay_filter_tracks_a_bounded_number_of_senders() -> None:
    replay = ReplayFilter({})
    for number in range(SENDERS_MAX + 100):
        replay.take(f"s{number}", 1, 1)
    assert len(replay) == SENDERS_MAX
    assert len(ReplayFilter({f"s{n}": (1, 1) for n in range(SENDERS_MAX + 5)})) == SENDERS_MAX


@given(st.lists(st.tuples(st.integers(1, 3), st.integers(0, 3 * WINDOW)), max_size=60), st.data())
@settings(max_examples=examples(200))
def test_replay_filter_never_accepts_a_packet_twice_in_any_order(
    numbers: list[tuple[int, int]], data: st.DataObject
) -> None:
    replay, saved = ReplayFilter({}), {"a": (0, 0)}
    taken: list[tuple[int, int]] = []
    for epoch, number in numbers:
        if data.draw(st.integers(0, 9)) == 0:
            replay = ReplayFilter(saved)  # simulate a crash and restart
        try:
            replay.take("a", epoch, number)
        except StalePacket:
            continue
        if replay.must_save("a"):
            saved = dict(replay.bounds("a"))
        taken.append((epoch, number))
    assert len(taken) == len(set(taken))


def test_saved_bounds_cover_every_sender_that_the_filter_remembers() -> None:
    replay, saved = ReplayFilter({"restored": (1, 7)}), {}
    for sender, number in (("a", 1), ("b", 1), ("a", 50)):
        replay.take(sender, 1, number)
        if replay.must_save(sender):
            saved = dict(replay.bounds(sender))
    assert saved == {"restored": (1, 7), "a": (1, 1 + RESERVE), "b": (1, 1 + RESERVE)}
    replay.take("b", 1, 2 + RESERVE)
    assert replay.bounds("b")["a"] == (1, 50 + RESERVE)
    for number in range(SENDERS_MAX):
        replay.take(f"s{number}", 1, 1)
        saved = replay.bounds(f"s{number}")
    assert len(saved) == SENDERS_MAX


def test_packet_sequence_numbers_never_repeat() -> None:
    numbering = PacketCounter(5)
    numbers = [numbering.next() for _ in range(5)]
    numbering.skip_ahead()
    numbers += [numbering.next() for _ in range(5)]
    assert len(set(numbers)) == 10
    assert numbers[5] - numbers[4] > RESERVE


def test_nonces_are_random() -> None:
    a = make_seal("a")
    at = 7
    assert len({a.seal(b"")[at : at + 12] for _ in range(1000)}) == 1000
