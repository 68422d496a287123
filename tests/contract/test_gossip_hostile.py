"""Tests that flood a member's gossip port with 100,000 hostile packets over real sockets.

No member may be declared dead, no packet may be trusted, and memory use must stay bounded.
"""

import asyncio
import logging
import os
import pickle
import random
import socket
from collections.abc import AsyncIterator, Callable

import psutil
import pytest

from cube.cluster.adapters.udp import UdpDatagrams
from cube.cluster.gossip_loop import GossipLoop
from cube.gossip.effects import MemberChanged
from cube.gossip.member import MemberState
from cube.gossip.packets import Ping, encode
from cube.gossip.settings import GossipSettings
from cube.gossip.swim import Swim
from cube.host.system_clock import SystemClock
from cube.model.ids import ClusterId, NodeId
from cube.trust.adapters.gossip_seal import AesSeal
from tests.fakes.disk import FakeDisk
from tests.support.ports import free_port
from tests.support.waiting import until

PACKETS = 100_000
CONNECTIONS = 200  # the number of hostile TCP connections to open
# Number of packets to send before yielding to the members, which run in this process. With larger
# batches, the kernel drops most packets.
BATCH = 1
GROWTH_BYTES_MAX = 64 << 20
DEADLINE_S = 60.0
CLUSTER, KEY = ClusterId("cluster-1"), b"k" * 32
# Production settings with faster probes. The time to recover from a lost probe is unchanged.
SETTINGS = GossipSettings(probe_ms=300, probe_timeout_ms=200, gossip_ms=50, tick_ms=20).check()


class Gadget:
    """A malicious object that aborts the process that unpickles it."""

    def __reduce__(self) -> tuple[Callable[..., object], tuple[object, ...]]:
        return os.abort, ()


class Member:
    def __init__(self, name: str) -> None:
        self.name = NodeId(name)
        self.socket = UdpDatagrams("127.0.0.1", free_port())
        self.address = f"127.0.0.1:{self.socket.port}"
        clock = SystemClock()
        now_ms = clock.now_ms()
        self.seal = AesSeal(
            cluster_id=CLUSTER, node_id=self.name, keys=[KEY], disk=FakeDisk(), now_ms=now_ms
        )
        swim = Swim(
            settings=SETTINGS,
            self_id=self.name,
            address=self.address,
            meta=b"",
            boot_incarnation=now_ms,
            rng=random.Random(name),
        )
        self.loop = GossipLoop(swim, self.socket, clock, self.seal)


@pytest.fixture
async def members() -> AsyncIterator[list[Member]]:
    found = [Member(name) for name in "abc"]
    for member in found:
        await member.loop.start([found[0].address])
    await until(lambda: all_alive(found))
    yield found
    for member in found:
        await member.loop.stop()


def all_alive(members: list[Member]) -> bool:
    everyone = dict.fromkeys((m.name for m in members), MemberState.ALIVE)
    return all(m.loop.states() == everyone for m in members)


def attack_generators(rng: random.Random, recorded: list[bytes]) -> list[Callable[[], bytes]]:
    """Return one packet generator per kind of attack.

    `recorded` holds encrypted packets captured from real members.
    """
    now_ms = SystemClock().now_ms()
    wrong_key_seal = AesSeal(
        cluster_id=CLUSTER, node_id=NodeId("s"), keys=[b"x" * 32], disk=FakeDisk(), now_ms=now_ms
    )
    neighbour = AesSeal(
        cluster_id=ClusterId("cluster-2"),
        node_id=NodeId("n"),
        keys=[KEY],
        disk=FakeDisk(),
        now_ms=now_ms,
    )
    ping = encode(Ping(source=NodeId("b"), target=NodeId("a"), sequence=1))
    gadget = pickle.dumps(Gadget())

    def flipped() -> bytes:
        data = bytearray(rng.choice(recorded))
        data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
        return bytes(data)

    return [
        lambda: rng.randbytes(rng.randrange(1_500)),
        lambda: rng.choice(recorded)[: rng.randrange(200)],
        lambda: rng.choice(recorded) + rng.randbytes(rng.randrange(1, 50_000)),
        lambda: rng.choice(recorded),
        flipped,
        lambda: gadget,
        lambda: recorded[0][:40] + gadget,
        lambda: ping,
        lambda: wrong_key_seal.seal(ping),
        lambda: neighbour.seal(ping),
        lambda: b"",
    ]


async def test_hostile_gossip_packets_do_not_affect_membership(
    members: list[Member], caplog: pytest.LogCaptureFixture
) -> None:
    changes: list[MemberChanged] = []
    for member in members:
        member.loop.subscribe(changes.append)
    recorded = [m.seal.seal(b"\x01 once it was whole") for m in members for _ in range(20)]
    attacker = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    attacker.setblocking(False)
    victim = ("127.0.0.1", members[0].socket.port)
    for packet in recorded:
        attacker.sendto(packet, victim)
    await until(lambda: members[0].loop.counts["bad"] >= len(recorded))
    kinds = attack_generators(random.Random(1), recorded)
    before = psutil.Process().memory_info().rss
    try:
        for number in range(PACKETS):
            packet = kinds[number % len(kinds)]()
            try:
                attacker.sendto(packet, victim)
            except BlockingIOError:
                await asyncio.sleep(0.001)
            if number % BATCH == 0:
                await asyncio.sleep(0)
    finally:
        attacker.close()
    counts = members[0].loop.counts
    arrived = counts["bad"] + members[0].socket.dropped
    assert arrived > PACKETS / 2, dict(counts)
    assert psutil.Process().memory_info().rss - before < GROWTH_BYTES_MAX
    # A member that is busy with the flood may respond late, be suspected of having failed, and then
    # refute the suspicion.
    harmless = {
        (m.name, state) for m in members for state in (MemberState.ALIVE, MemberState.SUSPECT)
    }
    assert {(c.after.node_id, c.after.state) for c in changes if c.after is not None} <= harmless
    assert all(change.after is not None for change in changes)
    await until(lambda: all_alive(members))
    received_before = {member.name: member.loop.counts["received"] for member in members}
    await until(
        lambda: all(m.loop.counts["received"] > received_before[m.name] + 3 for m in members)
    )
    assert not [r for r in caplog.records if r.levelno >= logging.ERROR]


async def test_hostile_gossip_connections_do_not_affect_membership(
    members: list[Member], caplog: pytest.LogCaptureFixture
) -> None:
    changes: list[MemberChanged] = []
    for member in members:
        member.loop.subscribe(changes.append)
    rng = random.Random(2)
    recorded = [members[1].seal.seal(b"\x01 once it was whole")]
    kinds = attack_generators(rng, recorded)
    before = psutil.Process().memory_info().rss
    for number in range(CONNECTIONS):
        data = kinds[number % len(kinds)]()
        lengths = (len(data), 0, 2**31, 0xFFFFFFFF)
        length = lengths[number // len(kinds) % len(lengths)].to_bytes(4, "big")
        reader, writer = await asyncio.open_connection("127.0.0.1", members[0].socket.port)
        try:
            writer.write(length + data)
            if number % 3 == 0:
                writer.write_eof()
                async with asyncio.timeout(DEADLINE_S):
                    await reader.read()
        except OSError:
            pass  # The member closed the connection before all data was sent.
        finally:
            writer.transport.abort()
    assert psutil.Process().memory_info().rss - before < GROWTH_BYTES_MAX
    await until(lambda: not members[0].socket.answering)
    assert changes == []
    assert all_alive(members)
    assert not [r for r in caplog.records if r.levelno >= logging.ERROR]
