"""Tests for a node's keys, which are first read from disk and then updated from the cluster state."""

import asyncio
from collections.abc import Sequence

import pytest

from cube.host.file_disk import FileDisk
from cube.model import commands as c
from cube.model.errors import BadPacket, Unavailable
from cube.model.ids import NodeId
from cube.model.security.trust import GossipKey, NodeKeys, TrustState, key_id
from cube.ports.cluster import MemberStats, MemberView
from cube.trust.adapters.envelope import open_envelope, seal_envelope
from cube.trust.joining.keyring import (
    GOSSIP_PURPOSE,
    KEYS,
    Keyring,
    cluster_gossip_keys,
    first_gossip_key,
    follow_keys,
    rotate_keys,
    rotation_step,
)
from tests.fakes.disk import FakeDisk
from tests.support.builders import Machine, facts
from tests.support.virtual_time import run_virtual

CLUSTER_KEY, ONE, TWO = b"c" * 32, b"1" * 32, b"2" * 32
NODE_KEYS = NodeKeys(cluster_key=CLUSTER_KEY, gossip_keys=(ONE,))


def sealed(secret: bytes, cluster_key: bytes = CLUSTER_KEY) -> GossipKey:
    return GossipKey(key_id(secret), seal_envelope(cluster_key, GOSSIP_PURPOSE, secret))


def test_node_keys_are_created_once_and_persisted() -> None:
    disk = FakeDisk()
    created = Keyring(disk).create(lambda length: b"x" * length)
    assert Keyring(disk).known == created
    assert Keyring(disk).create(lambda length: b"y" * length) == created


def test_key_file_is_readable_only_by_its_owner(tmp_path) -> None:  # type: ignore[no-untyped-def]
    disk = FileDisk(tmp_path / "data")
    Keyring(disk).take(NODE_KEYS)
    assert (tmp_path / "data" / KEYS).stat().st_mode & 0o777 == 0o600
    disk.close()


@pytest.mark.parametrize(
    "data",
    [b"", b"{}", b'{"cluster_key": "AA==", "gossip_keys": []}', b'{"cluster_key":"c2VjcmV0"}', b"\xff"],
)  # fmt: skip
def test_damaged_key_file_is_reported_without_its_content(data: bytes) -> None:
    disk = FakeDisk()
    disk.files[KEYS] = data
    with pytest.raises(BadPacket, match=f"{KEYS} in the data directory is damaged$"):
        Keyring(disk)


def test_missing_key_file_raises_an_unavailable_error() -> None:
    with pytest.raises(Unavailable, match=KEYS):
        _ = Keyring(FakeDisk()).known


def test_keys_are_not_used_if_they_cannot_be_saved() -> None:
    disk = FakeDisk()
    keyring = Keyring(disk)
    disk.is_broken = True
    with pytest.raises(Unavailable):
        keyring.take(NODE_KEYS)
    assert keyring.now is None


def test_encrypted_key_can_be_decrypted_only_with_the_same_cluster_key_and_purpose_label() -> None:
    envelope = seal_envelope(CLUSTER_KEY, "gossip-key", ONE)
    assert ONE not in envelope
    assert open_envelope(CLUSTER_KEY, "gossip-key", envelope) == ONE
    assert seal_envelope(CLUSTER_KEY, "gossip-key", ONE) != envelope
    changed = envelope[:-1] + bytes((envelope[-1] ^ 1,))
    for key, purpose, data in [
        (TWO, "gossip-key", envelope),
        (CLUSTER_KEY, "ca-key", envelope),
        (CLUSTER_KEY, "gossip-key", changed),
        (CLUSTER_KEY, "gossip-key", envelope[:20]),
        (CLUSTER_KEY, "gossip-key", b"\3" + envelope[1:]),
        (CLUSTER_KEY, "gossip-key", b""),
    ]:
        with pytest.raises(BadPacket):
            open_envelope(key, purpose, data)


def test_gossip_key_in_use_is_listed_first() -> None:
    trust = TrustState(gossip_keys=(sealed(ONE), sealed(TWO)), gossip_in_use=key_id(TWO))
    assert cluster_gossip_keys(trust, NODE_KEYS, open_envelope) == (TWO, ONE)
    assert cluster_gossip_keys(TrustState(), NODE_KEYS, open_envelope) == ()
    mismatched = TrustState(gossip_keys=(GossipKey(key_id(ONE), sealed(TWO).sealed),))
    with pytest.raises(BadPacket, match="does not match its id"):
        cluster_gossip_keys(mismatched, NODE_KEYS, open_envelope)


