"""Encode and decode the log's segment files, without doing any I/O.

A segment is a header followed by batches. Each sync writes one batch: a marker followed by records.
A marker is written only after everything before it was synced, so markers distinguish two kinds of
damage:

- After the last intact marker, data may be missing if the power failed during the sync. These
  records were never acknowledged, so the whole batch is dropped.
- Before an intact marker, everything was on disk and may have been acknowledged. Damage there is an
  error.

A marker contains its own offset and the segment's random salt, so data from a command or an older
file cannot be mistaken for a marker. When the log is idle, an empty batch is written to confirm the
last records.
"""

import struct
from collections.abc import Iterable, Iterator

import msgspec

from cube.raft.storage.files import crc32c

MAGIC = b"CUBELOG3"
# segment header: magic, checksum of the rest, segment number, salt, valid length of the previous
# segment
_SEGMENT = struct.Struct("<8sIQQQ")
_SEGMENT_REST = struct.Struct("<QQQ")
SEGMENT_HEAD_BYTES = _SEGMENT.size
_MARK_MAGIC = b"\xc5\xbeMk"
# batch marker: magic, checksum of the rest, salt, offset, length of the records
_MARK = struct.Struct("<4sIQQI")
_MARK_REST = struct.Struct("<QQI")
# body length, body checksum, then the start of the body: type, index, term
_RECORD = struct.Struct("<IIBQQ")
_BODY_OFFSET = 8  # offset of the body within a record
_FIXED = struct.Struct("<BQQ")  # fixed prefix of every record body
# This limit exceeds a 1 MiB entry plus its header, so any longer record must be damaged.
RECORD_BYTES_MAX = 4 << 20

ENTRY = 1  # the record's data is the command
TRUNCATE = 2  # removes the entries at `index` and above
HARD = 3  # `index` is the commit index; the data is the address voted for in `term`
RESET = 4  # empties the log, which continues after (index, term)

# type, index, term, data
Record = tuple[int, int, int, bytes]


class SegmentHead(msgspec.Struct, frozen=True):
    """The header of a segment file.

    `previous_bytes` is the valid length of the previous segment; any bytes beyond it failed to
    sync.
    """

    number: int
    salt: int
    previous_bytes: int


class Damage(Exception):
    """Raised when synced bytes are corrupt. `offset` is the position of the first such byte."""

    def __init__(self, offset: int, problem: str) -> None:
        super().__init__(problem)
        self.offset = offset


class Tail(msgspec.Struct, frozen=True):
    """The end of a segment's valid data.

    `end` is the offset at which the complete batches end. `last_batch` is the offset of the last
    complete batch. `torn_bytes` is the size of any partly written batch that follows.
    """

    end: int
    last_batch: int
    torn_bytes: int


def encode_head(head: SegmentHead) -> bytes:
    rest = _SEGMENT_REST.pack(head.number, head.salt, head.previous_bytes)
    return MAGIC + struct.pack("<I", crc32c(0, rest)) + rest


def decode_head(data: bytes) -> SegmentHead:
    """Decode a segment header. Raise Damage if it is invalid."""
    if len(data) < _SEGMENT.size or not data.startswith(MAGIC):
        raise Damage(0, "not a log segment")
    _, checksum, number, salt, previous_bytes = _SEGMENT.unpack_from(data)
    if crc32c(0, data[len(MAGIC) + 4 : _SEGMENT.size]) != checksum:
        raise Damage(0, "its header has an invalid checksum")
    return SegmentHead(number, salt, previous_bytes)


def encode_record(kind: int, index: int, term: int, data: bytes) -> bytes:
    checksum = crc32c(crc32c(0, _FIXED.pack(kind, index, term)), data)
    return _RECORD.pack(_FIXED.size + len(data), checksum, kind, index, term) + data


def encode_batch(salt: int, offset: int, records: Iterable[bytes]) -> bytes:
    """Encode `records` as a batch to be written at `offset`."""
    data = b"".join(records)
    rest = _MARK_REST.pack(salt, offset, len(data))
    return _MARK_MAGIC + struct.pack("<I", crc32c(0, rest)) + rest + data


def read_records(data: bytes, salt: int, limit: int | None) -> Iterator[Record | Tail]:
    """Yield the records of a segment's complete batches, followed by the segment's Tail.

    `data` is the whole file and must have a valid header. `limit` is the valid length recorded by
    the next segment, if any. Raise Damage unless everything up to `limit` is intact. A batch is
    read either entirely or not at all.
    """
    offset = SEGMENT_HEAD_BYTES
    last_batch = 0
    bad = offset  # first byte after the intact records
    size = len(data) if limit is None else limit
    if size > len(data):
        raise Damage(len(data), f"the file is truncated, expected {size} bytes")
    while offset < size and (length := _mark_at(data, offset, salt)) is not None:
        batch, bad_offset = _batch_at(data, offset + _MARK.size, length, size)
        if bad_offset is not None:
            bad = bad_offset
            break
        yield from batch
        last_batch, offset = offset, offset + _MARK.size + length
        bad = offset
    if limit is None:
        _expect_torn(data, salt, bad)
    elif bad != limit:
        raise Damage(bad, f"the next segment shows that it was intact up to {limit}")
    if last_batch == 0:
        # A segment file gets its final name only after its first batch is synced.
        raise Damage(offset, "its first batch is incomplete")
    yield Tail(offset, last_batch, 0 if limit is not None else len(data[offset:].rstrip(b"\0")))


def _batch_at(data: bytes, offset: int, length: int, size: int) -> tuple[list[Record], int | None]:
    """Return the records of a batch and the offset of the first damaged record, if any."""
    batch: list[Record] = []
    end = offset + length
    while offset < end:
        record, following = _record_at(data, offset, min(end, size))
        if record is None:
            return batch, offset
        batch.append(record)
        offset = following
    return batch, None


def _expect_torn(data: bytes, salt: int, end: int) -> None:
    """Raise Damage if a later batch marker shows that the bytes at `end` had been synced."""
    later = data.find(_MARK_MAGIC, end)
    while later >= 0:
        if _mark_at(data, later, salt) is not None:
            raise Damage(end, f"the marker at byte {later} shows that this data had been synced")
        later = data.find(_MARK_MAGIC, later + 1)


def _mark_at(data: bytes, offset: int, salt: int) -> int | None:
    """Return the length of the records after the batch marker at `offset`.

    Return None if the marker is invalid.
    """
    if len(data) - offset < _MARK.size or data[offset : offset + 4] != _MARK_MAGIC:
        return None
    _, expected, found_salt, found_offset, length = _MARK.unpack_from(data, offset)
    if (found_salt, found_offset) != (salt, offset):
        return None
    is_intact = crc32c(0, data[offset + 8 : offset + _MARK.size]) == expected
    return int(length) if is_intact else None


def _record_at(data: bytes, offset: int, end: int) -> tuple[Record | None, int]:
    """Return the record at `offset` (None if it is damaged) and the offset of its end."""
    if end - offset < _RECORD.size:
        return None, offset
    length, expected, kind, index, term = _RECORD.unpack_from(data, offset)
    start = offset + _BODY_OFFSET
    following = start + length
    if not _FIXED.size <= length <= RECORD_BYTES_MAX or following > end:
        return None, offset
    content_at = start + _FIXED.size
    content = data[content_at:following]
    if crc32c(crc32c(0, data[start:content_at]), content) != expected:
        return None, offset
    return (kind, index, term, content), following
