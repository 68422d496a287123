"""Store this node's keys in its data directory and keep them in sync with the cluster."""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence

import msgspec

from cube.cluster.state_feed import States
from cube.model.commands import Body, RemoveGossipKey, UseGossipKey
from cube.model.errors import BadPacket, OutcomeUnknown, Unavailable
from cube.model.security.trust import KEY_BYTES, GossipKey, NodeKeys, TrustState, key_id
from cube.ports.cluster import MemberView
from cube.ports.disk import Disk

KEYS = "keys.json"  # name of the key file in the data directory (mode 0600)
# poll interval during a key rotation; member statistics are not updated more often than this
ROTATION_POLL_INTERVAL_S = 2.0
# Maximum number of candidate keys to keep when several operators start a key rotation at the same
# time. Only one candidate is eventually used.
OFFERS_MAX = 4
# label that states the purpose of the encrypted envelopes in which the Raft log stores gossip keys
GOSSIP_PURPOSE = "gossip-key"

_log = logging.getLogger(__name__)

RandomBytes = Callable[[int], bytes]
OpenEnvelope = Callable[[bytes, str, bytes], bytes]  # arguments: cluster key, purpose, envelope
SealEnvelope = Callable[[bytes, str, bytes], bytes]  # arguments: cluster key, purpose, secret


class Keyring:
    """This node's keys, kept in sync with their file.

    The keys are saved before the cluster's id is written to the node's record, so every member of a
    cluster has keys.
    """

    def __init__(self, disk: Disk) -> None:
        """Load the keys from their file. Raise BadPacket if the file is damaged."""
        self._disk = disk
        self.now: NodeKeys | None = None
        # Candidate cluster keys, generated on this node or received from another node. Only the key
        # that the state selects as the next cluster key is kept.
        self.offered: tuple[bytes, ...] = ()
        data = disk.read(KEYS)
        if data is not None:
            try:
                self.now = msgspec.json.decode(data, type=NodeKeys)
            except msgspec.MsgspecError, ValueError, RecursionError:
                # Drop the original exception, because its message might contain a key.
                raise BadPacket(f"{KEYS} in the data directory is damaged") from None

    @property
    def known(self) -> NodeKeys:
        """Return the node's keys. Raise Unavailable if it has none."""
        if self.now is None:
            raise Unavailable(
                f"this data directory belongs to a cluster, but {KEYS} is missing; restore the "
                "file, or start as a new node with an empty data directory"
            )
        return self.now

    def create(self, random_bytes: RandomBytes) -> NodeKeys:
        """Generate the keys of a new cluster, or reuse those saved before a crash."""
        if self.now is None:
            self.take(
                NodeKeys(
                    cluster_key=random_bytes(KEY_BYTES), gossip_keys=(random_bytes(KEY_BYTES),)
                )
            )
        return self.known

    def offer(self, cluster_key: bytes) -> None:
        """Store a key as a candidate to become the next cluster key."""
        self.offered = (*self.offered[1 - OFFERS_MAX :], cluster_key)

    def take(self, keys: NodeKeys) -> None:
        """Save the keys to disk, and start using them once they are saved."""
        self._disk.replace(KEYS, msgspec.json.encode(keys))
        self.now = keys


def open_sealed(
    keys: NodeKeys, open_envelope: OpenEnvelope, purpose: str, envelope: bytes
) -> bytes:
    """Decrypt an encrypted envelope by trying each of the node's cluster keys.

    Raise BadPacket if no key matches.
    """
    *others, last = reversed(keys.cluster_keys)
    for key in others:
        with contextlib.suppress(BadPacket):
            return open_envelope(key, purpose, envelope)
    return open_envelope(last, purpose, envelope)


