"""Read a task's output across rotated files and attempts, merging both streams by time.

Readers never wait for new output. Supervisors write the files concurrently (see output.py).
"""

import asyncio
import contextlib
import heapq
import os
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec

from cube.drivers.process.output import INDEX_BYTES, segment_numbers, segment_path
from cube.model.last_lines import CHUNK_COST_BYTES, TAIL_BYTES_MAX
from cube.model.launch import LogChunk

CHUNK_BYTES = 64 * 1024  # maximum size of a LogChunk
# Maximum number of log pieces to search for the last lines of output. The limit is needed because
# frequent small writes create many pieces.
TAIL_PIECES_MAX = 65_536
# index bytes read at a time; a stalled reader keeps this much in memory
INDEX_READ_BYTES = 256 * INDEX_BYTES
STREAMS = ("stdout", "stderr")
THREADS_MAX = 2  # scanning an index holds the GIL, so more threads would only slow the event loop

_THREADS = ThreadPoolExecutor(THREADS_MAX, "logs")


async def in_log_thread[T](function: Callable[..., T], *args: object) -> T:
    """Call a function on a thread that is reserved for reading logs.

    A scan can take a second, so on the default executor many readers would delay all other work.
    """
    return await asyncio.get_running_loop().run_in_executor(_THREADS, function, *args)


class Piece(msgspec.Struct, frozen=True):
    """A byte range of one log segment, written within a single 10 ms interval.

    `dropped_bytes` is the amount of output that was lost just before this range.
    """

    at_ms: int
    stream: str
    segment: int
    offset: int
    length: int
    dropped_bytes: int = 0


class StreamReader:
    """A reader for one output stream that yields each byte range (Piece) once, oldest first."""

    def __init__(self, directory: Path, stream: str) -> None:
        self._directory = str(directory)
        self._stream = stream
        self._segment = self._offset = self._entries = self._at_ms = 0
        # size of the largest segment seen, used to estimate the size of missed segments
        self._largest = 0
        self._dropped = 0

    def from_start(self) -> StreamReader:
        return StreamReader(Path(self._directory), self._stream)

    def new_pieces(self) -> Iterator[Piece]:
        """Lazily yield the pieces of output written since the last call.

        The caller may stop iterating at any point. Output that log rotation has deleted in the
        meantime is skipped and counted as dropped.
        """
        try:
            numbers = segment_numbers(self._directory, self._stream)
        except FileNotFoundError:
            return
        for number in numbers:
            if number < self._segment:
                continue
            if number > self._segment:
                self._enter(number, numbers[0])
            yield from self._segment_pieces()

    def rewind(self, pieces: list[Piece]) -> None:
        """Rewind the reader to the oldest entry in `pieces` that belongs to this stream.

        `pieces` must be ordered newest first.
        """
        piece = next((p for p in reversed(pieces) if p.stream == self._stream), None)
        if piece is not None:
            self._segment = piece.segment
            self._offset = piece.offset
            self._entries = 0
            self._at_ms = 0
            self._dropped = piece.dropped_bytes

    def _enter(self, number: int, oldest: int) -> None:
        """Advance to the next existing log segment, and count any output that was missed."""
        # the current segment was deleted before it was fully read
        if self._segment and oldest > self._segment:
            self._note_size(number)
            self._dropped += max(0, self._largest - self._offset)
            self._dropped += (number - self._segment - 1) * self._largest
        self._segment = number
        self._offset = 0
        self._entries = 0
        self._at_ms = 0

    def _note_size(self, number: int) -> None:
        path = segment_path(self._directory, self._stream, number) + ".log"
        with contextlib.suppress(FileNotFoundError):
            self._largest = max(self._largest, os.stat(path).st_size)

    def _segment_pieces(self) -> Iterator[Piece]:
        path = segment_path(self._directory, self._stream, self._segment)
        try:
            # Read the size before the index, so that the index covers every byte up to that size.
            size = os.stat(path + ".log").st_size
        except FileNotFoundError:
            return
        self._largest = max(self._largest, size)
        for entry_offset, at_ms in _index_entries(path + ".idx", self._entries):
            if entry_offset > size:
                break
            yield from self._up_to(entry_offset)
            self._at_ms = at_ms
            self._entries += 1
        yield from self._up_to(size)

    def _up_to(self, end: int) -> Iterator[Piece]:
        while self._offset < end:
            offset = self._offset
            length = min(end - self._offset, CHUNK_BYTES)
            self._offset += length
            dropped, self._dropped = self._dropped, 0
            yield Piece(self._at_ms, self._stream, self._segment, offset, length, dropped)


