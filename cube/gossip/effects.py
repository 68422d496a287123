"""The effects that the gossip state machine asks its I/O loop to perform.

Each effect is performed once, in order. A failed effect is never fatal.
"""

import msgspec

from cube.gossip.member import Member
from cube.gossip.packets import Packet


class Send(msgspec.Struct, frozen=True):
    """A best-effort datagram whose encoded size is at most PACKET_BYTES_MAX."""

    address: str
    packet: Packet


class Exchange(msgspec.Struct, frozen=True):
    """A packet to send over the reliable transport, expecting a response.

    The response is passed to on_answer(). Failures are ignored.
    """

    address: str
    packet: Packet
    timeout_ms: int


class MemberChanged(msgspec.Struct, frozen=True):
    """A notification that the local view of a member has changed.

    `before` is None for a new member, and `after` is None for a forgotten one. Changes to
    statistics alone are not reported, because consumers poll for them.
    """

    before: Member | None
    after: Member | None


Effect = Send | Exchange | MemberChanged
