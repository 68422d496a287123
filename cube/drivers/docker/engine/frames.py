"""The engine's multiplexed streams: eight bytes of header, then a piece of one of the two outputs."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from typing import Any

import requests

HEADER = struct.Struct(">BxxxL")
STREAMS = {1: "stdout", 2: "stderr"}
CHUNK_BYTES = 64 * 1024
FRAME_BYTES_MAX = 1 << 20  # the engine writes 16 KiB (logs) or 32 KiB (exec) at a time
SIZE_CHARS_MAX = 18  # of a chunk: 64 bits, and the end of the line


class Frames:
    """Cuts what the engine sends into (stream, data). `rest`: of a frame that is not whole yet."""

    def __init__(self) -> None:
        self.rest = b""

    def feed(self, more: bytes) -> list[tuple[str, bytes]]:
        """The frames that are whole now. Raises ValueError for nonsense."""
        found: list[tuple[str, bytes]] = []
        data, at = self.rest + more, 0
        while (begin := at + HEADER.size) <= len(data):
            kind, size = HEADER.unpack_from(data, at)
            if kind > max(STREAMS) or size > FRAME_BYTES_MAX:
                raise ValueError(f"not a frame of the engine's: {data[at:begin]!r}")
            if begin + size > len(data):
                break
            at = begin + size
            if kind in STREAMS and size:
                found.append((STREAMS[kind], data[begin:at]))
        self.rest = data[at:]
        return found


def read_entries(
    response: requests.Response, *, has_tty: bool
) -> Iterator[list[tuple[str, bytes]]]:
    """A container's log or a command's output as (stream, data), as many at a time as have come, until the
    answer ends. Raises ValueError for nonsense, and for a frame that is cut off: there was more."""
    chunks = _chunks(response)
    return map(_of_terminal, chunks) if has_tty else _framed(chunks)


def _framed(chunks: Iterable[list[bytes]]) -> Iterator[list[tuple[str, bytes]]]:
    frames = Frames()
    for some in chunks:
        yield frames.feed(b"".join(some))
    if frames.rest:
        raise ValueError("cut off in a frame")


def _of_terminal(chunks: list[bytes]) -> list[tuple[str, bytes]]:
    """The log of a container with a terminal has no frames: each entry is a chunk of its own; what is
    between may join some. A terminal ends lines with a carriage return, too, which is left out."""
    found = []
    for chunk in chunks:
        *lines, rest = chunk.split(b"\n")
        found += [("stdout", line.removesuffix(b"\r") + b"\n") for line in lines]
        if rest:
            found.append(("stdout", rest))
    return found


def _chunks(response: requests.Response) -> Iterator[list[bytes]]:
    """The chunks of an answer, as many at a time as have come. The engine makes one of each line, and
    http.client takes ten times as long for it."""
    answer: Any = response.raw._fp  # http.client's own: see channel.socket_of
    if not answer.chunked:
        while piece := answer.read1(CHUNK_BYTES):
            yield [piece]
        return
    data = b""
    while True:
        more = answer.fp.read1(CHUNK_BYTES)
        if not more:
            raise ValueError("cut off between chunks")
        data += more
        found: list[bytes] = []
        at = 0
        while (end := data.find(b"\r\n", at, at + SIZE_CHARS_MAX)) >= 0:
            size = int(data[at:end], 16)
            if not 0 <= size <= FRAME_BYTES_MAX:
                raise ValueError(f"not a chunk of the engine's: {data[at:end]!r}")
            if size == 0:
                yield found
                return
            begin = end + 2
            if begin + size + 2 > len(data):
                break
            found.append(data[begin : begin + size])
            at = begin + size + 2
        else:
            if len(data) - at >= SIZE_CHARS_MAX:
                raise ValueError("not a chunk of the engine's")
        data = data[at:]
        if found:
            yield found
