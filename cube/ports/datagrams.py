"""The transport for gossip: best-effort datagrams and a reliable request-response exchange."""

from collections.abc import Awaitable, Callable
from typing import Protocol

DATAGRAM_BYTES_MAX = 1400  # fits in one Ethernet frame, including headers
EXCHANGE_BYTES_MAX = 4 << 20  # large enough for a full member table of a few thousand nodes


class Datagrams(Protocol):
    """A gossip transport whose addresses are "host:port" strings."""

    async def open(
        self,
        on_packet: Callable[[str, bytes], None],
        on_exchange: Callable[[str, bytes], Awaitable[bytes]],
    ) -> None:
        """Bind the port, or raise Unavailable if it is taken.

        `on_packet(sender, data)` receives each datagram, and `on_exchange(sender, request)` answers
        a peer's exchange. Both run on this event loop.
        """
        ...

    async def close(self) -> None: ...

    def send(self, address: str, data: bytes) -> None:
        """Send a datagram without blocking or raising. It may be lost, duplicated or reordered."""
        ...

    async def exchange(self, address: str, request: bytes, timeout_ms: int) -> bytes:
        """Send a request over TCP and return the response, or raise Unavailable."""
        ...
