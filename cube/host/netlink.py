"""Exchange messages with the kernel (netlink(7)).

This module imports only the standard library, to keep the process of cube.host.interfaces small.
"""

import os
import socket
import struct
from collections.abc import Iterator

READ_BYTES = 1 << 16
DUMP = 0x300  # the flag that asks for all objects

_HEADER = struct.Struct("=IHHII")  # length, type, flags, sequence, sender's pid
_ATTRIBUTE = struct.Struct("=HH")  # length, type
_TYPE_MASK = 0x3FFF  # the other bits of an attribute's type are flags
_REQUEST = 0x1
_ERROR = 2
_DONE = 3


def ask(family: int, kind: int, flags: int, body: bytes) -> Iterator[bytes]:
    """Send a request once iteration begins, and yield the answers' bodies. May raise OSError."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, family) as kernel:
        kernel.send(_HEADER.pack(_HEADER.size + len(body), kind, _REQUEST | flags, 0, 0) + body)
        while True:
            for answer_kind, _, answer in messages(kernel.recv(READ_BYTES)):
                if answer_kind in (_ERROR, _DONE):
                    if code := -struct.unpack_from("=i", answer)[0]:
                        raise OSError(code, os.strerror(code))
                    return
                yield answer


def messages(data: bytes) -> Iterator[tuple[int, int, bytes]]:
    """Yield the type, sender's pid and body of each message."""
    offset = 0
    while offset + _HEADER.size <= len(data):
        length, kind, _, _, sender_pid = _HEADER.unpack_from(data, offset)
        if length < _HEADER.size:
            return
        yield kind, sender_pid, data[offset + _HEADER.size : offset + length]
        offset += _aligned(length)


def attributes(data: bytes) -> dict[int, bytes]:
    """Return the values of the attributes in `data`, by type."""
    values = {}
    offset = 0
    while offset + _ATTRIBUTE.size <= len(data):
        length, kind = _ATTRIBUTE.unpack_from(data, offset)
        if length < _ATTRIBUTE.size:
            break
        values[kind & _TYPE_MASK] = data[offset + _ATTRIBUTE.size : offset + length]
        offset += _aligned(length)
    return values


def attribute(kind: int, value: bytes) -> bytes:
    """Encode an attribute whose length is a multiple of four."""
    return _ATTRIBUTE.pack(_ATTRIBUTE.size + len(value), kind) + value


def _aligned(length: int) -> int:
    return (length + 3) & ~3
