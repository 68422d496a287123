"""Sign tickets with Ed25519 keys derived from an API token's secret.

The token's holder signs a ticket. Any node can verify the signature with the public key from the
log, but cannot forge a signature.
"""

import hashlib

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric import ed25519

SEED_BYTES = 32


def _private_key(secret: bytes) -> ed25519.Ed25519PrivateKey:
    seed = hashlib.blake2b(secret, digest_size=SEED_BYTES, person=b"cube-ticket").digest()
    return ed25519.Ed25519PrivateKey.from_private_bytes(seed)


def token_key(secret: bytes) -> bytes:
    """Return the public key derived from the token's secret. It does not reveal the secret."""
    return _private_key(secret).public_key().public_bytes_raw()


class Ed25519Tickets:
    """The Ed25519 implementation of ports.trust.TicketSigner."""

    def sign(self, secret: bytes, message: bytes) -> bytes:
        return _private_key(secret).sign(message)

    def is_signed(self, key: bytes, message: bytes, signature: bytes) -> bool:
        try:
            ed25519.Ed25519PublicKey.from_public_bytes(key).verify(signature, message)
        except InvalidSignature, ValueError:
            return False
        return True
