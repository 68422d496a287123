"""The interface for receiving DNS queries from tasks and sending queries upstream."""

from collections.abc import Awaitable, Callable
from typing import Protocol

# A callback that takes the packet, the client's address and whether the packet came over TCP. It
# returns the reply, or None to send no reply.
Answer = Callable[[bytes, str, bool], Awaitable[bytes | None]]


class NameServer(Protocol):
    async def listen(self, address: str, handler: Answer) -> None:
        """Start answering UDP and TCP queries on this address.

        Stop listening on the previous address, if any. Raise Unavailable if the new address cannot
        be bound.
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

    def search_domains(self) -> tuple[str, ...]:
        """Return this host's DNS search domains."""
        ...

    async def close(self) -> None: ...
