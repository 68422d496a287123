"""The cluster gets another CA and another cluster key, phase by phase: what the state has of it, and how
it tells which keys and certificates a node has.

All that is needed to go on is in the state, so that whoever leads can, except the new cluster key: that
is in no log, because a node that was removed may have a copy of it and the old key.
"""

from __future__ import annotations

import enum
import functools
import hashlib

import msgspec

CA_ID_CHARS = 16
ENVELOPE_VERSION = 2  # 1 has no key id; see sealed_with()
KEY_ID_BYTES = 4


class RotationPhase(enum.StrEnum):
    """Each begins once every registered node has done what the one before asks of it."""

    SPREAD = "spread"  # has the new cluster key, and trusts both CAs
    RESEAL = "reseal"  # seals with the new key; all secrets are sealed with it
    CERTIFY = "certify"  # shows a certificate of the new CA


class ResealedValue(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The same value of a secret in another envelope. `was`: the fingerprint that it has now; another
    value under this version since then stays as it is."""

    name: str
    version: int
    was: bytes
    data: bytes
    fingerprint: bytes


class CaRotation(msgspec.Struct, frozen=True, kw_only=True):
    """`ca_key_sealed`: with the new cluster key, whose id is `cluster_key_id`. `actor`, `reason`: who
    wanted it, and why."""

    phase: RotationPhase = RotationPhase.SPREAD
    ca_certificate_pem: str
    ca_key_sealed: bytes
    cluster_key_id: str
    begun_at_ms: int = 0
    actor: str = ""
    reason: str = ""
    compromised: bool = (
        False  # the old key was stolen, so site certificates are replaced afterwards
    )

    def __repr__(self) -> str:
        return f"CaRotation({self.phase}, key {self.cluster_key_id})"


class NodeKeyFacts(msgspec.Struct, frozen=True, kw_only=True):
    """What a node says of its keys; nothing of it is secret. `certificate_key`: a hash of the public key
    in its certificate, which never changes. `ca`: ca_id() of who issued the certificate.
    `cluster_keys`: ids of the cluster keys that it has, the one that it seals with first."""

    certificate_key: str = ""
    ca: str = ""
    cluster_keys: tuple[str, ...] = ()

    def has_done(self, rotation: CaRotation) -> bool:
        """The phase asks nothing more of this node."""
        match rotation.phase:
            case RotationPhase.SPREAD:
                return rotation.cluster_key_id in self.cluster_keys
            case RotationPhase.RESEAL:
                return self.cluster_keys[:1] == (rotation.cluster_key_id,)
            case RotationPhase.CERTIFY:
                return self.ca == ca_id(rotation.ca_certificate_pem)


NO_KEY_FACTS = NodeKeyFacts()


@functools.lru_cache(8)  # it is in each answer of the API
def ca_id(certificate_pem: str) -> str:
    """A CA's name in the facts of nodes."""
    digest = hashlib.sha256(certificate_pem.strip().encode()).hexdigest()
    return digest[:CA_ID_CHARS]


def sealed_with(envelope: bytes) -> str:
    """The id of the cluster key that it is sealed with; empty for one of before keys were renewed."""
    if envelope[:1] != bytes((ENVELOPE_VERSION,)):
        return ""
    return envelope[1 : 1 + KEY_ID_BYTES].hex()
