"""Decide which forwarded connections are audited. This module does no I/O.

A browser or a connection pool opens hundreds of connections, which would crowd out the other audit
events. Equal connections are therefore recorded once in each period.
"""

from collections.abc import Hashable

PERIOD_MS = 600_000
REMEMBERED_MAX = 1_000  # forgetting a connection only causes another audit event


class RecentTunnels:
    """The kinds of connections that were audited in the last PERIOD_MS."""

    def __init__(self) -> None:
        self._audited_at_ms: dict[Hashable, int] = {}

    def is_due(self, kind: Hashable, now_ms: int) -> bool:
        """Return True if a connection of this kind must be audited now, and assume that it is."""
        audited_at_ms = self._audited_at_ms.get(kind)
        if audited_at_ms is not None and now_ms - audited_at_ms < PERIOD_MS:
            return False
        self._audited_at_ms.pop(kind, None)
        self._audited_at_ms[kind] = now_ms
        if len(self._audited_at_ms) > REMEMBERED_MAX:
            del self._audited_at_ms[next(iter(self._audited_at_ms))]
        return True
