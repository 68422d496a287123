"""Encrypt secrets with the cluster key before they are written to the Raft log.

The cluster key itself is never stored in the log.
"""

import os

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from cube.model.errors import BadPacket
from cube.model.security.rotation import ENVELOPE_VERSION, KEY_ID_BYTES
from cube.model.security.trust import key_id

NONCE_BYTES = 12
TAG_BYTES = 16


def seal_envelope(cluster_key: bytes, purpose: str, secret: bytes) -> bytes:
    """Encrypt a secret. open_envelope() needs the same key and purpose to decrypt it.

    The envelope records the key's id (see cube.model.security.rotation.sealed_with).
    """
    nonce = os.urandom(NONCE_BYTES)
    head = bytes((ENVELOPE_VERSION,)) + bytes.fromhex(key_id(cluster_key))
    return head + nonce + AESGCM(cluster_key).encrypt(nonce, secret, head + purpose.encode())


def open_envelope(cluster_key: bytes, purpose: str, envelope: bytes) -> bytes:
    """Decrypt a secret. Raise BadPacket unless it was sealed with this key for this purpose."""
    head_bytes = 1 + KEY_ID_BYTES
    if len(envelope) < head_bytes + NONCE_BYTES + TAG_BYTES or envelope[0] != ENVELOPE_VERSION:
        raise BadPacket("invalid encrypted envelope")
    head = envelope[:head_bytes]
    nonce_end = head_bytes + NONCE_BYTES
    nonce, sealed = envelope[head_bytes:nonce_end], envelope[nonce_end:]
    try:
        return AESGCM(cluster_key).decrypt(nonce, sealed, head + purpose.encode())
    except InvalidTag as error:
        raise BadPacket("not encrypted with this cluster's key for this purpose") from error
