"""The records that go from the sender to the receiver, which stores them as its redo log.

A record is a tuple of a kind, a path and the arguments listed below. None ends a sequence.
"""

from __future__ import annotations

import hashlib
import itertools
import marshal
import os
import stat
import time
from collections.abc import Iterator
from typing import IO, Any

from cube.volumes.mirror.files import Entry, next_data
from cube.volumes.mirror.index import Row, row_of

PUT = "put"  # an Entry, and whether it is changed in place; a sequence of Extents follows
REMOVE = "remove"
RENAME = "rename"  # the new path
ASK = "ask"  # a Row; the receiver replies with the digests of that version's blocks, or None

LARGE_BYTES = 128 << 10  # a larger file is sent as differences, and is not sent while it is busy
BLOCK_BYTES_MIN = 8192  # a database's page
ZERO_PAGE = bytes(BLOCK_BYTES_MIN)
BLOCKS_MAX = 1 << 20  # a huge file has larger blocks, so that its digests fit into memory
DIGEST_BYTES = 16
CACHED_DIGESTS_BYTES_MAX = 16 << 20
CACHED_FILES_MAX = 1_000
_FORMAT = 4  # of marshal; hosts may have different versions of Python

Extent = tuple[int, bytes | int]  # an offset, and either data or a number of zeros


def write(stream: IO[bytes], value: Any) -> int:
    data = marshal.dumps(value, _FORMAT)
    return stream.write(len(data).to_bytes(4) + data)


def read(stream: IO[bytes]) -> Any:
    """Return the next value. Raise EOFError if it is missing or incomplete."""
    return marshal.loads(stream.read(int.from_bytes(stream.read(4))))


def read_sequence(stream: IO[bytes]) -> Iterator[Any]:
    while (value := read(stream)) is not None:
        yield value


def block_bytes(size_bytes: int) -> int:
    return max(BLOCK_BYTES_MIN, 1 << (size_bytes // BLOCKS_MAX).bit_length())


def blocks_of(file: int, size_bytes: int) -> Iterator[bytes]:
    """Yield the blocks of a file's first `size_bytes`.

    Missing bytes stand for zeros, so a hole is an empty block.
    """
    step = block_bytes(size_bytes)
    data_offset = 0
    for offset in range(0, size_bytes, step):
        if offset + step <= data_offset:
            yield b""
            continue
        block = os.pread(file, min(step, size_bytes - offset), offset)
        if block == bytes(len(block)):
            block = b""
            found = next_data(file, offset + step)
            data_offset = size_bytes if found is None else found
        yield block


def _extents(offset: int, block: bytes) -> Iterator[Extent]:
    """Split a block into data and runs of zeros, so that the copy of a sparse file stays sparse."""
    pages = (block[at : at + BLOCK_BYTES_MIN] for at in range(0, len(block), BLOCK_BYTES_MIN))
    for is_zero, run in itertools.groupby(pages, ZERO_PAGE.startswith):
        data = b"".join(run)
        yield offset, len(data) if is_zero else data
        offset += len(data)


def digest_of(block: bytes) -> bytes:
    return hashlib.sha256(block).digest()[:DIGEST_BYTES] if block else bytes(DIGEST_BYTES)


class RemoteCopy:
    """The Sink for a copy on another host. A `limit_bytes_per_s` of 0 means no limit."""

    def __init__(self, incoming: IO[bytes], outgoing: IO[bytes]) -> None:
        self._incoming = incoming
        self._outgoing = outgoing
        self._digests: dict[tuple[bytes, Row], bytes] = {}  # of the versions sent last
        self._may_send_at_s = 0.0
        self.limit_bytes_per_s = 0

    def put(self, entry: Entry, file: int, base: Row | None) -> int:
        is_regular = stat.S_ISREG(entry.mode)
        if is_regular and entry.size_bytes >= LARGE_BYTES:
            self._put_large(entry, file, base if base and base.size_bytes >= LARGE_BYTES else None)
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

    def _put_large(self, entry: Entry, file: int, base: Row | None) -> None:
        """Send a file, without the blocks that the copy has, or that can be holes."""
        path = entry.paths[0]
        step = block_bytes(entry.size_bytes)
        old = (
            self._digests_of(path, base) if base and block_bytes(base.size_bytes) == step else None
        )
        self._send((PUT, path, tuple(entry), old is not None))
        new = bytearray()
        for number, block in enumerate(blocks_of(file, entry.size_bytes)):
            at = len(new)
            new += digest_of(block) if base else b""
            is_present = (
                old[at : at + DIGEST_BYTES] == new[at:] if old and at < len(old) else not block
            )
            if not is_present:
                offset = number * step
                data = block.ljust(min(step, entry.size_bytes - offset), b"\0")
                for extent in _extents(offset, data):
                    self._send(extent)
        self._send(None)
        if base:
            self._remember(path, row_of(entry), bytes(new))

    def remove(self, path: bytes) -> None:
        self._send((REMOVE, path))

    def rename(self, old: bytes, new: bytes) -> None:
        self._send((RENAME, old, new))

    def end_sequence(self) -> None:
        self._send(None)
        self._outgoing.flush()

    def _digests_of(self, path: bytes, row: Row) -> bytes | None:
        if (digests := self._digests.pop((path, row), None)) is None:
            self._send((ASK, path, tuple(row)))
            self._outgoing.flush()
            digests = read(self._incoming)
        return digests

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
