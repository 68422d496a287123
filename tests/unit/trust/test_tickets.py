"""Tests for the signing keys that are derived from token secrets."""

from cube.model.security.trust import TOKEN_KEY_BYTES
from cube.trust.adapters.tickets import Ed25519Tickets, token_key

SECRET = b"s" * 32


def test_token_key_derivation_never_changes() -> None:
    """Keys are stored in the log, so changing the derivation would invalidate every existing token."""
    assert len(token_key(SECRET)) == TOKEN_KEY_BYTES
    assert (
        token_key(SECRET).hex()
        == "2d15db62ea832deeffd1d7780cc9b9e0cb30e8c4cfa6dc1a7b9c91624b6c386a"
    )
    assert SECRET not in token_key(SECRET)


def test_ticket_signature_verifies_only_for_the_right_key_and_message() -> None:
    signer = Ed25519Tickets()
    signature = signer.sign(SECRET, b"this")
    key = token_key(SECRET)
    assert signer.is_signed(key, b"this", signature)
    assert not signer.is_signed(key, b"that", signature)
    assert not signer.is_signed(key, b"this", signer.sign(b"x" * 32, b"this"))
    for bad_key, bad in ((b"", signature), (b"short", signature), (key, b""), (key, b"x" * 64)):
        assert not signer.is_signed(bad_key, b"this", bad)
