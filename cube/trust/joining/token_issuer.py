"""Generate API tokens, join tokens and gossip keys. Implements ports.cluster.TokenIssuer."""

import hashlib
from collections.abc import Callable

from cube.model.cluster import ClusterState
from cube.model.commands import BeginCaRotation, InstallGossipKey
from cube.model.encoding.saved_state import SavedHeader, signed
from cube.model.errors import Unavailable
from cube.model.security.trust import (
    JOIN_SECRET_BYTES,
    KEY_BYTES,
    TOKEN_ID_CHARS,
    ApiToken,
    GossipKey,
    JoinToken,
    key_id,
)
from cube.ports.trust import Certificates
from cube.trust.joining.certificates import CA_KEY_PURPOSE
from cube.trust.joining.keyring import GOSSIP_PURPOSE, Keyring, RandomBytes, SealEnvelope


class KeyringTokenIssuer:
    """A generator of secrets, backed by the node's keyring.

    A request that is repeated with the same idempotency key must get the same secret on every node.
    Such secrets are therefore derived from the cluster key, which all nodes share.
    """

    def __init__(
        self,
        *,
        state: Callable[[], ClusterState],
        keyring: Keyring,
        certificates: Certificates,
        seal_envelope: SealEnvelope,
        random_bytes: RandomBytes,
    ) -> None:
        self._state = state
        self._keyring = keyring
        self._certificates = certificates
        self._seal_envelope = seal_envelope
        self._random_bytes = random_bytes

    def _secret(
        self, purpose: bytes, seed: str | None, length: int, key: bytes | None = None
    ) -> bytes:
        if seed is None:
            return self._random_bytes(length)
        key = key or self._keyring.known.cluster_key
        return hashlib.blake2b(seed.encode(), digest_size=length, key=key, person=purpose).digest()

    def api_token(self, seed: str | None) -> ApiToken:
        candidates = [self._api_token(seed, key) for key in self._keyring.known.cluster_keys]
        # The cluster key may have been rotated between the original request and its retry.
        known = self._state().trust.tokens
        return next((token for token in candidates if token.id in known), candidates[0])

    def _api_token(self, seed: str | None, key: bytes) -> ApiToken:
        id_ = self._secret(b"cube-token-id", seed, TOKEN_ID_CHARS // 2, key).hex()
        return ApiToken(id_, self._secret(b"cube-token", seed, KEY_BYTES, key))

    def token_key(self, secret: bytes) -> bytes:
        return self._certificates.token_key(secret)

    def join_token(self, seed: str | None) -> JoinToken:
        trust = self._state().trust
        if not trust.ca_certificate_pem:
            raise Unavailable("this cluster has no CA yet")
        if not trust.admits_nodes:
            raise Unavailable(
                "the cluster's CA is being replaced; join tokens will be available again once every node "
                "has the new one (`cube cluster rotate-ca` shows the progress)"
            )
        secret = self._secret(b"cube-join-token", seed, JOIN_SECRET_BYTES)
        return JoinToken(self._certificates.fingerprint(trust.signing_ca[0]), secret)

    def sign_saved(self, header: SavedHeader) -> SavedHeader:
        return signed(header, self._keyring.known.cluster_key)

    def new_gossip_key(self, seed: str | None) -> InstallGossipKey:
        secret = self._secret(b"cube-gossip-key", seed, KEY_BYTES)
        sealed = self._seal_envelope(self._keyring.known.cluster_key, GOSSIP_PURPOSE, secret)
        return InstallGossipKey(GossipKey(key_id(secret), sealed))

    def new_ca(self, reason: str = "", replaces: str = "") -> BeginCaRotation:
        trust = self._state().trust
        cluster_id = self._state().cluster_id
        if not trust.ca_certificate_pem:
            raise Unavailable("this cluster has no CA yet")
        cluster_key = self._random_bytes(KEY_BYTES)
        ca_key = self._certificates.make_key()
        ca_pem = self._certificates.make_ca(cluster_id, ca_key, self._state().now_ms)
        sealed = self._seal_envelope(cluster_key, CA_KEY_PURPOSE, ca_key.encode())
        self._keyring.offer(cluster_key)
        return BeginCaRotation(ca_pem, sealed, key_id(cluster_key), reason, replaces)
