"""Gossip packets and their encoding, which is a version byte followed by msgpack.

Decoding arbitrary bytes either returns a packet or raises BadPacket. Every packet, including its
rumours, fits in PACKET_BYTES_MAX. The exception is Sync, which uses the reliable transport. seal.py
defines the envelope around the encoded packet.
"""

from typing import Annotated

import msgspec

from cube.gossip.member import Address, Member, Name, NameOrNone
from cube.model.errors import BadPacket
from cube.model.ids import NodeId

WIRE_VERSION = 1
PACKET_BYTES_MAX = 1_300  # a 1,400-byte datagram minus SEAL_BYTES_MAX
# The member limit bounds memory use and includes dead members. Cube is designed for a few hundred
# nodes.
MEMBERS_MAX = 4_096
# maximum rumours per packet; more would not fit even if they were as small as possible
RUMOURS_MAX = 64

Sequence = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]


NO_NODE = NodeId("")


class Rumour(msgspec.Struct, frozen=True, array_like=True):
    """A partial update about a member.

    If the member is suspected of having failed, `accuser` is the node whose probe went unanswered.
    """

    member: Member
    accuser: NameOrNone = NO_NODE


Rumours = Annotated[tuple[Rumour, ...], msgspec.Meta(max_length=RUMOURS_MAX)]


class Ping(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """A liveness probe. Only `target` responds, with an Ack that has the same sequence number."""

    source: Name
    target: Name
    sequence: Sequence
    rumours: Rumours = ()


class Ack(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The response to a Ping, sent by the target or relayed by another member."""

    source: Name
    sequence: Sequence
    rumours: Rumours = ()


class PingRequest(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """A request to ping `target` on the sender's behalf.

    The recipient replies with an Ack if the target responds in time, and with a Nack otherwise.
    """

    source: Name
    target: Name
    address: Address
    sequence: Sequence
    rumours: Rumours = ()


class Nack(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """The reply to a PingRequest whose target has not responded.

    Receiving a Nack tells the requester that its own network connection works.
    """

    source: Name
    sequence: Sequence
    rumours: Rumours = ()


class Gossip(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """A packet that carries only rumours and needs no response."""

    source: Name
    rumours: Rumours = ()


class Sync(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """The sender's full member list. It is sent reliably, and the peer replies with its own Sync."""

    source: Name
    members: Annotated[tuple[Member, ...], msgspec.Meta(max_length=MEMBERS_MAX)]


Carrier = Ping | Ack | PingRequest | Nack | Gossip  # the packets that have room for rumours
Packet = Carrier | Sync

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Packet] = msgspec.msgpack.Decoder(Packet)
_VERSION = bytes([WIRE_VERSION])


def encode(packet: Packet) -> bytes:
    """Encode a packet as a version byte followed by msgpack."""
    return _VERSION + _encoder.encode(packet)


def decode(data: bytes) -> Packet:
    """Decode a packet. Raise BadPacket for any input that encode() could not have produced."""
    if data[:1] != _VERSION:
        raise BadPacket("gossip packet has an unsupported protocol version")
    try:
        return _decoder.decode(memoryview(data)[1:])
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise BadPacket(f"gossip packet: {error}") from error


def rumour_bytes(rumour: Rumour) -> int:
    """Return the number of bytes that the rumour adds to a packet."""
    return len(_encoder.encode(rumour))
