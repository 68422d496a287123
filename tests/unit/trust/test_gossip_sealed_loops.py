"""Tests for gossip loops with real encryption: restarts, key rotation and replayed packets."""

import random
from collections.abc import AsyncIterator

import pytest

from cube.cluster.gossip_loop import GossipLoop
from cube.gossip.member import MemberState
from cube.gossip.swim import Swim
from cube.host.system_clock import SystemClock
from cube.model.errors import Unavailable
from cube.model.ids import ClusterId, NodeId
from cube.ports.datagrams import Datagrams
from cube.trust.adapters.gossip_seal import AesSeal
from tests.fakes.disk import FakeDisk
from tests.fakes.memory_net import MemoryNet
from tests.support.cluster.gossip_loop import FAST
from tests.support.waiting import until

ALIVE = MemberState.ALIVE
KEY, NEXT_KEY = b"k" * 32, b"n" * 32


async def refuse(_sender: str, _data: bytes) -> bytes:
    raise Unavailable("only listening")


class Member:
    """A node whose disk contents survive a restart."""

    def __init__(self, name: str, net: MemoryNet) -> None:
        self.name = name
        self.net = net
        self.disk = FakeDisk()
        self.socket = net.datagrams()

    async def start(self, *seeds: str) -> None:
        clock = SystemClock()
        rng = random.Random(self.name)
        swim = Swim(
            settings=FAST,
            self_id=NodeId(self.name),
            address=self.socket.address,
            meta=b"",
            boot_incarnation=clock.now_ms(),
            rng=rng,
        )
        self.seal = AesSeal(
            cluster_id=ClusterId("test"),
            node_id=NodeId(self.name),
            keys=[KEY],
            disk=self.disk,
            now_ms=clock.now_ms(),
        )
        socket: Datagrams = self.socket
        self.loop = GossipLoop(swim, socket, clock, self.seal)
        await self.loop.start(seeds)


@pytest.fixture
async def members() -> AsyncIterator[list[Member]]:
    net = MemoryNet()
    found = [Member(name, net) for name in "abc"]
    for member in found:
        await member.start(found[0].socket.address)
    await until(lambda: all_alive(found))
    yield found
    for member in found:
        await member.loop.stop()


def all_alive(members: list[Member]) -> bool:
    everyone = {NodeId(m.name): ALIVE for m in members}
    return all(m.loop.states() == everyone for m in members)


async def test_restarted_member_exchanges_packets_with_all_members_again(
    members: list[Member],
) -> None:
    a, b, c = members
    await c.loop.stop()
    await c.start(a.socket.address)
    await until(lambda: all_alive(members))
    # Member c rejoined through a, so b learns of the restart only when c notifies or probes b.
    await until(lambda: c.loop.heard_ms(NodeId("b")) > 0 and c.loop.heard_ms(NodeId("a")) > 0)
    bad = [m.loop.counts["bad"] for m in (a, b)]
    await until(lambda: c.loop.counts["sent"] > 10)
    assert [m.loop.counts["bad"] for m in (a, b)] == bad


async def test_restarted_member_greets_a_sender_whose_packet_may_be_a_replay() -> None:
    """The greeting makes the sender skip the sequence numbers that it may have used before.

    Neither member has a join address, so no other traffic can reveal the restart.
    """
    net = MemoryNet()
    a, b = Member("a", net), Member("b", net)
    await a.start()
    await b.start()
    b.seal.open(a.seal.seal(b"before the restart"))
    await b.loop.stop()
    await b.start()
    try:
        a.socket.send(b.socket.address, a.seal.seal(b"after the restart"))
        await until(lambda: a.loop.counts["received"] > 0)
        assert b.loop.counts["greetings"] == 1
        assert b.seal.open(a.seal.seal(b"after the greeting")) == b"after the greeting"
    finally:
        await a.loop.stop()
        await b.loop.stop()


async def test_member_is_heard_by_a_restarted_member_that_had_never_answered_it() -> None:
    net = MemoryNet()
    a, b = Member("a", net), Member("b", net)
    await a.start()
    await b.start()
    b.seal.open(a.seal.seal(b"a packet that needs no answer"))
    await b.loop.stop()
    await b.start(a.socket.address)
    try:
        await until(lambda: all_alive([a, b]))
    finally:
        await a.loop.stop()
        await b.loop.stop()


async def test_members_stay_alive_during_gossip_key_rotation(members: list[Member]) -> None:
    for keys in ([KEY, NEXT_KEY], [NEXT_KEY, KEY], [NEXT_KEY]):
        for member in members:
            member.seal.set_keys(keys)
        enough = [m.loop.counts["sent"] + 3 for m in members]

        def have_talked(enough: list[int] = enough) -> bool:
            sent = [m.loop.counts["sent"] for m in members]
            return all(n > least for n, least in zip(sent, enough, strict=True))

        await until(have_talked)
    assert all_alive(members)


async def test_replayed_packets_do_not_affect_membership(members: list[Member]) -> None:
    a, b, _ = members
    recorder = members[0].net.datagrams()
    await recorder.open(lambda _sender, _data: None, refuse)
    packet = b.seal.seal(b"\x01not even a packet")
    recorder.send(a.socket.address, packet)
    await until(lambda: a.loop.counts["bad"] == 1)
    for _ in range(200):
        recorder.send(a.socket.address, packet)
    await until(lambda: a.loop.counts["bad"] == 201)
    assert a.loop.counts["greetings"] <= 201
    assert all_alive(members)
    await recorder.close()
