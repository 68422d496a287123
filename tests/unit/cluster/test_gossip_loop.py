"""Tests for the gossip loop, which uses bounded queues to connect its state machine to the network."""

import asyncio
import random
from collections.abc import AsyncIterator

import pytest

from cube.cluster import gossip_loop
from cube.cluster.adapters.udp import UdpDatagrams
from cube.cluster.gossip_loop import GossipLoop
from cube.gossip.effects import MemberChanged
from cube.gossip.member import MemberState
from cube.gossip.packets import Ack, Gossip, Ping, decode, encode
from cube.gossip.settings import GossipSettings
from cube.gossip.swim import Swim
from cube.host.system_clock import SystemClock
from cube.model.errors import Unavailable
from cube.model.ids import ClusterId, NodeId
from cube.ports.datagrams import Datagrams
from tests.fakes.memory_net import MemoryNet
from tests.fakes.plain_seal import PlainSeal
from tests.support.cluster.gossip_loop import FAST
from tests.support.waiting import until

ALIVE, SUSPECT, DEAD, LEFT = MemberState
SEAL = PlainSeal(ClusterId("test"))
DEADLINE_S = 15.0


def member_loop(
    name: str, address: str, datagrams: Datagrams, *, settings: GossipSettings = FAST
) -> GossipLoop:
    clock = SystemClock()
    rng = random.Random(name)
    swim = Swim(
        settings=settings,
        self_id=NodeId(name),
        address=address,
        meta=b"meta " + name.encode(),
        boot_incarnation=clock.now_ms(),
        rng=rng,
    )
    return GossipLoop(swim, datagrams, clock, SEAL)


class ThreeMembers:
    """Three gossip members (a, b and c) on an in-memory network. Both b and c join through a."""

    def __init__(self) -> None:
        self.net = MemoryNet()
        self.sockets = {name: self.net.datagrams() for name in "abc"}
        self.loops = {
            name: member_loop(name, sock.address, sock) for name, sock in self.sockets.items()
        }

    async def start(self) -> None:
        for loop in self.loops.values():
            await loop.start([self.sockets["a"].address])
        await until(lambda: self.all_are(dict.fromkeys("abc", ALIVE)))

    def all_are(self, states: dict[str, MemberState], *, by: str = "abc") -> bool:
        return all(self.loops[name].states() == states for name in by)


@pytest.fixture
async def three() -> AsyncIterator[ThreeMembers]:
    cluster = ThreeMembers()
    await cluster.start()
    yield cluster
    for loop in cluster.loops.values():
        await loop.stop()


async def test_gossip_members_discover_each_other_and_share_metadata(three: ThreeMembers) -> None:
    member = three.loops["c"].member(NodeId("b"))
    assert member is not None
    assert member.meta == b"meta b"
    assert member.address == three.sockets["b"].address
    await until(lambda: three.loops["a"].heard_ms(NodeId("b")) > 0)
    assert three.loops["a"].heard_ms(NodeId("nobody")) == 0


async def test_member_that_stops_without_leaving_is_marked_dead(three: ThreeMembers) -> None:
    changes: list[MemberChanged] = []
    unsubscribe = three.loops["a"].subscribe(changes.append)
    await three.loops["c"].stop()
    await until(lambda: three.all_are({"a": ALIVE, "b": ALIVE, "c": DEAD}, by="ab"))
    states = [c.after.state for c in changes if c.after is not None and c.after.node_id == "c"]
    assert states[-1] is DEAD
    unsubscribe()


async def test_member_that_leaves_gracefully_is_marked_as_having_left(three: ThreeMembers) -> None:
    await three.loops["c"].leave(5_000)
    await three.loops["c"].stop()
    await until(lambda: three.all_are({"a": ALIVE, "b": ALIVE, "c": LEFT}, by="ab"))


async def test_partitioned_member_is_alive_again_after_reconnecting(three: ThreeMembers) -> None:
    three.net.cut.add(three.sockets["c"].address)
    await until(lambda: three.all_are({"a": ALIVE, "b": ALIVE, "c": DEAD}, by="ab"))
    three.net.cut.clear()
    await until(lambda: three.all_are(dict.fromkeys("abc", ALIVE)))


async def test_joining_member_learns_all_members_from_the_join_exchange(
    three: ThreeMembers,
) -> None:
    # drop all datagrams, so that the joining member can learn about the others only by joining
    three.net.is_deaf = True
    sock = three.net.datagrams()
    joiner = member_loop("d", sock.address, sock)
    await joiner.start([three.sockets["b"].address])
    await until(lambda: set(joiner.states()) == set("abcd"))
    await joiner.stop()


async def test_member_stats_and_metadata_spread_to_other_members(three: ThreeMembers) -> None:
    three.loops["b"].set_stats(b"load 1")
    three.loops["b"].set_meta(b"moved")

    def is_known() -> bool:
        members = [three.loops[name].member(NodeId("b")) for name in "ac"]
        return all(m is not None and (m.stats, m.meta) == (b"load 1", b"moved") for m in members)

    await until(is_known)


