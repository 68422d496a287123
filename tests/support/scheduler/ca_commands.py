"""Helpers for unit/statemachine/test_ca_commands.py, which other tests use too."""

from cube.model import commands as c
from cube.model.security.rotation import (
    ENVELOPE_VERSION,
)
from cube.model.storage.stored_values import StoredKind

OLD, NEW = "0a0a0a0a", "0b0b0b0b"  # the ids of the old and new cluster keys
HASH = b"h" * 32
BEGIN = c.BeginCaRotation("new ca", bytes.fromhex(f"02{NEW}") + b"key", NEW, "theft")


def sealed(key: str, value: bytes = b"value") -> bytes:
    return bytes((ENVELOPE_VERSION,)) + bytes.fromhex(key) + bytes(28) + value


def secret(key: str, fingerprint: bytes, name: str = "db") -> c.StoreVersion:
    return c.StoreVersion(StoredKind.SECRET, name, sealed(key), 5, fingerprint * 32)
