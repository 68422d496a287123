"""Questions for names, as packets: from tasks, and to those who know the other names."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Protocol

# (packet, address of who asks, over TCP) → the answer; None: there is none.
Answer = Callable[[bytes, str, bool], Awaitable[bytes | None]]


class NameServer(Protocol):
    async def listen(self, address: str, answer: Answer) -> None:
        """Questions that come to this address are answered, over UDP and TCP; to another one before, no
        longer. Raises Unavailable."""
        ...

    async def ask(self, server: str, packet: bytes, *, is_tcp: bool) -> bytes:
        """Its answer to this very packet. Raises Unavailable, after a few seconds at the latest."""
        ...

    def upstreams(self) -> tuple[str, ...]:
        """Whom this host asks."""
        ...

    async def close(self) -> None: ...
