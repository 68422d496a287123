"""One-time codes that sign a browser in: `cube ui` fetches one with its token, and the page that it opens
exchanges it for that token.

A code is in the address that is opened, behind `#`: browsers do not send that part, so no log has it. It
stays in their history, where it is worth nothing: it is good once, and for CODE_MS. This node keeps it in
memory, so no other node can exchange it.
"""

from __future__ import annotations

import hashlib
import secrets
from collections import Counter

import msgspec

CODE_MS = 300_000  # a browser may first ask whether the cluster's CA is to be believed
CODES_MAX = 256  # not exchanged yet


class _Waiting(msgspec.Struct, frozen=True):
    token: str
    until_ms: int


class SignInCodes:
    """By the hash of the code: how long a look-up takes must not tell how much of a guess is right."""

    def __init__(self) -> None:
        self._waiting: dict[bytes, _Waiting] = {}

    def make(self, token: str, now_ms: int) -> str:
        if len(self._waiting) >= CODES_MAX:
            # Drop the oldest code of the token with the most, so that a flood displaces only itself.
            counts = Counter(one.token for one in self._waiting.values())
            del self._waiting[max(self._waiting, key=lambda key: counts[self._waiting[key].token])]
        code = secrets.token_urlsafe(32)
        self._waiting[_hash(code)] = _Waiting(token, now_ms + CODE_MS)
        return code

    def take(self, code: str, now_ms: int) -> str | None:
        """The token; None: the code is unknown, was used, or is too old."""
        found = self._waiting.pop(_hash(code), None)
        return found.token if found is not None and now_ms < found.until_ms else None


def _hash(code: str) -> bytes:
    return hashlib.sha256(code.encode(errors="replace")).digest()
