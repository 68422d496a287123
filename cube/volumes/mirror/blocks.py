"""Divide a large file into blocks, and find those that differ from another version's digests."""

import hashlib
import itertools
import os
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from cube.volumes.mirror.files import next_data, write_at

BLOCK_BYTES_MIN = 8192  # a database's page
ZERO_PAGE = bytes(BLOCK_BYTES_MIN)
BLOCKS_MAX = 1 << 20  # a huge file has larger blocks, so that its digests fit into memory
DIGEST_BYTES = 16
NO_DATA = bytes(DIGEST_BYTES)  # the digest of a block of zeros, whatever its length
CHUNK_BYTES = 256 << 10  # reading each block alone would take twice as long

Extent = tuple[int, bytes | int]  # an offset, and either data or a number of zeros


class Patch(NamedTuple):
    """The blocks that may differ from another version's: `numbers`, and all from `rest` on."""

    numbers: list[int]
    rest: int
    base_digests: bytes  # those of the other version


WHOLE = Patch([], 0, b"")


def block_bytes(size_bytes: int) -> int:
    return max(BLOCK_BYTES_MIN, 1 << (size_bytes // BLOCKS_MAX).bit_length())


def block_count(size_bytes: int) -> int:
    return -(-size_bytes // block_bytes(size_bytes))


def digest_of(block: bytes | memoryview) -> bytes:
    return hashlib.sha256(block).digest()[:DIGEST_BYTES] if block else NO_DATA


def _pieces(file: int, start: int, end: int, piece_bytes: int) -> Iterator[bytes]:
    """Yield a range of a file in pieces. Missing bytes stand for zeros, so a hole is empty."""
    data_offset = 0
    for offset in range(start, end, piece_bytes):
        if offset + piece_bytes <= data_offset:
            yield b""
            continue
        piece = os.pread(file, min(piece_bytes, end - offset), offset)
        if piece == bytes(len(piece)):
            piece = b""
            found = next_data(file, offset + piece_bytes)
            data_offset = end if found is None else found
        yield piece


def blocks_of(file: int, size_bytes: int, patch: Patch) -> Iterator[tuple[int, bytes]]:
    """Yield the number and the data of each block of the patch. A block of zeros is empty."""
    step = block_bytes(size_bytes)
    for number in patch.numbers:
        yield number, next(_pieces(file, number * step, size_bytes, step))
    yield from enumerate(_pieces(file, patch.rest * step, size_bytes, step), patch.rest)


def _digests_by_chunk(file: int, step: int, end: int) -> Iterator[bytes]:
    """Yield the digests of the blocks before the offset `end`, several at a time."""
    chunk_bytes = max(step, CHUNK_BYTES)
    zeros = bytes(step)
    chunks = _pieces(file, 0, end, chunk_bytes)
    for offset, chunk in zip(range(0, end, chunk_bytes), chunks, strict=True):
        view = memoryview(chunk)
        starts = range(0, min(chunk_bytes, end - offset), step)
        blocks = (view[start : start + step] for start in starts)
        yield b"".join(NO_DATA if zeros.startswith(one) else digest_of(one) for one in blocks)


def digests_of(file: int, size_bytes: int) -> bytes:
    return b"".join(_digests_by_chunk(file, block_bytes(size_bytes), size_bytes))


def changed_blocks(file: int, old: bytes, step: int, count: int) -> Iterator[int]:
    """Yield the numbers of those of the first `count` blocks whose digests differ from `old`."""
    start = 0
    for new in _digests_by_chunk(file, step, count * step):
        if not old.startswith(new, start):
            for at in range(0, len(new), DIGEST_BYTES):
                if not old.startswith(new[at : at + DIGEST_BYTES], start + at):
                    yield (start + at) // DIGEST_BYTES
        start += len(new)


def extents_of(number: int, block: bytes, size_bytes: int) -> Iterator[Extent]:
    """Split a file's block into data and runs of zeros, so that a sparse file stays sparse."""
    step = block_bytes(size_bytes)
    offset = number * step
    block = block.ljust(min(step, size_bytes - offset), b"\0")
    pages = (block[at : at + BLOCK_BYTES_MIN] for at in range(0, len(block), BLOCK_BYTES_MIN))
    for is_zero, run in itertools.groupby(pages, ZERO_PAGE.startswith):
        data = b"".join(run)
        yield offset, len(data) if is_zero else data
        offset += len(data)


def write_extents(file: int, extents: Iterable[Extent]) -> None:
    for offset, data in extents:
        if isinstance(data, int):
            _erase(file, offset, offset + data)
        else:
            write_at(file, data, offset)


def _erase(file: int, offset: int, end: int) -> None:
    """Overwrite the data in a range with zeros, without filling its holes."""
    while (start := next_data(file, offset)) is not None and start < end:
        offset = start + os.pwrite(file, ZERO_PAGE[: end - start], start)
