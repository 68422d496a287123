"""The format of the log's segment files. Pure.

A segment is a header followed by batches. A batch is what one sync writes: a mark, then records. A mark is
written only after everything before it was synced. So a mark tells two kinds of damage apart:

- After the last whole mark, anything may be missing: the power failed before the sync was over. Nobody was
  told of these records, so the whole batch is dropped.
- Before a whole mark, everything was on the disk and may have been acknowledged. Damage there is an error.

A mark has its own offset and the segment's random salt, so neither a command nor an older file can contain
one. When the log is quiet, an empty batch covers the last records.

This is version 3. Version 2, with CRC-32 in place of CRC-32C, can still be read.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator

import msgspec

from cube.raft.storage.files import Checksum, crc32, crc32c

MAGIC = b"CUBELOG3"
_CHECKSUMS: dict[bytes, Checksum] = {MAGIC: crc32c, b"CUBELOG2": crc32}
_SEGMENT = struct.Struct("<8sIQQQ")  # magic, checksum of the rest, number, salt, previous length
_SEGMENT_REST = struct.Struct("<QQQ")
SEGMENT_HEAD_BYTES = _SEGMENT.size
_MARK_MAGIC = b"\xc5\xbeMk"
_MARK = struct.Struct("<4sIQQI")  # magic, checksum of the rest, salt, offset, bytes of the records
_MARK_REST = struct.Struct("<QQI")
_RECORD = struct.Struct("<IIBQQ")  # bytes of the body, its checksum; the body: type, index, term
_CHECKED_FROM = 8  # where in a record its body starts
_FIXED = struct.Struct("<BQQ")  # what every body begins with
# More than an entry of 1 MiB and its head: a longer record is damaged.
RECORD_BYTES_MAX = 4 << 20

ENTRY = 1  # data: the command
TRUNCATE = 2  # entries at `index` and above are gone
HARD = 3  # `index` is the commit index, data the address voted for in `term`
RESET = 4  # the log starts behind (index, term) and holds nothing else

# type, index, term, data
Record = tuple[int, int, int, bytes]


class SegmentHead(msgspec.Struct, frozen=True):
    """`previous_bytes`: the valid length of the segment before this one; a sync of the rest failed.
    `is_appendable`: false for segments of an older version."""

    number: int
    salt: int
    previous_bytes: int
    is_appendable: bool = True


class Damage(Exception):
    """Synced bytes have changed; `offset` is the first of them."""

    def __init__(self, offset: int, problem: str) -> None:
        super().__init__(problem)
        self.offset = offset


class Tail(msgspec.Struct, frozen=True):
    """The end of the whole batches, the start of the last one, and the bytes of a torn one after it."""

    end: int
    last_batch: int
    torn_bytes: int


def encode_head(head: SegmentHead) -> bytes:
    rest = _SEGMENT_REST.pack(head.number, head.salt, head.previous_bytes)
    return MAGIC + struct.pack("<I", crc32c(0, rest)) + rest


def decode_head(data: bytes) -> SegmentHead:
    """Raises Damage."""
    if len(data) < _SEGMENT.size or data[: len(MAGIC)] not in _CHECKSUMS:
        raise Damage(0, "it does not begin like a segment of this version or the one before it")
    magic, checksum, number, salt, previous_bytes = _SEGMENT.unpack_from(data)
    if _CHECKSUMS[magic](0, data[len(MAGIC) + 4 : _SEGMENT.size]) != checksum:
        raise Damage(0, "its header does not match its checksum")
    return SegmentHead(number, salt, previous_bytes, magic == MAGIC)


def encode_record(kind: int, index: int, term: int, data: bytes) -> bytes:
    checksum = crc32c(crc32c(0, _FIXED.pack(kind, index, term)), data)
    return _RECORD.pack(_FIXED.size + len(data), checksum, kind, index, term) + data


def encode_batch(salt: int, offset: int, records: Iterable[bytes]) -> bytes:
    """The batch to write at `offset`."""
    data = b"".join(records)
    rest = _MARK_REST.pack(salt, offset, len(data))
    return _MARK_MAGIC + struct.pack("<I", crc32c(0, rest)) + rest + data


def read_records(data: bytes, salt: int, limit: int | None) -> Iterator[Record | Tail]:
    """Yields all records of a segment's whole batches, then its Tail. `data` is the file, with a valid
    head.

    `limit` is its valid length, if a later segment says so: then all of that must be whole. A batch
    counts as a whole or not at all. Raises Damage.
    """
    checksum = _CHECKSUMS[data[: len(MAGIC)]]
    offset, last_batch = SEGMENT_HEAD_BYTES, 0
    bad = offset  # the first byte after all whole records
    size = len(data) if limit is None else limit
    if size > len(data):
        raise Damage(len(data), f"it ends here, and should have {size} bytes")
    while offset < size and (length := _mark_at(data, offset, salt, checksum)) is not None:
        batch, bad_offset = _batch_at(data, offset + _MARK.size, length, size, checksum)
        if bad_offset is not None:
            bad = bad_offset
            break
        yield from batch
        last_batch, offset = offset, offset + _MARK.size + length
        bad = offset
    if limit is None:
        _expect_torn(data, salt, bad, checksum)
    elif bad != limit:
        raise Damage(bad, f"the next segment shows that it was whole up to {limit}")
    if last_batch == 0:
        # A segment gets its name after its first batch is synced.
        raise Damage(offset, "its first batch is not whole")
    yield Tail(offset, last_batch, 0 if limit is not None else len(data[offset:].rstrip(b"\0")))


def _batch_at(
    data: bytes, offset: int, length: int, size: int, checksum: Checksum
) -> tuple[list[Record], int | None]:
    """The records of a batch, and the offset of the first damaged one."""
    batch: list[Record] = []
    end = offset + length
    while offset < end:
        record, following = _record_at(data, offset, min(end, size), checksum)
        if record is None:
            return batch, offset
        batch.append(record)
        offset = following
    return batch, None


def _expect_torn(data: bytes, salt: int, end: int, checksum: Checksum) -> None:
    """Raises Damage if a later mark shows that the bytes at `end` were synced."""
    later = data.find(_MARK_MAGIC, end)
    while later >= 0:
        if _mark_at(data, later, salt, checksum) is not None:
            raise Damage(end, f"the mark at {later} shows that it was whole once")
        later = data.find(_MARK_MAGIC, later + 1)


def _mark_at(data: bytes, offset: int, salt: int, checksum: Checksum) -> int | None:
    """The length of the records after the mark at `offset`; None without a whole mark."""
    if len(data) - offset < _MARK.size or data[offset : offset + 4] != _MARK_MAGIC:
        return None
    _, expected, found_salt, found_offset, length = _MARK.unpack_from(data, offset)
    if (found_salt, found_offset) != (salt, offset):
        return None
    whole = checksum(0, data[offset + 8 : offset + _MARK.size]) == expected
    return int(length) if whole else None


def _record_at(data: bytes, offset: int, end: int, checksum: Checksum) -> tuple[Record | None, int]:
    """The record at `offset`, None if it is damaged, and its end."""
    if end - offset < _RECORD.size:
        return None, offset
    length, expected, kind, index, term = _RECORD.unpack_from(data, offset)
    start = offset + _CHECKED_FROM
    following = start + length
    if not _FIXED.size <= length <= RECORD_BYTES_MAX or following > end:
        return None, offset
    content_at = start + _FIXED.size
    content = data[content_at:following]
    if checksum(checksum(0, data[start:content_at]), content) != expected:
        return None, offset
    return (kind, index, term, content), following
