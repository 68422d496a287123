"""Shrink 64-bit little-endian ELF programs and libraries in memory, without a linker.

The `strip` tool rearranges the remaining data, which breaks libraries that come from wheels. These
functions leave all data at its original offset.
"""

import struct
from collections.abc import Iterator

MAGIC = b"\x7fELF\x02\x01"
_SECTION_DYNAMIC = 6
_SECTION_DYNSYM = 11
_NEEDED, _IGNORED = 1, 21  # dynamic tags: DT_NEEDED, and DT_DEBUG, which only debuggers read
_GLOBAL, _WEAK = 1, 2  # ELF symbol bindings; a weak symbol is allowed to be missing at run time


def strip(data: bytes) -> bytes:
    """Return the file without its trailing debug symbols and section table.

    Both are stored after the segments that are loaded into memory.
    """
    start, size, count = *struct.unpack_from("<Q", data, 32), *struct.unpack_from("<HH", data, 54)
    end = start + size * count
    for at in range(start, end, size):
        offset, _, _, length = struct.unpack_from("<QQQQ", data, at + 8)
        end = max(end, offset + length)
    stripped = bytearray(data[:end])
    struct.pack_into("<Q", stripped, 40, 0)
    struct.pack_into("<HH", stripped, 60, 0, 0)
    return bytes(stripped)


def forget_library(data: bytes, name: bytes) -> bytes:
    """Return the file with one library dependency removed.

    `name` is part of the library's file name. Afterwards, calling any function from that library
    terminates the process.
    """
    patched = bytearray(data)
    for kind, offset, size, strings in _sections(data):
        if kind == _SECTION_DYNAMIC:
            for at in range(offset, offset + size, 16):
                tag, value = struct.unpack_from("<QQ", data, at)
                if tag == _NEEDED and name in _text(data, strings + value):
                    struct.pack_into("<Q", patched, at, _IGNORED)
        elif kind == _SECTION_DYNSYM:
            for at in range(offset, offset + size, 24):
                binding = data[at + 4] >> 4
                section = struct.unpack_from("<H", data, at + 6)[0]
                text = _text(data, strings + struct.unpack_from("<I", data, at)[0])
                if section == 0 and binding == _GLOBAL and text.startswith(b"scipy_"):
                    patched[at + 4] = _WEAK << 4 | data[at + 4] & 15
    return bytes(patched)


def _sections(data: bytes) -> Iterator[tuple[int, int, int, int]]:
    """Yield each section's type, offset and size, and the offset of its string table."""
    start, size, count = *struct.unpack_from("<Q", data, 40), *struct.unpack_from("<HH", data, 58)
    headers = [struct.unpack_from("<IIQQQQI", data, start + size * n) for n in range(count)]
    for _, kind, _, _, offset, length, link in headers:
        yield kind, offset, length, headers[link][4] if link < count else 0


def _text(data: bytes, at: int) -> bytes:
    return data[at : data.index(b"\0", at)]