class Cluster:
    """A manually updated cluster state, and one node's keyring that tracks the state."""

    def __init__(self) -> None:
        self.machine = Machine()
        self.disk = FakeDisk()
        self.keyring = Keyring(self.disk)
        self.keyring.take(NODE_KEYS)
        self.used: list[tuple[bytes, ...]] = []
        self.task = asyncio.create_task(
            follow_keys(self.machine, self.keyring, open_envelope, self.use)
        )

    def use(self, keys: Sequence[bytes]) -> None:
        self.used.append(tuple(keys))

    async def do(self, body: c.Body) -> None:
        self.machine.do(body)
        for _ in range(5):
            await asyncio.sleep(0)

    async def end(self) -> None:
        self.task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await self.task


async def test_node_follows_gossip_key_rotation_and_persists_the_result() -> None:
    cluster = Cluster()
    await cluster.do(c.Noop())
    assert cluster.used == []
    await cluster.do(c.InstallGossipKey(first_gossip_key(NODE_KEYS, seal_envelope)))
    assert cluster.machine.state.trust.gossip_in_use == key_id(ONE)
    assert cluster.used == []  # the node already had this key
    await cluster.do(c.InstallGossipKey(sealed(TWO)))
    await cluster.do(c.Noop())
    await cluster.do(c.UseGossipKey(key_id(TWO)))
    await cluster.do(c.RemoveGossipKey(key_id(ONE)))
    assert cluster.used == [(ONE, TWO), (TWO, ONE), (TWO,)]
    assert Keyring(cluster.disk).known.gossip_keys == (TWO,)
    await cluster.end()


async def test_gossip_key_that_cannot_be_decrypted_is_ignored() -> None:
    cluster = Cluster()
    await cluster.do(c.InstallGossipKey(sealed(TWO, cluster_key=b"other" + b"." * 27)))
    assert cluster.used == []
    assert cluster.keyring.known == NODE_KEYS
    assert not cluster.task.done()
    await cluster.end()


def keyed(in_use: bytes, *secrets: bytes, index: int = 7) -> TrustState:
    keys = tuple(GossipKey(key_id(secret), b"sealed") for secret in secrets)
    return TrustState(gossip_keys=keys, gossip_in_use=key_id(in_use), gossip_changed_index=index)


@pytest.mark.parametrize(
    ("trust", "applied", "step"),
    [
        (TrustState(), [9, 9], None),
        (keyed(ONE, ONE), [9, 9], None),
        (keyed(ONE, ONE, TWO), [9, 6], None),  # a node has not installed the new key
        (keyed(ONE, ONE, TWO), [7, 9], c.UseGossipKey(key_id(TWO))),
        (keyed(TWO, ONE, TWO), [9, 6], None),  # a node may still use the old key
        (keyed(TWO, ONE, TWO), [7, 7], c.RemoveGossipKey(key_id(ONE))),
        (keyed(TWO, TWO, ONE), [7], c.UseGossipKey(key_id(ONE))),
    ],
)
def test_gossip_key_rotation_waits_for_all_nodes_at_each_step(
    trust: TrustState, applied: list[int], step: object
) -> None:
    assert rotation_step(trust, applied) == step


def member(name: str, state: str, applied_index: int) -> MemberView:
    return MemberView(
        node_id=NodeId(name),
        name=name,
        state=state,
        incarnation=1,
        gossip_address="",
        http_address="",
        raft_address="",
        last_seen_ms=0,
        stats=MemberStats(applied_index=applied_index),
    )


def test_new_leader_completes_a_gossip_key_rotation_in_progress() -> None:
    async def main() -> None:
        cluster = Cluster()
        is_leader = False
        behind = [member("id-b", "suspect", 0)]
        await cluster.do(c.RegisterNode(facts("b")))
        proposed: list[c.Body] = []

        async def propose(body: c.Body) -> None:
            proposed.append(body)
            if len(proposed) == 1:
                raise Unavailable("no quorum")
            await cluster.do(body)

        def members() -> list[MemberView]:
            index = cluster.machine.state.index
            # A removed node keeps running but receives no more log entries.
            removed = member("removed", "alive", 0)
            return [member("a", "alive", index), member("x", "dead", 0), removed, *behind]

        rotation = asyncio.create_task(
            rotate_keys(cluster.machine, lambda: is_leader, members, propose)
        )
        for key in (ONE, TWO):
            await cluster.do(c.InstallGossipKey(sealed(key)))
        await asyncio.sleep(60)
        is_leader = True
        await asyncio.sleep(60)
        assert proposed == []
        behind.clear()
        await asyncio.sleep(60)
        use, remove = c.UseGossipKey(key_id(TWO)), c.RemoveGossipKey(key_id(ONE))
        assert proposed == [use, use, remove]
        assert cluster.used[-1] == (TWO,)
        rotation.cancel()
        await cluster.end()

    run_virtual(main())
