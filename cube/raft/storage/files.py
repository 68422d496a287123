"""File checksums and positional writes.

The checksum is CRC-32C, which processors support in hardware: a 2 KB record takes 0.5 µs instead of
CRC-32's 2.5 µs. Only this module imports google_crc32c.
"""

import os
from collections.abc import Callable

import google_crc32c

# Takes the checksum so far (initially 0) and more bytes, and returns the updated checksum.
crc32c: Callable[[int, bytes], int] = google_crc32c.extend


def write_all(fd: int, data: bytes | memoryview, offset: int) -> None:
    """Write all of `data` at `offset`. May raise OSError after a partial write."""
    view = memoryview(data)
    while view:
        written = os.pwrite(fd, view, offset)
        offset += written
        view = view[written:]
