"""The envelope around gossip packets, applied by the I/O loop outside the state machine."""

from typing import Protocol

# maximum size of the envelope, which holds the key id, sender, epoch, counter, nonce and tag
SEAL_BYTES_MAX = 100


class Seal(Protocol):
    """An envelope for gossip packets.

    An implementation may authenticate packets, so that those from outside the cluster are rejected.
    """

    def seal(self, data: bytes) -> bytes:
        """Wrap `data` in an envelope, adding at most SEAL_BYTES_MAX bytes."""
        ...

    def open(self, data: bytes) -> bytes:
        """Return the payload of a sealed packet. Raise BadPacket for any other input."""
        ...

    def on_greeting(self, sender: str) -> None:
        """Make later packets acceptable to a member that has restarted and is rejecting them."""
        ...
