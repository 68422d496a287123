"""Value types for keys, tokens and certificates. Encryption and signing live in cube.trust.

Secrets are held as bytes in structs whose repr hides them. The Raft log contains only hashes of
tokens and sealed keys (the CA's key and the gossip keys). A sealed value is encrypted with the
cluster key. The cluster key itself is never written to the log.
"""

import enum
import hashlib
import hmac
import re

import msgspec

from cube.model.ids import ClusterId, NodeId
from cube.model.security.join_tokens import JoinTokenRecord
from cube.model.security.rotation import CaRotation, RotationPhase

KEY_BYTES = 32  # size of an AES-256 key, and also of an API token's secret
# the secret in [cluster] secret_file must be long enough to resist offline guessing
SHARED_SECRET_CHARS_MIN = 32
SHARED_SECRET_CHARS_MAX = 1_024
JOIN_SECRET_BYTES = 16  # a 128-bit secret cannot be guessed through a rate-limited endpoint
HASH_BYTES = 32  # size of a SHA-256 digest
TOKEN_KEY_BYTES = 32  # size of the Ed25519 key that verifies tickets signed with an API token
TOKEN_ID_CHARS = 8  # length of a token id in hex digits; the id is not secret
# maximum number of API tokens per cluster; tokens are issued to people and pipelines, not to tasks
TOKENS_MAX = 1_000
TOKEN_USE_STEP_MS = 600_000  # a token's use is written to the log at most this often
GOSSIP_KEYS_MAX = 4  # enough for the current key, the next key and the key being retired
REMOVED_NODES_MAX = 10_000  # same as the limit on nodes (cube.statemachine.handlers.nodes)
DESCRIPTION_CHARS_MAX = 200
PEM_CHARS_MAX = 16_384
SEALED_BYTES_MAX = 4_096  # maximum size of an encrypted key; a P-256 key needs a tenth of this

NODE_CERTIFICATE_MS = 90 * 86_400_000
CA_CERTIFICATE_DAYS = 20 * 365
BACKDATE_MS = 3_600_000  # margin for clock skew when comparing times with a certificate's lifetime
# Certificates are backdated by this much, because the issuer's clock may be ahead and the
# verifier's clock behind. Do not increase this value, because some systems reject certificates that
# are valid for more than 825 days.
VALID_BEFORE_ISSUE_MS = 365 * 86_400_000

_JOIN_TOKEN = re.compile(r"CUBE-1-([0-9a-f]{64})-([0-9a-f]{32})")
_API_TOKEN = re.compile(r"cube_([0-9a-f]{8})_([0-9a-f]{64})")
_NODE_URI = re.compile(r"cube://([!-.0-~]{1,64})/([a-z]{1,16})/([!-.0-~]{1,64})")


class TokenRole(enum.StrEnum):
    """The role of an API token. Each role includes the permissions of the roles before it."""

    METRICS = "metrics"
    VIEWER = "viewer"
    DEPLOYER = "deployer"
    OPERATOR = "operator"


class NodeRole(enum.StrEnum):
    """The role stated in a certificate.

    Every agent has the `node` role. Certificates do not say which nodes are voters; only Raft
    tracks that.
    """

    NODE = "node"


class TokenRecord(msgspec.Struct, frozen=True, kw_only=True):
    """An API token without its secret.

    `expires_at_ms` uses the leader's clock and is None if the token never expires. `key` verifies
    tickets signed with the secret.
    """

    id: str
    hash: bytes  # SHA-256 of the secret
    role: TokenRole
    created_at_ms: int = 0
    expires_at_ms: int | None = None
    description: str = ""
    key: bytes = b""
    app: str = ""  # the application that the token is restricted to (see cube.model.security.apps)
    made_by: str = ""  # actor that created the token, if it is known
    used_at_ms: int = 0  # the last use, up to TOKEN_USE_STEP_MS too early; 0 if none is known

    def __repr__(self) -> str:
        return f"TokenRecord({self.id}, {self.role})"

    def is_expired(self, now_ms: int) -> bool:
        return self.expires_at_ms is not None and now_ms >= self.expires_at_ms


class GossipKey(msgspec.Struct, frozen=True):
    """A gossip key as stored in the log, sealed with the cluster key. `id` is its key_id()."""

    id: str
    sealed: bytes

    def __repr__(self) -> str:
        return f"GossipKey({self.id})"


