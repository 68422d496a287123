"""Rotate the cluster's CA and cluster key, both on the leader and on every other node.

`cube.statemachine.handlers.rotation` defines what each phase waits for.

The new cluster key is never stored in the log. Instead, nodes that have the key push it to other
nodes at their registered addresses, after verifying the recipient's identity. A node cannot request
the key.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from typing import Protocol

import msgspec

from cube.cluster.state_feed import StateFeed
from cube.model.cluster import ClusterState, Node
from cube.model.commands import (
    Body,
    EndRotationPhase,
    ResealSecrets,
)
from cube.model.errors import BadPacket, OutcomeUnknown, Unavailable
from cube.model.ids import NodeId
from cube.model.lifecycle import NodeStatus
from cube.model.outcome import Rejected
from cube.model.security.rotation import CaRotation, ResealedValue, RotationPhase, sealed_with
from cube.model.security.trust import NodeKeys, TrustState, key_id
from cube.model.storage.stored_values import Stored, StoredVersion
from cube.ports.clock import Clock
from cube.ports.cluster import Proposed
from cube.statemachine.handlers.rotation import behind, sealed_with_other_key
from cube.trust.joining.certificates import CA_KEY_PURPOSE
from cube.trust.joining.keyring import Keyring, OpenEnvelope
from cube.trust.joining.token_issuer import KeyringTokenIssuer
from cube.trust.stored_values import StoredValues

# poll interval during a rotation; a phase may complete within a single interval
POLL_INTERVAL_S = 0.5
IDLE_INTERVAL_S = 2.0  # poll interval when no rotation is in progress
RETRY_S = 2.0  # delay after a disk error on this node
# Nodes send the new key to the leader immediately, so the key is considered lost if it has not
# arrived within this time.
KEY_LOST_AFTER_S = 15.0
# maximum size of the re-encrypted secrets in one log entry; half of the maximum entry size
RESEAL_BYTES_MAX = 512 << 10
REPEAT_REASON = "theft"

_log = logging.getLogger(__name__)


class NodeFiles(Protocol):
    """The certificates in this node's data directory.

    All methods may raise Unavailable or BadPacket.
    """

    def trusted_cas(self) -> tuple[str, ...]: ...

    def trust_cas(self, certificate_pems: tuple[str, ...]) -> None:
        """Save the trusted CAs to disk, and verify new connections against them."""
        ...

    def is_certified_by(self, ca_certificate_pem: str) -> bool: ...

    def certify(self) -> None:
        """Replace the node's certificate with a new one from the current signing CA."""
        ...


# Decisions derived from the state


def keys_to_keep(trust: TrustState, keys: NodeKeys, offered: Iterable[bytes] = ()) -> NodeKeys:
    """Return the cluster keys that a node should keep, chosen from its current and `offered` keys."""
    by_id = {key_id(key): key for key in (*keys.cluster_keys, *offered)}
    rotation = trust.rotation
    new_key = None if rotation is None else by_id.get(rotation.cluster_key_id)
    staying = [key for key in keys.cluster_keys if key != new_key]
    if trust.cluster_key_id:
        staying = [key for key in staying if key_id(key) == trust.cluster_key_id]
    kept = staying[:1]
    if rotation is not None and new_key is not None:
        is_next = rotation.phase is RotationPhase.SPREAD
        kept = [*kept, new_key] if is_next else [new_key, *kept]
    # The keys in the data directory do not match the cluster state, but keeping them is better than
    # having no keys.
    if not kept:
        return keys
    return msgspec.structs.replace(
        keys, cluster_key=kept[0], other_cluster_key=kept[1] if len(kept) > 1 else None
    )


def key_recipients(
    nodes: Iterable[Node], rotation: CaRotation, here: NodeId, leader: NodeId | None
) -> list[Node]:
    """Return the nodes that this node should send the new cluster key to.

    The leader sends the key to all nodes. Other nodes send it only to the leader. A node that is
    down receives the key when it comes back.
    """
    return [
        node
        for node in nodes
        if rotation.cluster_key_id not in node.facts.keys.cluster_keys
        # the certificate key is needed to verify the recipient's identity
        and node.facts.keys.certificate_key
        and node.id != here
        and node.status is not NodeStatus.DOWN
        and leader in (here, node.id)
    ]


