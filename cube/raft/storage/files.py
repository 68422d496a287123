"""Writing at an offset, and the checksums of files.

New files have CRC-32C, for which processors have an instruction: a record of 2 KB costs 0.5 µs, not
2.5. Files of older versions have CRC-32 and can still be read. Only this module imports google_crc32c.
"""

from __future__ import annotations

import os
import zlib
from collections.abc import Callable

import google_crc32c

# (checksum of the bytes before, or 0; more bytes) → checksum of all
Checksum = Callable[[int, bytes], int]

crc32c: Checksum = google_crc32c.extend


def crc32(before: int, data: bytes) -> int:
    return zlib.crc32(data, before)


def write_all(fd: int, data: bytes | memoryview, offset: int) -> None:
    """Writes all of `data` at `offset`. Raises OSError, perhaps after a part."""
    view = memoryview(data)
    while view:
        written = os.pwrite(fd, view, offset)
        offset += written
        view = view[written:]