def first_gossip_key(keys: NodeKeys, seal_envelope: SealEnvelope) -> GossipKey:
    """Return the first node's gossip key, encrypted for storage in the log.

    Storing the key in the log allows it to be rotated.
    """
    secret = keys.gossip_keys[0]
    return GossipKey(key_id(secret), seal_envelope(keys.cluster_key, GOSSIP_PURPOSE, secret))


def cluster_gossip_keys(
    trust: TrustState, keys: NodeKeys, open_envelope: OpenEnvelope
) -> tuple[bytes, ...]:
    """Return the cluster's gossip keys with the active one first, or () if it has none yet.

    Raise BadPacket if a key cannot be decrypted.
    """
    found: dict[str, bytes] = {}
    for key in trust.gossip_keys:
        secret = open_sealed(keys, open_envelope, GOSSIP_PURPOSE, key.sealed)
        if len(secret) != KEY_BYTES or key_id(secret) != key.id:
            raise BadPacket(f"gossip key {key.id} does not match its id")
        found[key.id] = secret
    return tuple(sorted(found.values(), key=lambda secret: key_id(secret) != trust.gossip_in_use))


def rotation_step(
    trust: TrustState, applied: Iterable[int]
) -> UseGossipKey | RemoveGossipKey | None:
    """Return the next safe step of a gossip key rotation, or None if there is none yet.

    A step is safe once all live members have applied the previous one. `applied` holds the applied
    index of each live member. Progress is kept in the state, so a new leader continues where the
    previous leader stopped.
    """
    keys = trust.gossip_keys
    if len(keys) < 2 or any(index < trust.gossip_changed_index for index in applied):
        return None
    if trust.gossip_in_use != keys[-1].id:
        return UseGossipKey(keys[-1].id)
    return RemoveGossipKey(keys[0].id)


async def rotate_keys(
    states: States,
    leads: Callable[[], bool],
    members: Callable[[], Sequence[MemberView]],
    propose: Callable[[Body], Awaitable[object]],
) -> None:
    """Advance any gossip key rotation while this node is the leader. Run until cancelled."""
    while True:
        await asyncio.sleep(ROTATION_POLL_INTERVAL_S)
        trust = states.state.trust
        if len(trust.gossip_keys) < 2 or not leads():
            continue
        # Wait for suspect members and for members that have not reported an applied index. Do not
        # wait for dead, removed or unknown members, because an attacker with a stolen key could use
        # them to delay the rotation forever.
        nodes = states.state.nodes
        waited_for = [
            m for m in members() if m.state in ("alive", "suspect") and m.node_id in nodes
        ]
        step = rotation_step(trust, (m.stats.applied_index if m.stats else 0 for m in waited_for))
        if step is None:
            continue
        try:
            await propose(step)
            _log.info("gossip_key_rotation step=%s key=%s", type(step).__name__, step.id)
        except (Unavailable, OutcomeUnknown) as error:
            _log.warning("gossip_key_rotation_waits cause=%s", error)


async def follow_keys(
    states: States,
    keyring: Keyring,
    open_envelope: OpenEnvelope,
    use: Callable[[Sequence[bytes]], None],
) -> None:
    """Save and use the cluster's gossip keys whenever they change. Run until cancelled.

    While the state has no gossip keys, the keys in the file stay in use.
    """
    index = -1
    last_trust = None
    while True:
        state = await states.changed(index)
        index = state.index
        if state.trust is last_trust:
            continue
        last_trust = state.trust
        keys = keyring.known
        try:
            gossip_keys = cluster_gossip_keys(state.trust, keys, open_envelope)
            if gossip_keys and gossip_keys != keys.gossip_keys:
                keyring.take(msgspec.structs.replace(keys, gossip_keys=gossip_keys))
                use(gossip_keys)
                _log.info("gossip_keys_changed keys=%d", len(gossip_keys))
        except (BadPacket, Unavailable) as error:
            # The old gossip keys keep working as long as the other nodes still have them. Try again
            # when the state next changes.
            _log.error("gossip_keys_not_taken cause=%s", error)