class CaRotations:
    """The service that carries out CA rotations. Each node has one instance."""

    def __init__(
        self,
        *,
        node_id: NodeId,
        state: Callable[[], ClusterState],
        keyring: Keyring,
        files: NodeFiles,
        values: StoredValues,
        tokens: KeyringTokenIssuer,
        open_envelope: OpenEnvelope,
        clock: Clock,
        on_followed: Callable[[], None] = lambda: None,
    ) -> None:
        """Create the service.

        `on_followed` is called when a rotation may have changed what this node reports about itself
        (NodeFacts).
        """
        self._node_id = node_id
        self._state = state
        self._keyring = keyring
        self._files = files
        self._values = values
        self._tokens = tokens
        self._open_envelope = open_envelope
        self._clock = clock
        # secret versions already logged as unreadable
        self._unreadable: set[tuple[str, int]] = set()
        self._on_followed = on_followed

    # Steps on every node

    def take(self, cluster_key: bytes) -> None:
        """Accept the new cluster key from another node, save it, and trust both CAs.

        May raise Unavailable or BadPacket.
        """
        rotation = self._state().trust.rotation
        if rotation is None or rotation.cluster_key_id != key_id(cluster_key):
            raise Unavailable("this node is not aware of a rotation to this cluster key")
        self._open_envelope(cluster_key, CA_KEY_PURPOSE, rotation.ca_key_sealed)
        self._keyring.offer(cluster_key)
        self._follow()

    def _follow(self) -> None:
        """Update this node's trusted CAs, keys and certificate to match the state.

        The CAs are updated first and the certificate last, so the node can resume after a crash at
        any point. May raise Unavailable or BadPacket.
        """
        trust = self._state().trust
        if trust.rotation is None and not trust.cluster_key_id:
            return  # no rotation has ever started
        if self._files.trusted_cas() != trust.trusted_cas:
            self._files.trust_cas(trust.trusted_cas)
        current = self._keyring.known
        keys = keys_to_keep(trust, current, self._keyring.offered)
        if keys != current:
            self._keyring.take(keys)
        if not self._files.is_certified_by(trust.signing_ca[0]):
            self._files.certify()
        self._on_followed()

    async def follow(self, feed: StateFeed) -> None:
        """Keep this node's CAs, keys and certificate in sync with the state until cancelled.

        Start this only when the state is up to date, because a stale state would bring old keys
        back.
        """
        index = -1
        last_trust = None
        while True:
            state = await feed.changed(index)
            index = state.index
            if state.trust is last_trust:
                continue
            try:
                self._follow()
            except (Unavailable, BadPacket) as error:
                _log.error("ca_rotation_not_followed cause=%s", error)
                await asyncio.sleep(RETRY_S)
                index = -1
                continue
            last_trust = state.trust

    # The following methods run only on the leader.

    async def lead(
        self,
        leader: Callable[[], NodeId | None],
        send_key: Callable[[Node, bytes], Awaitable[None]],
        propose: Callable[[Body], Awaitable[Proposed]],
    ) -> None:
        """Advance any rotation in progress until cancelled, even across leader changes.

        `send_key` sends the new cluster key to a node and may raise Unavailable.
        """
        # time when the leader first noticed that the key was missing; 0 if it has the key
        lacking_since_ms = 0
        while True:
            rotation = self._state().trust.rotation
            await asyncio.sleep(IDLE_INTERVAL_S if rotation is None else POLL_INTERVAL_S)
            rotation = self._state().trust.rotation
            if rotation is None:
                if self._state().trust.is_rotation_due and leader() == self._node_id:
                    await _propose_step(self._tokens.new_ca(REPEAT_REASON), propose)
                continue
            key = self._key_of(rotation)
            if key is not None:
                lacking_since_ms = 0
                await self._distribute_key(rotation, key, leader(), send_key)
            if leader() != self._node_id:
                lacking_since_ms = 0
                continue
            now_ms = self._clock.monotonic_ms()
            lacking_since_ms = lacking_since_ms or now_ms
            is_lost = key is None and now_ms - lacking_since_ms > KEY_LOST_AFTER_S * 1000
            step = self._restart_with_new_key(rotation) if is_lost else self._step()
            if step is not None:
                await _propose_step(step, propose)

    def _key_of(self, rotation: CaRotation) -> bytes | None:
        keys = self._keyring.known.cluster_keys
        return next((key for key in keys if key_id(key) == rotation.cluster_key_id), None)

    async def _distribute_key(
        self,
        rotation: CaRotation,
        key: bytes,
        leader: NodeId | None,
        send_key: Callable[[Node, bytes], Awaitable[None]],
    ) -> None:
        async def give(node: Node) -> None:
            try:
                await send_key(node, key)
                _log.info("cluster_key_given node=%s key=%s", node.name, rotation.cluster_key_id)
            except Unavailable as error:
                _log.debug("cluster_key_not_given node=%s cause=%s", node.name, error)

        nodes = self._state().nodes.values()
        await asyncio.gather(*map(give, key_recipients(nodes, rotation, self._node_id, leader)))

    def _restart_with_new_key(self, rotation: CaRotation) -> Body | None:
        """Return a command that restarts the rotation after the new key was lost.

        Return None if a restart is no longer possible because the new key is already in use.
        """
        if rotation.phase is not RotationPhase.SPREAD:
            return None
        _log.warning("ca_rotation_begun_anew key=%s", rotation.cluster_key_id)
        return self._tokens.new_ca(replaces=rotation.cluster_key_id)

    def _step(self) -> Body | None:
        """Return the leader's next command, or None while it is waiting for a node."""
        state = self._state()
        rotation = state.trust.rotation
        if rotation is None:
            return None
        id_ = rotation.cluster_key_id
        if rotation.phase is RotationPhase.RESEAL:
            left = sealed_with_other_key(state.stored.values(), id_)
            if left and key_id(self._keyring.known.cluster_key) == id_:
                values = self._reseal(left)
                return ResealSecrets(id_, values) if values else None
        if rotation.phase is RotationPhase.CERTIFY:
            sealed = [sealed_with(key.sealed) == id_ for key in state.trust.gossip_keys]
            if not any(sealed):
                return self._tokens.new_gossip_key(None)
            if not all(sealed):
                return None  # wait until keyring.rotate_keys has removed the old gossip keys
        if behind(state.nodes.values(), rotation):
            return None
        return EndRotationPhase(id_, rotation.phase)

    def _reseal(self, values: list[tuple[Stored, StoredVersion]]) -> tuple[ResealedValue, ...]:
        """Re-encrypt as many secret versions as fit into one log entry, using the new cluster key."""
        resealed: list[ResealedValue] = []
        left = RESEAL_BYTES_MAX
        for stored, version in values:
            if left < len(version.data):
                break
            try:
                resealed.append(self._values.reseal(stored, version))
            except BadPacket:
                self._log_unreadable(stored, version)
                continue
            left -= len(version.data)
        return tuple(resealed)

    def _log_unreadable(self, stored: Stored, version: StoredVersion) -> None:
        """Log, only once, that a secret version cannot be decrypted.

        The rotation waits until the secret is removed, because skipping it could lose a value.
        """
        key = (stored.name, version.version)
        if key not in self._unreadable:
            self._unreadable.add(key)
            _log.error("secret_opens_with_no_key name=%s version=%d", *key)


async def _propose_step(step: Body, propose: Callable[[Body], Awaitable[Proposed]]) -> None:
    """Propose a rotation step and log the result. A failed step is retried on the next poll."""
    name = type(step).__name__
    try:
        outcome = (await propose(step)).outcome
    except (Unavailable, OutcomeUnknown) as error:
        _log.warning("ca_rotation_waits step=%s cause=%s", name, error)
        return
    if isinstance(outcome, Rejected):
        _log.info("ca_rotation_waits step=%s cause=%s", name, outcome.message)
    else:
        _log.info("ca_rotation_step step=%s", name)
