"""The format of log entries: one byte for the kind of entry, followed by the content.

Pickle is not used. The kind bytes are the same as in PySyncObj, which writes NO_OP entries itself.
PySyncObj's replicated methods are not used either. PySyncObj numbers them in sorted order, so a
release that added a method would misread old entries. Instead there is a single operation that
carries opaque bytes.
"""

import struct

import msgspec

from cube.model.errors import BadPacket

KIND_DATA = 0  # contains the leader's timestamp (8 bytes), followed by the proposed data
KIND_NO_OP = 1  # has no content; used for a new leader's first entry and for barriers
KIND_MEMBERS = 2  # contains a msgpack list of the addresses of all voters as of this entry
KINDS = frozenset((KIND_DATA, KIND_NO_OP, KIND_MEMBERS))

NO_OP = bytes((KIND_NO_OP,))
_STAMP = struct.Struct(">Bq")
_DATA_PREFIX = bytes((KIND_DATA,))

# Adding voters beyond this limit makes a cluster slower, not safer.
MEMBERS_MAX = 31
ADDRESS_CHARS_MAX = 300


def unstamped(data: bytes) -> bytes:
    """Encode data as a proposal for the leader, without a timestamp."""
    return _DATA_PREFIX + data


def stamped(proposal: bytes, at_ms: int) -> bytes:
    """Convert a proposal into the log entry that the leader appends at `at_ms`."""
    return _STAMP.pack(KIND_DATA, at_ms) + proposal[1:]


def kind_of(command: bytes) -> int:
    return command[0] if command else -1


def check_data(command: bytes) -> None:
    """Raise BadPacket if the data entry is too short to contain a timestamp."""
    if len(command) < _STAMP.size:
        raise BadPacket("a log entry is shorter than its timestamp")


def split(command: bytes) -> tuple[int, bytes]:
    """Split a KIND_DATA entry into (at_ms, data), or raise BadPacket."""
    check_data(command)
    _, at_ms = _STAMP.unpack_from(command)
    return at_ms, command[_STAMP.size :]


def encode_members(members: frozenset[str]) -> bytes:
    return bytes((KIND_MEMBERS,)) + msgspec.msgpack.encode(sorted(members))


def decode_members(command: bytes) -> frozenset[str]:
    """Decode the voters of a membership entry, or raise BadPacket."""
    try:
        members = msgspec.msgpack.decode(command[1:], type=list[str])
    except (msgspec.MsgspecError, ValueError) as error:
        raise BadPacket(f"a membership entry cannot be read: {error}") from None
    if not 0 < len(members) <= MEMBERS_MAX or any(len(m) > ADDRESS_CHARS_MAX for m in members):
        raise BadPacket("a membership entry is out of bounds")
    return frozenset(members)
