"""Parse the engine's multiplexed streams: 8-byte headers, each followed by stdout or stderr."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from typing import Any

import requests

HEADER = struct.Struct(">BxxxL")
STREAMS = {1: "stdout", 2: "stderr"}
CHUNK_BYTES = 64 * 1024
FRAME_BYTES_MAX = 1 << 20  # the engine writes 16 KiB (logs) or 32 KiB (exec) at a time
SIZE_CHARS_MAX = 18  # a chunk's size line: 64 bits in hex, plus CRLF


class Frames:
    """An incremental parser that yields (stream, data). `rest` holds an incomplete frame."""

    def __init__(self) -> None:
        self.rest = b""

    def feed(self, more: bytes) -> list[tuple[str, bytes]]:
        """Add data and return the frames that are now complete. Raise ValueError if it is invalid."""
        frames: list[tuple[str, bytes]] = []
        data, at = self.rest + more, 0
        while (start := at + HEADER.size) <= len(data):
            kind, size = HEADER.unpack_from(data, at)
            if kind > max(STREAMS) or size > FRAME_BYTES_MAX:
                raise ValueError(f"not a frame of the engine's: {data[at:start]!r}")
            if start + size > len(data):
                break
            at = start + size
            if kind in STREAMS and size:
                frames.append((STREAMS[kind], data[start:at]))
        self.rest = data[at:]
        return frames


def read_entries(
    response: requests.Response, *, has_tty: bool
) -> Iterator[list[tuple[str, bytes]]]:
    """Yield batches of (stream, data) from a container's log or an exec's output.

    Each batch holds everything that has arrived so far. Raise ValueError if the data is invalid or
    ends in the middle of a frame.
    """
    chunks = _chunks(response)
    return map(_terminal_entries, chunks) if has_tty else _framed(chunks)


def _framed(chunks: Iterable[list[bytes]]) -> Iterator[list[tuple[str, bytes]]]:
    frames = Frames()
    for batch in chunks:
        yield frames.feed(b"".join(batch))
    if frames.rest:
        raise ValueError("cut off in a frame")


def _terminal_entries(chunks: list[bytes]) -> list[tuple[str, bytes]]:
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


def _chunks(response: requests.Response) -> Iterator[list[bytes]]:
    """Yield the response's HTTP chunks in batches, as they arrive.

    The engine sends one chunk per line, and http.client takes ten times as long to parse them.
    """
    raw_response: Any = response.raw._fp  # the http.client response; see channel.socket_of
    if not raw_response.chunked:
        while piece := raw_response.read1(CHUNK_BYTES):
            yield [piece]
        return
    data = b""
    while True:
        more = raw_response.fp.read1(CHUNK_BYTES)
        if not more:
            raise ValueError("cut off between chunks")
        data += more
        chunks: list[bytes] = []
        at = 0
        while (end := data.find(b"\r\n", at, at + SIZE_CHARS_MAX)) >= 0:
            size = int(data[at:end], 16)
            if not 0 <= size <= FRAME_BYTES_MAX:
                raise ValueError(f"not a chunk of the engine's: {data[at:end]!r}")
            if size == 0:
                yield chunks
                return
            start = end + 2
            if start + size + 2 > len(data):
                break
            chunks.append(data[start : start + size])
            at = start + size + 2
        else:
            if len(data) - at >= SIZE_CHARS_MAX:
                raise ValueError("not a chunk of the engine's")
        data = data[at:]
        if chunks:
            yield chunks
