"""Replicated state for the phased rotation of the cluster's CA and cluster key.

The state records which keys and certificates each node has. It holds everything that a new leader
needs to continue the rotation, except the new cluster key. That key is never written to the Raft
log, because a removed node may have both a copy of the log and the old key.
"""

import enum
import functools
import hashlib

import msgspec

from cube.model.prose import Prose

CA_ID_CHARS = 16
ENVELOPE_VERSION = 2
KEY_ID_BYTES = 4


class RotationPhase(enum.StrEnum):
    """A phase of a CA rotation.

    Each phase starts once all registered nodes have completed the previous phase.
    """

    SPREAD = "spread"  # nodes receive the new cluster key and trust both CAs
    RESEAL = "reseal"  # nodes encrypt with the new key, and all secrets are re-encrypted
    CERTIFY = "certify"  # nodes present a certificate from the new CA


class ResealedValue(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A secret's value, re-encrypted with the new cluster key.

    `was` is the fingerprint that the stored version is expected to have. If the fingerprint differs
    when the command is applied, the version is left unchanged.
    """

    name: str
    version: int
    was: bytes
    data: bytes
    fingerprint: bytes


class CaRotation(msgspec.Struct, frozen=True, kw_only=True):
    """A CA rotation in progress.

    `ca_key_sealed` is encrypted with the new cluster key, whose id is `cluster_key_id`. `actor` and
    `reason` record who requested the rotation and why.
    """

    phase: RotationPhase = RotationPhase.SPREAD
    ca_certificate_pem: str
    ca_key_sealed: bytes
    cluster_key_id: str
    begun_at_ms: int = 0
    actor: str = ""
    reason: Prose = ""
    compromised: bool = (
        False  # the old key was stolen, so site certificates are replaced afterwards
    )

    def __repr__(self) -> str:
        return f"CaRotation({self.phase}, key {self.cluster_key_id})"


class NodeKeyFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The non-secret facts that a node reports about its keys.

    `certificate_key` is a hash of the public key in the node's certificate; this key never changes.
    `ca` is the ca_id() of the certificate's issuer. `cluster_keys` lists the ids of the node's
    cluster keys, starting with the key used for encryption.
    """

    certificate_key: str = ""
    ca: str = ""
    cluster_keys: tuple[str, ...] = ()

    def has_done(self, rotation: CaRotation) -> bool:
        """Return True if this node has completed the rotation's current phase."""
        match rotation.phase:
            case RotationPhase.SPREAD:
                return rotation.cluster_key_id in self.cluster_keys
            case RotationPhase.RESEAL:
                return self.cluster_keys[:1] == (rotation.cluster_key_id,)
            case RotationPhase.CERTIFY:
                return self.ca == ca_id(rotation.ca_certificate_pem)


NO_KEY_FACTS = NodeKeyFacts()


@functools.lru_cache(8)  # cached, because this function is called for every API response
def ca_id(certificate_pem: str) -> str:
    """Return the short hash that identifies a CA in the facts that nodes report."""
    digest = hashlib.sha256(certificate_pem.strip().encode()).hexdigest()
    return digest[:CA_ID_CHARS]


def sealed_with(envelope: bytes) -> str:
    """Return the id of the cluster key that sealed the envelope, or "" if it is malformed."""
    if envelope[:1] != bytes((ENVELOPE_VERSION,)):
        return ""
    return envelope[1 : 1 + KEY_ID_BYTES].hex()