class LogReader:
    """An incremental reader of one task's output.

    Memory use is bounded regardless of the amount of output. The files are scanned lazily, and a
    request for the last lines searches at most TAIL_BYTES_MAX bytes. No file stays open between
    reads, so a stalled or cancelled reader holds neither descriptors nor deleted segments.
    """

    def __init__(
        self, directory: Path, streams: tuple[str, ...], tail: int | None, since_ms: int
    ) -> None:
        self._directory = directory
        self._readers = [StreamReader(directory, s) for s in STREAMS if s in streams]
        self._since_ms = since_ms
        # number of bytes lost because their segment was deleted before they were read
        self._lost: dict[str, int] = {}
        if tail is not None:
            # Keep only the read positions. Otherwise, a stalled client would keep every log piece
            # in memory.
            pieces = self._last_lines(_tail_pieces(self._scan()), tail)
            for reader in self._readers:
                reader.rewind(pieces)
        self._upcoming = self._scan()
        self._notices = [] if tail is not None else self._rotation_notices()

    def _rotation_notices(self) -> list[LogChunk]:
        """Return a notice if a stream's deleted segments may have had wanted output."""
        oldest = (next(reader.from_start().new_pieces(), None) for reader in self._readers)
        return [
            LogChunk(piece.stream, b"", deleted_until_ms=piece.at_ms)
            for piece in oldest
            if piece is not None and piece.segment > 1 and piece.at_ms > self._since_ms
        ]

    def read(self, bytes_max: int) -> list[LogChunk]:
        """Return the next chunks of output, totalling about `bytes_max` bytes.

        Return an empty list if there is no new output.
        """
        chunks, self._notices = self._notices, []
        total = 0
        while total < bytes_max:
            piece = next(self._upcoming, None)
            if piece is None:
                self._upcoming = self._scan()
                piece = next(self._upcoming, None) if not chunks else None
            if piece is None:
                break
            data = self._data(piece)
            dropped = piece.dropped_bytes + self._lost.pop(piece.stream, 0)
            if data:
                chunks.append(LogChunk(piece.stream, data, piece.at_ms, dropped))
                total += len(data) + CHUNK_COST_BYTES
            elif dropped or piece.length:
                self._lost[piece.stream] = dropped + piece.length
        return chunks

    def _scan(self) -> Iterator[Piece]:
        """Return the new pieces of output from all streams, merged in time order."""
        merged = heapq.merge(*(_timed(r.new_pieces()) for r in self._readers), key=lambda p: p[0])
        return (piece for _, piece in merged if piece.at_ms >= self._since_ms)

    def _last_lines(self, pieces: list[Piece], lines: int) -> list[Piece]:
        """Return the pieces of output that make up the last `lines` lines.

        Both `pieces` and the result are ordered newest first. A line is counted at the point where
        it ends, which is either a newline or the end of its stream.
        """
        left = lines
        at_end = set(STREAMS)
        for position, piece in enumerate(pieces):
            data = self._data(piece)
            if data and piece.stream in at_end:
                at_end.remove(piece.stream)
                left -= not data.endswith(b"\n")
            if left < 0 or lines == 0:
                return pieces[:position]
            end = len(data)
            while (end := data.rfind(b"\n", 0, end)) >= 0:
                if left == 0:
                    rest = msgspec.structs.replace(
                        piece, offset=piece.offset + end + 1, length=len(data) - end - 1
                    )
                    return pieces[:position] + ([rest] if rest.length else [])
                left -= 1
        return pieces

    def _data(self, piece: Piece) -> bytes:
        """Return the bytes of a log piece, or b"" if its segment file has been deleted."""
        path = segment_path(str(self._directory), piece.stream, piece.segment) + ".log"
        try:
            with open(path, "rb", buffering=0) as segment:
                return os.pread(segment.fileno(), piece.length, piece.offset)
        except FileNotFoundError:
            return b""


def _index_entries(path: str, first: int) -> Iterator[tuple[int, int]]:
    """Yield the (offset, time in ms) entries of a log index, starting at entry `first`.

    The index file is not kept open between reads.
    """
    while True:
        try:
            with open(path, "rb") as index:
                index.seek(first * INDEX_BYTES)
                entries = index.read(INDEX_READ_BYTES)
        except FileNotFoundError:
            return
        for start in range(0, len(entries) - INDEX_BYTES + 1, INDEX_BYTES):
            entry = entries[start : start + INDEX_BYTES]
            yield int.from_bytes(entry[:8], "big"), int.from_bytes(entry[8:], "big")
            first += 1
        if len(entries) < INDEX_READ_BYTES:
            return


def _tail_pieces(pieces: Iterator[Piece]) -> list[Piece]:
    """Return the most recent log pieces that fit within the tail limits, newest first."""
    kept: deque[Piece] = deque()
    size = 0
    for piece in pieces:
        kept.append(piece)
        size += piece.length
        while size > TAIL_BYTES_MAX or len(kept) > TAIL_PIECES_MAX:
            size -= kept.popleft().length
    kept.reverse()
    return list(kept)


def _timed(pieces: Iterator[Piece]) -> Iterator[tuple[int, Piece]]:
    """Pair each log piece with a timestamp that never decreases.

    This prevents clock changes from reordering a stream.
    """
    latest_ms = 0
    for piece in pieces:
        latest_ms = max(latest_ms, piece.at_ms)
        yield latest_ms, piece
