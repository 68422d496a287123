"""Packets of the domain name system, as far as answers of our own need them. Source: RFC 1035, 6891.

It knows no names. Any bytes are read or refused, never more: what comes in is a container's.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence

import msgspec

HEADER_BYTES = 12
NAME_BYTES_MAX = 255
LABEL_BYTES_MAX = (
    63  # a longer one is a pointer, and there is nothing before a question to point to
)
UDP_BYTES = 512  # what an asker takes that says nothing of it
# What we send, however much an asker says it takes: goes through every tunnel in one piece (RFC 9715).
UDP_BYTES_MAX = 1232
TCP_BYTES_MAX = 65_535
ADDITIONAL_MAX = (
    8  # records behind a question: one that tells how much is taken, perhaps a signature
)
TTL_S = 5  # a service's address stays; tasks come and go
_IN = 1
_ITSELF = b"\xc0\x0c"  # the name that was asked for


class RecordType(enum.IntEnum):
    """Types of records that we have."""

    A = 1
    PTR = 12
    SRV = 33
    ANY = 255


class Code(enum.IntEnum):
    NO_ERROR = 0
    BAD_FORMAT = 1
    FAILED = 2  # askers try again
    NO_SUCH_NAME = 3
    NOT_IMPLEMENTED = 4
    BAD_VERSION = 16  # of the extension


class Question(msgspec.Struct, frozen=True, gc=False):
    """`name`: in lower case, without the last dot; a dot within a label is written `\\.`. `end`: where what
    is behind the question begins."""

    name: str
    kind: int
    is_internet: bool
    end: int


class Extension(msgspec.Struct, frozen=True, gc=False):
    """What an asker says of itself (EDNS). `size` 0: nothing."""

    size: int = 0
    version: int = 0
    is_dnssec: bool = False


_PLAIN = Extension()


def read(packet: bytes) -> Question | Code | None:
    """None: no question, and nothing to answer. A code: the answer is refusal(packet, code)."""
    if len(packet) < HEADER_BYTES or packet[2] & 0x80:
        return None
    if packet[2] & 0x78:
        return Code.NOT_IMPLEMENTED
    if packet[4:6] != b"\0\1":
        return Code.BAD_FORMAT
    labels, at = [], HEADER_BYTES
    while at < len(packet) and packet[at]:
        size = packet[at]
        if size > LABEL_BYTES_MAX:
            return Code.BAD_FORMAT
        labels.append(packet[at + 1 : at + 1 + size])
        at += size + 1
    end = at + 5
    if end > len(packet) or at + 1 - HEADER_BYTES > NAME_BYTES_MAX:
        return Code.BAD_FORMAT
    if any(b"." in label for label in labels):
        labels = [label.replace(b".", b"\\.") for label in labels]
    name = b".".join(labels).decode("latin-1").lower()
    kind = packet[at + 1] << 8 | packet[at + 2]
    return Question(name, kind, packet[at + 3 : end] == b"\0\1", end)


def extension(packet: bytes, question: Question) -> Extension | None:
    """None: what is behind the question cannot be read."""
    if packet[6:10] != bytes(4):
        return None  # a question brings no answers
    count, at, found = packet[10] << 8 | packet[11], question.end, _PLAIN
    if count > ADDITIONAL_MAX:
        return None
    for _ in range(count):
        start = at
        while at < len(packet) and 0 < packet[at] <= LABEL_BYTES_MAX:
            at += packet[at] + 1
        if at >= len(packet):
            return None
        is_root = at == start and not packet[at]
        at += 2 if packet[at] else 1  # a pointer ends a name as well
        if at + 10 > len(packet):
            return None
        if packet[at : at + 2] == b"\0\x29":
            if not is_root or found.size:
                return None  # there is one at most, of no name
            size = max(UDP_BYTES, packet[at + 2] << 8 | packet[at + 3])
            found = Extension(size, packet[at + 5], bool(packet[at + 6] & 0x80))
        at += 10 + (packet[at + 8] << 8 | packet[at + 9])
        if at > len(packet):
            return None
    return found


def refusal(packet: bytes, code: Code) -> bytes:
    """Without the question: it may not be one."""
    return packet[:2] + bytes([0x80 | packet[2] & 0x79, 0x80 | code]) + bytes(8)


def reply(
    packet: bytes,
    question: Question,
    code: Code,
    records: Sequence[bytes] = (),
    *,
    is_tcp: bool = False,
) -> bytes:
    """As many of the records as the asker takes, begun elsewhere with each question; where that is not all,
    it is told to ask again over TCP."""
    client = extension(packet, question)
    if client is None:
        return refusal(packet, Code.BAD_FORMAT)
    if client.version:
        code, records = Code.BAD_VERSION, ()
    asked = packet[HEADER_BYTES : question.end]
    more = b""
    if client.size:
        flags = b"\x80\0" if client.is_dnssec else b"\0\0"
        size = UDP_BYTES_MAX.to_bytes(2, "big")
        more = b"\0\0\x29" + size + bytes([code >> 4, 0]) + flags + b"\0\0"
    size_max = TCP_BYTES_MAX if is_tcp else min(client.size or UDP_BYTES, UDP_BYTES_MAX)
    room = size_max - HEADER_BYTES - len(asked) - len(more)
    sent: list[bytes] = []
    first = (packet[0] << 8 | packet[1]) % len(records) if records else 0
    for at in range(first, first + len(records)):
        record = records[at % len(records)]
        room -= len(record)
        if room < 0:
            break
        sent.append(record)
    is_cut = len(sent) < len(records) and not is_tcp
    head = bytes([0x84 | is_cut << 1 | packet[2] & 1, 0x80 | code & 15, 0, 1])
    counts = len(sent).to_bytes(2, "big") + bytes([0, 0, 0, bool(more)])
    return b"".join((packet[:2], head, counts, asked, *sent, more))


def address_record(address: str) -> bytes:
    return _record(RecordType.A, octets(address))


def pointer_record(name: str) -> bytes:
    return _record(RecordType.PTR, _encoded(name))


def service_record(name: str, port: int) -> bytes:
    """All have the same priority and weight."""
    return _record(RecordType.SRV, bytes(4) + port.to_bytes(2, "big") + _encoded(name))


def octets(address: str) -> bytes:
    return bytes([int(octet) for octet in address.split(".")])


def _record(kind: RecordType, content: bytes) -> bytes:
    head = kind.to_bytes(2, "big") + _IN.to_bytes(2, "big") + TTL_S.to_bytes(4, "big")
    return _ITSELF + head + len(content).to_bytes(2, "big") + content


def _encoded(name: str) -> bytes:
    labels = [label.encode("latin-1") for label in name.split(".")]
    return b"".join([bytes([len(label)]) + label for label in labels]) + b"\0"