class TrustState(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster's replicated CA, keys and tokens.

    The manager writes all fields except `removed_nodes`, which is updated by applying RemoveNode.

    `gossip_in_use` is the id of one of `gossip_keys`, unless there are no keys. The last gossip key
    is the newest; while older ones remain, a rotation is in progress. `removed_nodes` maps each
    removed id to its removal time on the leader's clock. A removed id can never rejoin.
    """

    ca_certificate_pem: str = ""
    ca_key_sealed: bytes = b""
    gossip_keys: tuple[GossipKey, ...] = ()
    gossip_in_use: str = ""
    gossip_changed_index: int = 0  # index of the log entry that last changed the keys
    tokens: dict[str, TokenRecord] = {}
    removed_nodes: dict[NodeId, int] = {}
    join_tokens: tuple[JoinTokenRecord, ...] = ()  # oldest first
    # id of the cluster key currently used for encryption; empty for the cluster's first key
    cluster_key_id: str = ""
    # the rotation of the CA and cluster key that is in progress, if any
    rotation: CaRotation | None = None
    # the previous CA; anyone who has its key may still present certificates signed by it
    former_ca_pem: str = ""
    # A theft was reported during a rotation, so the thief may have that rotation's keys too. The
    # leader begins another rotation when that one ends.
    is_rotation_due: bool = False
    former_images: tuple[str, ...] = ()  # emptied repositories; see ClusterState.is_own_name

    def __repr__(self) -> str:
        return f"TrustState({len(self.tokens)} tokens, {len(self.gossip_keys)} gossip keys)"

    @property
    def signing_ca(self) -> tuple[str, bytes]:
        """Return the certificate and sealed key of the CA that currently signs node certificates."""
        if self.rotation is not None and self.rotation.phase is RotationPhase.CERTIFY:
            return self.rotation.ca_certificate_pem, self.rotation.ca_key_sealed
        return self.ca_certificate_pem, self.ca_key_sealed

    @property
    def admits_nodes(self) -> bool:
        """Return True if new nodes can join.

        During a CA rotation, new nodes cannot join until all existing nodes trust the new CA. They
        also cannot join while the newest CA may be stolen.
        """
        if self.is_rotation_due:
            return False
        return self.rotation is None or self.rotation.phase is RotationPhase.CERTIFY

    @property
    def trusted_cas(self) -> tuple[str, ...]:
        """Return the CA certificates that are trusted to identify nodes, newest first."""
        coming = () if self.rotation is None else (self.rotation.ca_certificate_pem,)
        return (*coming, self.ca_certificate_pem) if self.ca_certificate_pem else ()

    @property
    def outgoing_ca_pem(self) -> str:
        """Return the CA that is being retired, or an empty string if there is none.

        This CA no longer signs certificates for new nodes.
        """
        return self.former_ca_pem if self.rotation is None else self.ca_certificate_pem

    def is_removed(self, node_id: NodeId) -> bool:
        return node_id in self.removed_nodes


NO_TRUST = TrustState()


class NodeKeys(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The keys that a node stores locally (mode 0600) and passes to nodes that it admits.

    The cluster key is the only secret that is not in the log. The gossip key in use comes first.
    During a rotation, `other_cluster_key` holds the next or previous cluster key, which is used
    only to decrypt.
    """

    cluster_key: bytes
    gossip_keys: tuple[bytes, ...]
    other_cluster_key: bytes | None = None

    @property
    def cluster_keys(self) -> tuple[bytes, ...]:
        """Return the cluster keys, starting with the one used for sealing."""
        other = self.other_cluster_key
        return (self.cluster_key,) if other is None else (self.cluster_key, other)

    def __repr__(self) -> str:
        return f"NodeKeys({len(self.gossip_keys)} gossip keys)"

    def __post_init__(self) -> None:
        keys = (*self.cluster_keys, *self.gossip_keys)
        if not self.gossip_keys or len(self.gossip_keys) > GOSSIP_KEYS_MAX:
            raise ValueError(
                f"expected 1 to {GOSSIP_KEYS_MAX} gossip keys, got {len(self.gossip_keys)}"
            )
        if any(len(key) != KEY_BYTES for key in keys):
            raise ValueError(f"a key must be {KEY_BYTES} bytes long")


class NodeCertificate(msgspec.Struct, frozen=True, kw_only=True):
    """A parsed node certificate. `fingerprint` is the hex SHA-256 of its DER encoding."""

    cluster_id: ClusterId
    node_id: NodeId
    role: NodeRole
    serial: int
    fingerprint: str
    not_before_ms: int
    not_after_ms: int

    def renew_at_ms(self) -> int:
        """Return the time to renew the certificate, which is halfway through its lifetime.

        Renewing this early leaves time to notice failed renewals.
        """
        return self.not_after_ms - NODE_CERTIFICATE_MS // 2

    def is_issued_in_future(self, now_ms: int) -> bool:
        """Return True if the issuer's clock was ahead when the certificate was issued.

        Such a certificate may not be valid yet, and it expires later than it should.
        """
        return now_ms < self.not_after_ms - NODE_CERTIFICATE_MS - BACKDATE_MS


class JoinToken(msgspec.Struct, frozen=True):
    """The token that an operator copies to a new host so that the host can join the cluster.

    `fingerprint` is the hex SHA-256 of the CA's DER encoding. The new host verifies the fingerprint
    before sending `secret`.
    """

    fingerprint: str
    secret: bytes

    def __repr__(self) -> str:
        return f"JoinToken({self.fingerprint[:8]}…)"


class ApiToken(msgspec.Struct, frozen=True):
    id: str
    secret: bytes

    def __repr__(self) -> str:
        return f"ApiToken({self.id})"


class CertificateIdentity(msgspec.Struct, frozen=True):
    """The identity encoded in a certificate's subject alternative name."""

    cluster_id: ClusterId
    role: NodeRole
    node_id: NodeId


def secret_hash(secret: bytes) -> bytes:
    """Hash a secret for storage.

    A single round of hashing is enough, because the secrets are long and random.
    """
    return hashlib.sha256(secret).digest()


def secret_matches(secret: bytes, stored_hash: bytes) -> bool:
    """Compare a secret with a stored hash in constant time. An empty hash never matches."""
    return len(stored_hash) == HASH_BYTES and hmac.compare_digest(secret_hash(secret), stored_hash)


def key_id(key: bytes) -> str:
    """Return an id of 8 hex digits that reveals nothing about the key."""
    return hashlib.blake2b(key, digest_size=4, person=b"cube-key-id").hexdigest()


def shared_join_secret(shared: bytes) -> bytes:
    """Derive the join token's secret from the shared `[cluster] secret_file`."""
    return hashlib.blake2b(shared, digest_size=JOIN_SECRET_BYTES, person=b"cube-join").digest()


def shared_envelope_key(shared: bytes) -> bytes:
    """Derive the key that encrypts the hosts' bootstrap messages before a CA exists."""
    return hashlib.blake2b(shared, digest_size=KEY_BYTES, person=b"cube-bootstrap").digest()


def format_join_token(token: JoinToken) -> str:
    """Format a join token as `CUBE-1-<sha256 of the CA>-<secret>`, in lower-case hex."""
    return f"CUBE-1-{token.fingerprint}-{token.secret.hex()}"


def parse_join_token(text: str) -> JoinToken:
    """Parse a join token, or raise ValueError with a message that omits the token."""
    text = text.strip()
    match = _JOIN_TOKEN.fullmatch(text)
    if match is not None:
        return JoinToken(match[1], bytes.fromhex(match[2]))
    if text.startswith("cube_"):
        raise ValueError("this is an API token; create a join token with `cube cluster join-token`")
    if re.match(r"CUBE-(?!1-)\d+-", text):
        raise ValueError("this join token is from another version of Cube")
    if text.startswith("CUBE-1-"):
        length = len("CUBE-1-") + 2 * HASH_BYTES + 1 + 2 * JOIN_SECRET_BYTES
        problem = (
            f"it has {len(text)} characters, not {length}"
            if len(text) != length
            else ("only 0-9, a-f and - may follow CUBE-1-")
        )
        raise ValueError(f"this join token is damaged: {problem}; copy the whole token again")
    raise ValueError("a join token begins with CUBE-1-; create one with `cube cluster join-token`")


def format_api_token(token: ApiToken) -> str:
    return f"cube_{token.id}_{token.secret.hex()}"


def parse_api_token(text: str) -> ApiToken:
    """Parse an API token, or raise ValueError with a message that omits the token."""
    match = _API_TOKEN.fullmatch(text)
    if match is None:
        raise ValueError("an API token has the form cube_<8 hex digits>_<64 hex digits>")
    return ApiToken(match[1], bytes.fromhex(match[2]))


def node_uri(identity: CertificateIdentity) -> str:
    """Return the certificate's subject alternative name, `cube://<cluster>/node/<node id>`."""
    return f"cube://{identity.cluster_id}/{identity.role}/{identity.node_id}"


def parse_node_uri(text: str) -> CertificateIdentity:
    """Parse a node's URI into its identity, or raise ValueError."""
    match = _NODE_URI.fullmatch(text)
    if match is None:
        raise ValueError("not the name of a Cube node")
    return CertificateIdentity(ClusterId(match[1]), NodeRole(match[2]), NodeId(match[3]))


class NodeToken(enum.StrEnum):
    """The names of the API tokens that Cube writes into a node's data directory.

    A lock-out finds these tokens by name, so the values must never change.
    """

    FIRST_OPERATOR = "first operator"
    RESTORED_OPERATOR = "made by a restore"


class RevokeTokens(msgspec.Struct, frozen=True, tag="tokens_revoke"):
    """A command that atomically revokes all join tokens and all API tokens not listed in `keep`."""

    keep: tuple[str, ...]
