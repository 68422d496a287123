"""File checksums and positional writes.

New files use CRC-32C, which processors support in hardware: a 2 KB record takes 0.5 µs instead of
2.5 µs. Files from before release 0.2.0 use CRC-32. They must remain readable, because 0.2.0 leaves
them on disk until its next snapshot and compaction. Only this module imports google_crc32c.
"""

from __future__ import annotations

import os
import zlib
from collections.abc import Callable

import google_crc32c

# A function that takes the checksum so far (initially 0) and more bytes, and returns the updated
# checksum.
Checksum = Callable[[int, bytes], int]

crc32c: Checksum = google_crc32c.extend


def crc32(before: int, data: bytes) -> int:
    return zlib.crc32(data, before)


def write_all(fd: int, data: bytes | memoryview, offset: int) -> None:
    """Write all of `data` at `offset`. May raise OSError after a partial write."""
    view = memoryview(data)
    while view:
        written = os.pwrite(fd, view, offset)
        offset += written
        view = view[written:]
