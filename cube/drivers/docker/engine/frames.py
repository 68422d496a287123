"""Parse the engine's output streams: HTTP chunks, and the stdout and stderr frames inside them."""

import struct

HEADER = struct.Struct(">BxxxL")
STREAMS = {1: "stdout", 2: "stderr"}
FRAME_BYTES_MAX = 1 << 20  # the engine writes 16 KiB (logs) or 32 KiB (exec) at a time
SIZE_CHARS_MAX = 18  # a chunk's size line: 64 bits in hex, plus CRLF


class Frames:
    """An incremental parser that yields (stream, data). `rest` holds an incomplete frame."""

    def __init__(self) -> None:
        self.rest = b""

    def feed(self, more: bytes) -> list[tuple[str, bytes]]:
        """Add data and return the frames that are now complete. Raise ValueError if it is invalid."""
        frames: list[tuple[str, bytes]] = []
        data = self.rest + more
        at = 0
        while (start := at + HEADER.size) <= len(data):
            kind, size = HEADER.unpack_from(data, at)
            if kind > max(STREAMS) or size > FRAME_BYTES_MAX:
                raise ValueError(f"invalid frame from the engine: {data[at:start]!r}")
            if start + size > len(data):
                break
            at = start + size
            if kind in STREAMS and size:
                frames.append((STREAMS[kind], data[start:at]))
        self.rest = data[at:]
        return frames


def terminal_entries(chunks: list[bytes]) -> list[tuple[str, bytes]]:
    """Split the unframed log of a container with a terminal into lines.

    Each log entry is one HTTP chunk, but a proxy may join several. The carriage returns that the
    terminal adds are removed.
    """
    entries = []
    for chunk in chunks:
        *lines, rest = chunk.split(b"\n")
        entries += [("stdout", line.removesuffix(b"\r") + b"\n") for line in lines]
        if rest:
            entries.append(("stdout", rest))
    return entries


class Chunks:
    """An incremental parser for a chunked HTTP body.

    The engine sends one chunk per log line, and h11 is ten times slower at parsing chunks.
    `is_complete` is set when the last chunk arrives.
    """

    def __init__(self) -> None:
        self._rest = b""
        self.is_complete = False

    def feed(self, more: bytes) -> list[bytes]:
        """Add data and return the chunks that are now complete. Raise ValueError if it is invalid."""
        chunks: list[bytes] = []
        data = self._rest + more
        at = 0
        while (end := data.find(b"\r\n", at, at + SIZE_CHARS_MAX)) >= 0:
            size = int(data[at:end], 16)
            if not 0 <= size <= FRAME_BYTES_MAX:
                raise ValueError(f"invalid chunk from the engine: {data[at:end]!r}")
            self.is_complete = size == 0
            start = end + 2
            if self.is_complete or start + size + 2 > len(data):
                break
            chunks.append(data[start : start + size])
            at = start + size + 2
        else:
            if len(data) - at >= SIZE_CHARS_MAX:
                raise ValueError("invalid chunk from the engine")
        self._rest = data[at:]
        return chunks
