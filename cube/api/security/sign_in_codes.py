"""One-time codes that sign a browser in.

`cube ui` uses its token to request a code, and opens a page that exchanges the code for that token.
The code is passed in the URL's fragment. Browsers never send the fragment, so the code does not
appear in any log. The code does stay in the browser's history, but it works only once and expires
after `CODE_LIFETIME_MS`. Codes are kept in this node's memory, so other nodes must forward them.
"""

import hashlib
import secrets
from collections import Counter

import msgspec

CODE_LIFETIME_MS = 300_000  # long enough for the user to answer the browser's certificate warning
CODE_CHARS = 43  # 32 random bytes in Base64
CODES_MAX = 256  # maximum number of unredeemed sign-in codes


class _Waiting(msgspec.Struct, frozen=True):
    token: str
    until_ms: int


class SignInCodes:
    """The unredeemed sign-in codes, keyed by hash so that lookup timing reveals nothing about a code."""

    def __init__(self) -> None:
        self._waiting: dict[bytes, _Waiting] = {}

    def make(self, token: str, now_ms: int) -> str:
        if len(self._waiting) >= CODES_MAX:
            # Find the token with the most codes and drop its oldest code, so that a client that
            # floods the table evicts only its own codes.
            counts = Counter(pending.token for pending in self._waiting.values())
            del self._waiting[max(self._waiting, key=lambda key: counts[self._waiting[key].token])]
        code = secrets.token_urlsafe(32)
        self._waiting[_hash(code)] = _Waiting(token, now_ms + CODE_LIFETIME_MS)
        return code

    def take(self, code: str, now_ms: int) -> str | None:
        """Redeem a code and return its token, or None if the code is unknown, used or expired."""
        found = self._waiting.pop(_hash(code), None)
        return found.token if found is not None and now_ms < found.until_ms else None


def _hash(code: str) -> bytes:
    return hashlib.sha256(code.encode(errors="replace")).digest()
