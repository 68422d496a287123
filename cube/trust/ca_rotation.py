"""The cluster goes over to another CA and another cluster key: this node's part, and the leader's.

`cube.statemachine.handlers.rotation` says what each phase waits for. The new cluster key is in
no log: nodes that
have it hand it to those that have not, at the address where the node is registered, once it has shown
that it is this node. Nobody is given it for asking.
"""

from __future__ import annotations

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
from cube.statemachine.handlers.rotation import behind, sealed_otherwise
from cube.trust.joining.certificates import CA_KEY_PURPOSE
from cube.trust.joining.keyring import Keyring, OpenEnvelope
from cube.trust.joining.token_issuer import KeyringTokenIssuer
from cube.trust.stored_values import StoredValues

LOOK_S = 0.5  # between looks at a rotation, while there is one: a phase may take one look
IDLE_S = 2.0  # while there is none
RETRY_S = 2.0  # after a failure of this node's disk
LOST_S = 15.0  # who has the new key hands it to the leader at once: after this, nobody has it
RESEAL_BYTES_MAX = 512 << 10  # in one entry, which may have twice as many

_log = logging.getLogger(__name__)


class NodeFiles(Protocol):
    """The certificates in this node's data directory. All raise Unavailable, BadPacket."""

    def trusted_cas(self) -> tuple[str, ...]: ...

    def trust_cas(self, certificate_pems: tuple[str, ...]) -> None:
        """Durable, and who connects from now on is judged by them."""
        ...

    def is_certified_by(self, ca_certificate_pem: str) -> bool: ...

    def certify(self) -> None:
        """The node shows a new certificate of the CA that signs now."""
        ...


# What follows from the state


def keys_to_keep(trust: TrustState, keys: NodeKeys, offered: Iterable[bytes] = ()) -> NodeKeys:
    """The cluster keys that a node has from now on, of those it has and those it was `offered`."""
    by_id = {key_id(key): key for key in (*keys.cluster_keys, *offered)}
    rotation = trust.rotation
    coming = None if rotation is None else by_id.get(rotation.cluster_key_id)
    staying = [key for key in keys.cluster_keys if key != coming]
    if trust.cluster_key_id:
        staying = [key for key in staying if key_id(key) == trust.cluster_key_id]
    kept = staying[:1]
    if rotation is not None and coming is not None:
        is_next = rotation.phase is RotationPhase.SPREAD
        kept = [*kept, coming] if is_next else [coming, *kept]
    if not kept:  # a data directory of another time: whatever it has is better than nothing
        return keys
    return msgspec.structs.replace(
        keys, cluster_key=kept[0], other_cluster_key=kept[1] if len(kept) > 1 else None
    )


def to_be_given_the_key(
    nodes: Iterable[Node], rotation: CaRotation, here: NodeId, leader: NodeId | None
) -> list[Node]:
    """Whom a node that has the new key hands it to: the leader to all, others to the leader only. Who is
    down gets it when it is back."""
    return [
        node
        for node in nodes
        if rotation.cluster_key_id not in node.facts.keys.cluster_keys
        and node.facts.keys.certificate_key  # else nobody can tell whether it is the node
        and node.id != here
        and node.status is not NodeStatus.DOWN
        and leader in (here, node.id)
    ]


