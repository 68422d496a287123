"""The source of all random values that are stored in the cluster state."""

import random
import secrets
import uuid


def new_id() -> str:
    """Return a random UUID string, for use as a node or cluster id."""
    return str(uuid.uuid4())


def short_id() -> str:
    """Return 16 random hex digits, for use as a job id, a command id or a plan's random seed."""
    return secrets.token_hex(8)


def new_rng() -> random.Random:
    """Return a new, system-seeded random generator for timing jitter and peer selection."""
    return random.Random(secrets.randbits(64))


def secret(length: int) -> bytes:
    """Return cryptographically secure random bytes for keys and tokens."""
    return secrets.token_bytes(length)
