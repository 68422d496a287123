"""The format of log entries: a kind byte, then its content. No pickle.

The kind bytes are the library's, which writes NO_OP itself. Its replicated methods are not used: it
numbers them by their place in a sorted list, so a new release would read old entries wrongly. Here
there is one operation, with opaque bytes.
"""

from __future__ import annotations

import struct

import msgspec

from cube.model.errors import BadPacket

KIND_DATA = 0  # the leader's time at_ms (8 bytes), then the proposer's bytes
KIND_NO_OP = 1  # empty: a new leader's first entry, or a barrier
KIND_MEMBERS = 2  # all voters from this entry on: a msgpack list of addresses
KINDS = frozenset((KIND_DATA, KIND_NO_OP, KIND_MEMBERS))

NO_OP = bytes((KIND_NO_OP,))
_STAMP = struct.Struct(">Bq")
_DATA_PREFIX = bytes((KIND_DATA,))

# More voters make a cluster slower, not safer.
MEMBERS_MAX = 31
ADDRESS_CHARS_MAX = 300


def unstamped(data: bytes) -> bytes:
    """The proposal that is sent to the leader."""
    return _DATA_PREFIX + data


def stamped(proposal: bytes, at_ms: int) -> bytes:
    """The entry that the leader appends at `at_ms`."""
    return _STAMP.pack(KIND_DATA, at_ms) + proposal[1:]


def kind_of(command: bytes) -> int:
    return command[0] if command else -1


def check_data(command: bytes) -> None:
    """Raises BadPacket unless split() can split it."""
    if len(command) < _STAMP.size:
        raise BadPacket("a log entry is shorter than its stamp")


def split(command: bytes) -> tuple[int, bytes]:
    """(at_ms, data) of a KIND_DATA entry. Raises BadPacket."""
    check_data(command)
    _, at_ms = _STAMP.unpack_from(command)
    return at_ms, command[_STAMP.size :]


def encode_members(members: frozenset[str]) -> bytes:
    return bytes((KIND_MEMBERS,)) + msgspec.msgpack.encode(sorted(members))


def decode_members(command: bytes) -> frozenset[str]:
    """Raises BadPacket."""
    try:
        members = msgspec.msgpack.decode(command[1:], type=list[str])
    except (msgspec.MsgspecError, ValueError) as error:
        raise BadPacket(f"a membership entry cannot be read: {error}") from None
    if not 0 < len(members) <= MEMBERS_MAX or any(len(m) > ADDRESS_CHARS_MAX for m in members):
        raise BadPacket("a membership entry is out of bounds")
    return frozenset(members)
