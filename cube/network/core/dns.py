"""Parse DNS queries and build replies (RFC 1035, RFC 6891).

This module covers only the parts of DNS that Cube's resolver needs, and does not resolve names.
Packets come from untrusted containers, so any input must be either parsed or rejected.
"""

import enum
from collections.abc import Sequence

import msgspec

HEADER_BYTES = 12
NAME_BYTES_MAX = 255
LABEL_BYTES_MAX = 63  # a larger value is a compression pointer, which a question cannot contain
UDP_BYTES = 512  # reply size limit for clients without EDNS
# Maximum size of a UDP reply, regardless of the client's limit. A reply of this size passes through
# any tunnel unfragmented (RFC 9715).
UDP_BYTES_MAX = 1232
TCP_BYTES_MAX = 65_535
# maximum number of additional records per query; a query typically has an EDNS record and perhaps a
# signature
ADDITIONAL_MAX = 8
TTL_S = 5  # keep the TTL short, because task addresses change even though service addresses do not
_IN = 1
_QUERY_NAME_POINTER = b"\xc0\x0c"  # compression pointer to the queried name


class RecordType(enum.IntEnum):
    """The DNS record types that the resolver supports."""

    A = 1
    PTR = 12
    SRV = 33
    ANY = 255


class Code(enum.IntEnum):
    NO_ERROR = 0
    BAD_FORMAT = 1
    FAILED = 2  # SERVFAIL, which makes clients retry
    NO_SUCH_NAME = 3
    NOT_IMPLEMENTED = 4
    REFUSED = 5
    BAD_VERSION = 16  # unsupported EDNS version


class Question(msgspec.Struct, frozen=True, gc=False):
    """The question section of a DNS query.

    `name` is in lower case without the trailing dot, and dots within a label are escaped with a
    backslash. `end` is the offset just past the question.
    """

    name: str
    kind: int
    is_internet: bool
    end: int


class Extension(msgspec.Struct, frozen=True, gc=False):
    """A client's EDNS options. `size` is 0 if the query has no EDNS record."""

    size: int = 0
    version: int = 0
    is_dnssec: bool = False


_NO_EDNS = Extension()


def read(packet: bytes) -> Question | Code | None:
    """Parse a query's question section.

    Return None if the packet is not a query and needs no reply. Return a Code if the query should
    be rejected with `error_reply`.
    """
    if len(packet) < HEADER_BYTES or packet[2] & 0x80:
        return None
    if packet[2] & 0x78:
        return Code.NOT_IMPLEMENTED
    if packet[4:6] != b"\0\1":
        return Code.BAD_FORMAT
    labels = []
    offset = HEADER_BYTES
    while offset < len(packet) and packet[offset]:
        size = packet[offset]
        if size > LABEL_BYTES_MAX:
            return Code.BAD_FORMAT
        labels.append(packet[offset + 1 : offset + 1 + size])
        offset += size + 1
    end = offset + 5
    if end > len(packet) or offset + 1 - HEADER_BYTES > NAME_BYTES_MAX:
        return Code.BAD_FORMAT
    if any(b"." in label for label in labels):
        labels = [label.replace(b".", b"\\.") for label in labels]
    name = b".".join(labels).decode("latin-1").lower()
    kind = packet[offset + 1] << 8 | packet[offset + 2]
    return Question(name, kind, packet[offset + 3 : end] == b"\0\1", end)


def extension(packet: bytes, question: Question) -> Extension | None:
    """Parse the query's EDNS options, or return None if the remaining records are malformed."""
    if packet[6:10] != bytes(4):
        return None  # a query must not contain answer or authority records
    count = packet[10] << 8 | packet[11]
    offset = question.end
    options = _NO_EDNS
    if count > ADDITIONAL_MAX:
        return None
    for _ in range(count):
        start = offset
        while offset < len(packet) and 0 < packet[offset] <= LABEL_BYTES_MAX:
            offset += packet[offset] + 1
        if offset >= len(packet):
            return None
        is_root = offset == start and not packet[offset]
        offset += 2 if packet[offset] else 1  # a compression pointer also ends a name
        if offset + 10 > len(packet):
            return None
        if packet[offset : offset + 2] == b"\0\x29":
            if not is_root or options.size:
                return None  # only one EDNS record is allowed, and its name must be the root
            size = max(UDP_BYTES, packet[offset + 2] << 8 | packet[offset + 3])
            options = Extension(size, packet[offset + 5], bool(packet[offset + 6] & 0x80))
        offset += 10 + (packet[offset + 8] << 8 | packet[offset + 9])
        if offset > len(packet):
            return None
    return options


