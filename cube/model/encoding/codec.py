"""The model's wire format, which is a version byte followed by msgpack.

Unknown fields are ignored. This is safe because a new field keeps its default until every node
supports it (see model.levels).
"""

import struct

import msgspec

from cube.model.commands import Command
from cube.model.errors import BadPacket

FORMAT_VERSION = 1
COMPRESSED = b"\x81"  # the first byte of a command that is compressed
DECOMPRESSED_BYTES_MAX = 16 << 20

_ENCODER = msgspec.msgpack.Encoder(order="deterministic")
_COMMAND_DECODER = msgspec.msgpack.Decoder(Command)


def encode(value: object) -> bytes:
    """Encode a value deterministically, regardless of the order of its mappings."""
    return bytes((FORMAT_VERSION,)) + _ENCODER.encode(value)


def encode_map_head(length: int) -> bytes:
    """Return the version byte and header for a map or struct with `length` fields.

    To encode a large value incrementally, follow this header with the names and values, each
    encoded with encode_part().
    """
    return bytes((FORMAT_VERSION,)) + struct.pack(">BH", 0xDE, length)


def encode_list_head(length: int) -> bytes:
    """Return the header of a nested list with `length` items, for incremental encoding."""
    return struct.pack(">BI", 0xDD, length)


def encode_part(value: object) -> bytes:
    return _ENCODER.encode(value)


def decode[T](data: bytes, decoder: msgspec.msgpack.Decoder[T]) -> T:
    """Decode the output of encode(). Raise BadPacket for any other input."""
    if not data or data[0] != FORMAT_VERSION:
        raise BadPacket(
            f"format version {data[0] if data else 'missing'}, expected {FORMAT_VERSION}"
        )
    return decode_part(memoryview(data)[1:], decoder)


def decode_part[T](data: memoryview | msgspec.Raw, decoder: msgspec.msgpack.Decoder[T]) -> T:
    """Decode the output of encode_part(). Raise BadPacket for any other input."""
    try:
        return decoder.decode(data)
    except (msgspec.MsgspecError, RecursionError, ValueError) as error:
        raise BadPacket(str(error)) from error


def encode_command(command: Command) -> bytes:
    return encode(command)


def decode_command(data: bytes) -> Command:
    """Decode a command, which may be compressed. Raise BadPacket if the data is invalid."""
    if data[:1] == COMPRESSED:
        import lzma

        try:
            data = lzma.LZMADecompressor().decompress(data[1:], DECOMPRESSED_BYTES_MAX)
        except lzma.LZMAError as error:
            raise BadPacket(str(error)) from error
    return decode(data, _COMMAND_DECODER)


def compress_command(data: bytes) -> bytes:
    """Compress an encoded command.

    Unlike zlib, LZMA looks back far enough to find the variables that a job's groups share.
    """
    import lzma

    return COMPRESSED + lzma.compress(data, preset=1)