async def test_foreign_and_corrupt_gossip_packets_are_ignored_and_counted(
    three: ThreeMembers,
) -> None:
    outsider = three.net.datagrams()
    await outsider.open(lambda _sender, _data: None, _refuse)
    target = three.sockets["a"].address
    foreign = PlainSeal(ClusterId("other")).seal(encode(Gossip(NodeId("x"))))
    garbage = [b"", b"x", b"\x00" * 1_400, foreign, SEAL.seal(b"\x01junk"), SEAL.seal(b"")]
    before = three.loops["a"].members()
    for data in garbage:
        outsider.send(target, data)
    await until(lambda: three.loops["a"].counts["bad"] == len(garbage))
    for data in garbage:
        with pytest.raises(Unavailable):
            await outsider.exchange(target, data, 5_000)
    assert [m.node_id for m in three.loops["a"].members()] == [m.node_id for m in before]
    await outsider.close()


async def test_gossip_exchange_addressed_to_another_member_is_rejected(three: ThreeMembers) -> None:
    outsider = three.net.datagrams()
    await outsider.open(lambda _sender, _data: None, _refuse)
    target = three.sockets["a"].address
    mine = SEAL.seal(encode(Ping(NodeId("x"), NodeId("a"), 3)))
    answer = decode(SEAL.open(await outsider.exchange(target, mine, 5_000)))
    assert answer == Ack(NodeId("a"), 3)
    other = SEAL.seal(encode(Ping(NodeId("x"), NodeId("not a"), 3)))
    with pytest.raises(Unavailable):
        await outsider.exchange(target, other, 5_000)
    await outsider.close()


async def test_packet_flood_overflows_the_queue_but_no_local_update_is_dropped() -> None:
    net = MemoryNet()
    sock = net.datagrams()
    loop = member_loop("a", sock.address, sock)
    await loop.start()
    assert sock._on_packet is not None
    for _ in range(5_000):
        sock._on_packet("10.0.0.9:1", b"junk")
    loop.set_meta(b"wish")
    assert loop.counts["lost"] == 5_000 - (gossip_loop.QUEUE_MAX - gossip_loop.QUEUE_RESERVED)
    await until(lambda: loop.members()[0].meta == b"wish")
    await loop.stop()


async def test_exception_in_a_subscriber_stops_the_gossip_loop_and_is_raised_to_callers_waiting_on_it() -> (
    None
):
    net = MemoryNet()
    a, b = net.datagrams(), net.datagrams()
    first, second = member_loop("a", a.address, a), member_loop("b", b.address, b)

    def fail(_: MemberChanged) -> None:
        raise ZeroDivisionError

    first.subscribe(fail)
    await first.start()
    await second.start([a.address])
    with pytest.raises(ZeroDivisionError):
        async with asyncio.timeout(DEADLINE_S):
            await first.wait()
    await first.stop()
    await second.stop()


async def test_stopping_gossip_loop_is_idempotent_and_wakes_its_waiters() -> None:
    net = MemoryNet()
    sock = net.datagrams()
    loop = member_loop("a", sock.address, sock)
    await loop.stop()
    await loop.start()
    waiting = asyncio.create_task(loop.wait())
    await asyncio.sleep(0)
    await loop.stop()
    await loop.stop()
    await waiting


async def test_gossip_loop_start_fails_when_its_port_is_in_use() -> None:
    net = MemoryNet()
    sock = net.datagrams("10.0.0.1:1")
    loop = member_loop("a", "10.0.0.1:1", sock)
    await loop.start()
    other = member_loop("b", "10.0.0.1:1", net.datagrams("10.0.0.1:1"))
    with pytest.raises(Unavailable):
        await other.start()
    await other.stop()
    await loop.stop()


async def test_members_on_real_sockets_detect_a_dead_member() -> None:
    sockets = {name: UdpDatagrams("127.0.0.1", 0) for name in "abc"}
    loops: dict[str, GossipLoop] = {}
    # Each member must know its port before it starts. Open and close the socket to get a free one.
    for name, sock in sockets.items():
        await sock.open(lambda _sender, _data: None, _refuse)
        await sock.close()
        loops[name] = member_loop(name, f"127.0.0.1:{sock.port}", sock)
    for loop in loops.values():
        await loop.start([f"127.0.0.1:{sockets['a'].port}"])
    everyone = dict.fromkeys("abc", ALIVE)
    await until(lambda: all(loop.states() == everyone for loop in loops.values()))
    await loops["b"].stop()
    await until(lambda: loops["a"].states()[NodeId("b")] is DEAD)
    await until(lambda: loops["c"].states()[NodeId("b")] is DEAD)
    for loop in loops.values():
        await loop.stop()


async def test_idle_gossip_loop_rarely_wakes_up() -> None:
    """The test counts ticks instead of measuring time. A lone member has nothing to do for a minute."""
    net = MemoryNet()
    sock = net.datagrams()
    loop = member_loop("a", sock.address, sock, settings=GossipSettings())
    await loop.start()
    await until(lambda: loop.counts["ticks"] >= 1)
    for _ in range(50):
        await asyncio.sleep(0)
    assert loop.counts["ticks"] <= 2
    await loop.stop()


async def _refuse(_sender: str, _request: bytes) -> bytes:
    raise Unavailable("not here")