def code_of(reply: bytes) -> int:
    """Return a reply's response code. A reply that is too short counts as a failure."""
    return reply[3] & 15 if len(reply) >= HEADER_BYTES else Code.FAILED


def error_reply(packet: bytes, code: Code) -> bytes:
    """Build an error reply that omits the question, which may be malformed."""
    return packet[:2] + bytes([0x80 | packet[2] & 0x79, 0x80 | code]) + bytes(8)


def truncated_reply(packet: bytes) -> bytes:
    """Build a reply without answers that makes the client repeat its query over TCP."""
    return packet[:2] + bytes([0x82 | packet[2] & 0x79, 0x80]) + packet[4:]


def reply(
    packet: bytes,
    question: Question,
    code: Code,
    records: Sequence[bytes] = (),
    *,
    is_tcp: bool = False,
    is_ordered: bool = False,
) -> bytes:
    """Build a reply with as many records as fit the client's size limit.

    The order of the records rotates with the query's id, unless `is_ordered` is True. If some do
    not fit, a UDP reply is marked as truncated so that the client retries over TCP.
    """
    client = extension(packet, question)
    if client is None:
        return error_reply(packet, Code.BAD_FORMAT)
    if client.version:
        code = Code.BAD_VERSION
        records = ()
    question_bytes = packet[HEADER_BYTES : question.end]
    edns_record = b""
    if client.size:
        flags = b"\x80\0" if client.is_dnssec else b"\0\0"
        size = UDP_BYTES_MAX.to_bytes(2, "big")
        edns_record = b"\0\0\x29" + size + bytes([code >> 4, 0]) + flags + b"\0\0"
    size_max = TCP_BYTES_MAX if is_tcp else min(client.size or UDP_BYTES, UDP_BYTES_MAX)
    free_bytes = size_max - HEADER_BYTES - len(question_bytes) - len(edns_record)
    sent: list[bytes] = []
    first = (packet[0] << 8 | packet[1]) % len(records) if records and not is_ordered else 0
    for offset in range(first, first + len(records)):
        record = records[offset % len(records)]
        free_bytes -= len(record)
        if free_bytes < 0:
            break
        sent.append(record)
    is_truncated = len(sent) < len(records) and not is_tcp
    head = bytes([0x84 | is_truncated << 1 | packet[2] & 1, 0x80 | code & 15, 0, 1])
    counts = len(sent).to_bytes(2, "big") + bytes([0, 0, 0, bool(edns_record)])
    return b"".join((packet[:2], head, counts, question_bytes, *sent, edns_record))


def address_record(address: str) -> bytes:
    return _record(RecordType.A, octets(address))


def pointer_record(name: str) -> bytes:
    return _record(RecordType.PTR, _encoded(name))


def service_record(name: str, port: int) -> bytes:
    """Build an SRV record. All such records have the same priority and weight."""
    return _record(RecordType.SRV, bytes(4) + port.to_bytes(2, "big") + _encoded(name))


def octets(address: str) -> bytes:
    return bytes([int(octet) for octet in address.split(".")])


def _record(kind: RecordType, content: bytes) -> bytes:
    head = kind.to_bytes(2, "big") + _IN.to_bytes(2, "big") + TTL_S.to_bytes(4, "big")
    return _QUERY_NAME_POINTER + head + len(content).to_bytes(2, "big") + content


def _encoded(name: str) -> bytes:
    labels = [label.encode("latin-1") for label in name.split(".")]
    return b"".join([bytes([len(label)]) + label for label in labels]) + b"\0"
