"""The records that go from the sender to the receiver, which stores them as its redo log.

A record is a tuple of a kind, a path and the arguments listed below. None ends a sequence.
"""

import os
import stat
import time
from typing import IO, Any

from cube.volumes.mirror import blocks
from cube.volumes.mirror.blocks import DIGEST_BYTES, NO_DATA, WHOLE, Patch, block_bytes, digest_of
from cube.volumes.mirror.files import Entry, volume_of
from cube.volumes.mirror.index import Row, row_of
from cube.volumes.mirror.records import InvalidRecord, read, write

PUT = "put"  # an Entry, and whether it is changed in place; a sequence of Extents follows
REMOVE = "remove"
RENAME = "rename"  # the new path
ASK = "ask"  # a Row; the receiver replies with the digests of that version's blocks, or None

LARGE_BYTES = 128 << 10  # a larger file is sent as differences, and is not sent while it is busy
CACHED_DIGESTS_BYTES_MAX = 64 << 20  # for 32 GiB of files
CACHED_FILES_MAX = 1_000

_SPECIAL_NAMES = frozenset({b"", b".", b".."})
_ENTRY_TYPES = [list, int, int, int, tuple, int, int, int, int, bytes, dict, int]


def check_record(record: Any) -> None:
    """Raise InvalidRecord unless the record is well formed, and stays within one volume."""
    match record:
        case str(kind), bytes(path), tuple(fields), bool() if kind == PUT and _is_entry(fields):
            paths = {path, *fields[0]}
        case str(kind), bytes(path) if kind == REMOVE:
            paths = {path}
        case str(kind), bytes(old), bytes(new) if kind == RENAME:
            paths = {old, new}
        case str(kind), bytes(path), tuple(row) if kind == ASK and _is_row(row):
            paths = {path}
        case _:
            raise InvalidRecord
    if not all(map(_is_path, paths)) or len(set(map(volume_of, paths))) > 1:
        raise InvalidRecord


def check_extent(extent: Any, size_bytes: int) -> None:
    """Raise InvalidRecord unless the extent is well formed, and is within a file of this size."""
    match extent:
        case int(offset), bytes(data):
            length = len(data)
        case int(offset), int(zeros):
            length = zeros
        case _:
            raise InvalidRecord
    if not 0 <= offset <= offset + length <= size_bytes:
        raise InvalidRecord


def described_row(value: Any) -> tuple[bytes, Row]:
    """Return the path and the row in the receiver's description of one entry."""
    match value:
        case bytes(path), *row if _is_path(path) and _is_row(row):
            return path, Row(*row)
        case _:
            raise InvalidRecord


def _is_path(path: bytes) -> bool:
    return _SPECIAL_NAMES.isdisjoint(path.split(b"/"))


def _is_row(fields: Any) -> bool:
    return len(fields) <= len(Row._fields) and {int, bool}.issuperset(map(type, fields))


def _is_entry(fields: tuple[Any, ...]) -> bool:
    return list(map(type, fields)) == _ENTRY_TYPES and set(map(type, fields[0])) == {bytes}


class RemoteCopy:
    """The Sink for a copy on another host. A `limit_bytes_per_s` of 0 means no limit.

    `compared_bytes` adds up what was read of large files only to find their changes.
    """

    def __init__(self, incoming: IO[bytes], outgoing: IO[bytes]) -> None:
        self._incoming = incoming
        self._outgoing = outgoing
        self._digests: dict[tuple[bytes, Row], bytes] = {}  # of the versions sent last
        self._may_send_at_s = 0.0
        self.limit_bytes_per_s = 0
        self.compared_bytes = 0

    def put(self, entry: Entry, file: int, base: Row | None, patch: Patch | None) -> int:
        is_regular = stat.S_ISREG(entry.mode)
        if is_regular and entry.size_bytes >= LARGE_BYTES:
            self._put_large(entry, file, base, patch)
            return 0
        data = os.pread(file, entry.size_bytes, 0) if is_regular else b""
        digest = int.from_bytes(digest_of(data)[:8], signed=True)
        # Many images run `chown -R` whenever they start, which must not send everything again.
        is_present = bool(digest and base and base.digest == digest)
        self._send((PUT, entry.paths[0], tuple(entry._replace(digest=digest)), is_present))
        if not is_present and data != bytes(len(data)):
            self._send((0, data))
        self._send(None)
        return digest

    def _put_large(self, entry: Entry, file: int, base: Row | None, patch: Patch | None) -> None:
        """Send a file, without the blocks that the copy has, or that can be holes."""
        path = entry.paths[0]
        step = block_bytes(entry.size_bytes)
        old = None
        if base and base.size_bytes >= LARGE_BYTES and block_bytes(base.size_bytes) == step:
            old = patch.base_digests if patch else self.digests(path, base)
            self._digests.pop((path, base), None)
        if base and old is not None and patch is None:
            common = min(base.size_bytes, entry.size_bytes) // step
            patch = Patch(list(blocks.changed_blocks(file, old, step, common)), common, old)
            self.compared_bytes += min(common * step, entry.used_bytes)
        self._send((PUT, path, tuple(entry), old is not None))
        digests_bytes = blocks.block_count(entry.size_bytes) * DIGEST_BYTES
        new = bytearray((old or b"")[:digests_bytes].ljust(digests_bytes, b"\0"))
        may_change = base is not None or entry.stamp < 0  # most files never do, and need no digests
        for number, block in blocks.blocks_of(file, entry.size_bytes, patch or WHOLE):
            place = slice(number * DIGEST_BYTES, (number + 1) * DIGEST_BYTES)
            digest = digest_of(block) if may_change else NO_DATA
            if new[place] != digest or (block and not may_change):
                new[place] = digest
                for extent in blocks.extents_of(number, block, entry.size_bytes):
                    self._send(extent)
        self._send(None)
        if may_change:
            self._remember(path, row_of(entry), bytes(new))

    def remove(self, path: bytes) -> None:
        self._send((REMOVE, path))

    def rename(self, old: bytes, new: bytes) -> None:
        self._send((RENAME, old, new))

    def end_sequence(self) -> None:
        self._send(None)
        self._outgoing.flush()

    def digests(self, path: bytes, row: Row) -> bytes | None:
        if (digests := self._digests.get((path, row))) is not None:
            return digests
        self._send((ASK, path, tuple(row)))
        self._outgoing.flush()
        if (answer := read(self._incoming)) is None:
            return None
        is_complete = len(answer) == blocks.block_count(row.size_bytes) * DIGEST_BYTES
        if not (isinstance(answer, bytes) and is_complete):
            raise InvalidRecord
        self._remember(path, row, answer)
        return answer

    def _remember(self, path: bytes, row: Row, digests: bytes) -> None:
        cache = self._digests
        cache[path, row] = digests
        while (
            len(cache) > CACHED_FILES_MAX
            or sum(map(len, cache.values())) > CACHED_DIGESTS_BYTES_MAX
        ):
            del cache[next(iter(cache))]

    def _send(self, value: object) -> None:
        sent_bytes = write(self._outgoing, value)
        if self.limit_bytes_per_s:
            now_s = time.monotonic()
            # A tenth of a second's credit makes up for sleeps that end late.
            self._may_send_at_s = max(self._may_send_at_s, now_s - 0.1)
            self._may_send_at_s += sent_bytes / self.limit_bytes_per_s
            if self._may_send_at_s > now_s:
                self._outgoing.flush()
                time.sleep(self._may_send_at_s - now_s)