class CaRotations:
    """One for each node."""

    def __init__(
        self,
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
        """`on_followed`: the facts of this node may have changed."""
        self._node_id = node_id
        self._state = state
        self._keyring = keyring
        self._files = files
        self._values = values
        self._tokens = tokens
        self._open_envelope = open_envelope
        self._clock = clock
        self._unreadable: set[tuple[str, int]] = set()  # told already
        self._on_followed = on_followed

    # This node's part

    def take(self, cluster_key: bytes) -> None:
        """Another node hands over the new cluster key: it is on disk, and both CAs are trusted. Raises
        Unavailable, BadPacket."""
        rotation = self._state().trust.rotation
        if rotation is None or rotation.cluster_key_id != key_id(cluster_key):
            raise Unavailable("this node has no rotation to this cluster key")
        self._open_envelope(cluster_key, CA_KEY_PURPOSE, rotation.ca_key_sealed)
        self._keyring.offer(cluster_key)
        self._follow()

    def _follow(self) -> None:
        """This node has done what the state asks of it. A crash in between leaves what the next start goes
        on with: others are trusted before anything is said, and certificates come last. Raises
        Unavailable, BadPacket."""
        trust = self._state().trust
        if trust.rotation is None and not trust.cluster_key_id:
            return  # never begun
        if self._files.trusted_cas() != trust.believed_cas:
            self._files.trust_cas(trust.believed_cas)
        present = self._keyring.known
        keys = keys_to_keep(trust, present, self._keyring.offered)
        if keys != present:
            self._keyring.take(keys)
        if not self._files.is_certified_by(trust.signing_ca[0]):
            self._files.certify()
        self._on_followed()

    async def follow(self, feed: StateFeed) -> None:
        """For ever; to be begun once the state is the present one: an old one would bring old keys back."""
        index, seen = -1, None
        while True:
            state = await feed.changed(index)
            index = state.index
            if state.trust is seen:
                continue
            try:
                self._follow()
            except (Unavailable, BadPacket) as error:
                _log.error("ca_rotation_not_followed cause=%s", error)
                await asyncio.sleep(RETRY_S)
                index = -1
                continue
            seen = state.trust

    # The leader's part

    async def lead(
        self,
        leader: Callable[[], NodeId | None],
        hand: Callable[[Node, bytes], Awaitable[None]],
        propose: Callable[[Body], Awaitable[Proposed]],
    ) -> None:
        """For ever: a rotation that somebody has begun goes on, whoever leads. `hand` gives a node the new
        cluster key; it raises Unavailable."""
        lacking_since_ms = 0  # the leader lacks the key since then; 0: it does not
        while True:
            rotation = self._state().trust.rotation
            await asyncio.sleep(IDLE_S if rotation is None else LOOK_S)
            rotation = self._state().trust.rotation
            if rotation is None:
                continue
            key = self._key_of(rotation)
            if key is not None:
                lacking_since_ms = 0
                await self._hand_out(rotation, key, leader(), hand)
            if leader() != self._node_id:
                lacking_since_ms = 0
                continue
            now_ms = self._clock.monotonic_ms()
            lacking_since_ms = lacking_since_ms or now_ms
            is_lost = key is None and now_ms - lacking_since_ms > LOST_S * 1000
            step = self._lost(rotation) if is_lost else self._step()
            if step is not None:
                await _try(step, propose)

    def _key_of(self, rotation: CaRotation) -> bytes | None:
        keys = self._keyring.known.cluster_keys
        return next((key for key in keys if key_id(key) == rotation.cluster_key_id), None)

    async def _hand_out(
        self,
        rotation: CaRotation,
        key: bytes,
        leader: NodeId | None,
        hand: Callable[[Node, bytes], Awaitable[None]],
    ) -> None:
        async def give(node: Node) -> None:
            try:
                await hand(node, key)
                _log.info("cluster_key_given node=%s key=%s", node.name, rotation.cluster_key_id)
            except Unavailable as error:
                _log.debug("cluster_key_not_given node=%s cause=%s", node.name, error)

        nodes = self._state().nodes.values()
        await asyncio.gather(
            *map(give, to_be_given_the_key(nodes, rotation, self._node_id, leader))
        )

    def _lost(self, rotation: CaRotation) -> Body | None:
        """Whoever had the new key is gone, and nothing depends on it yet: another one is made."""
        if rotation.phase is not RotationPhase.SPREAD:
            return None
        _log.warning("ca_rotation_begun_anew key=%s", rotation.cluster_key_id)
        return self._tokens.new_ca(replaces=rotation.cluster_key_id)

    def _step(self) -> Body | None:
        """What the leader proposes next; None while it waits for a node."""
        state = self._state()
        rotation = state.trust.rotation
        if rotation is None:
            return None
        id_ = rotation.cluster_key_id
        if rotation.phase is RotationPhase.RESEAL:
            left = sealed_otherwise(state.stored.values(), id_)
            if left and key_id(self._keyring.known.cluster_key) == id_:
                values = self._reseal(left)
                return ResealSecrets(id_, values) if values else None
        if rotation.phase is RotationPhase.CERTIFY:
            sealed = [sealed_with(key.sealed) == id_ for key in state.trust.gossip_keys]
            if not any(sealed):
                return self._tokens.new_gossip_key(None)
            if not all(sealed):
                return None  # keyring.rotate_keys removes the old ones
        if behind(state.nodes.values(), rotation):
            return None
        return EndRotationPhase(id_, rotation.phase)

    def _reseal(self, values: list[tuple[Stored, StoredVersion]]) -> tuple[ResealedValue, ...]:
        """As many as one entry takes."""
        found: list[ResealedValue] = []
        left = RESEAL_BYTES_MAX
        for stored, version in values:
            if left < len(version.data):
                break
            try:
                found.append(self._values.reseal(stored, version))
            except BadPacket:
                self._tell_unreadable(stored, version)
                continue
            left -= len(version.data)
        return tuple(found)

    def _tell_unreadable(self, stored: Stored, version: StoredVersion) -> None:
        """Once. The rotation waits until somebody has removed it: to pass it over could lose a value."""
        key = (stored.name, version.version)
        if key not in self._unreadable:
            self._unreadable.add(key)
            _log.error("secret_opens_with_no_key name=%s version=%d", *key)


async def _try(step: Body, propose: Callable[[Body], Awaitable[Proposed]]) -> None:
    """What fails or is refused is looked at again."""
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
