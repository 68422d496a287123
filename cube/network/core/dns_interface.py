"""The interface for receiving DNS queries from tasks and sending queries upstream."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Protocol

# Takes the packet, the client's address and whether it came over TCP. Returns the reply, or None
# for no reply.
Answer = Callable[[bytes, str, bool], Awaitable[bytes | None]]


class NameServer(Protocol):
    async def listen(self, address: str, handler: Answer) -> None:
        """Start answering UDP and TCP queries on this address, and stop on any previous address.

        Raise Unavailable if the address cannot be bound.
        """
        ...

    async def ask(self, server: str, packet: bytes, *, is_tcp: bool) -> bytes:
        """Send the packet to a server and return the reply.

        Raise Unavailable if no reply arrives within a few seconds.
        """
        ...

    def upstreams(self) -> tuple[str, ...]:
        """Return the addresses of this host's upstream name servers."""
        ...

    async def close(self) -> None: ...
