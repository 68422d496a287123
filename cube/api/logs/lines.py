"""Split a driver's output chunks into lines, order them and encode them as JSON, without any I/O."""

import bisect
import itertools
import operator
import sys
from collections import deque
from collections.abc import Iterable, Iterator, Sequence

import msgspec

from cube.api.render import rfc3339
from cube.model.launch import LogChunk
from cube.model.units import format_size
from cube.model.views.tasks import LogLine

CUBE = "cube"  # the stream name for Cube's own notices about the output
LINE_BYTES_MAX = 64 * 1024  # output lines longer than this are split
# maximum number of lines split from a chunk at once; limits memory use per task
BATCH_LINES_MAX = 1_000
# memory limit for buffering recent past output; enough for about 10,000 typical lines
HELD_BYTES_MAX = 2 << 20
LINE_COST_BYTES = 150  # memory overhead of a line in addition to its text
# size of each chunk of JSON; kept small because every layer that handles the response copies it
PIECE_BYTES = 32 * 1024
_ENCODER = msgspec.json.Encoder()
_KEY = operator.itemgetter(0)


def drain_as_json(lines: list[LogLine]) -> Iterator[bytes]:
    """Yield the lines as NDJSON in small chunks, removing them from the list.

    A chunk may end in the middle of a line. The JSON can be seven times as large as the original
    output, so it is encoded incrementally instead of being held in memory for a slow client.
    """
    lines.reverse()
    encoded = bytearray()
    while lines or encoded:
        while lines and len(encoded) < PIECE_BYTES:
            _ENCODER.encode_into(lines.pop(), encoded, -1)
            encoded += b"\n"
        yield bytes(encoded[:PIECE_BYTES])
        del encoded[:PIECE_BYTES]


def memory_bytes(line: LogLine) -> int:
    """Estimate a line's memory use.

    If the text contains even one emoji, Python uses four bytes for every character. A
    request also holds its fields, as separate strings.
    """
    size_bytes = sys.getsizeof(line.text) + len(line.raw) + LINE_COST_BYTES
    return size_bytes if line.request is None else 3 * size_bytes


def gap_text(chunk: LogChunk) -> str:
    if chunk.deleted_until_ms:
        until = rfc3339(chunk.deleted_until_ms)
        return f"output from before {until} may be missing: the task's log was rotated or deleted"
    return (
        f"about {format_size(chunk.dropped_bytes)} of {chunk.stream} dropped here: it was written "
        "faster than it is read"
    )


def split_chunk(chunk: LogChunk) -> Iterator[LogChunk]:
    """Split a chunk of output, and yield parts of at most BATCH_LINES_MAX lines each."""
    while chunk.data.count(b"\n") > BATCH_LINES_MAX:
        rest = chunk.data.split(b"\n", BATCH_LINES_MAX)[-1]
        yield msgspec.structs.replace(chunk, data=chunk.data[: -len(rest)])
        chunk = msgspec.structs.replace(chunk, data=rest, dropped_bytes=0)
    yield chunk


class Lines:
    """An assembler that turns one task's output chunks into lines.

    Each line gets the timestamp of the chunk in which it starts.
    """

    def __init__(self, task: str, task_id: str, node: str) -> None:
        self._task = task
        self._task_id = task_id
        self._node = node
        # maps each stream to its incomplete last line
        self._open: dict[str, tuple[str | None, bytes]] = {}

    def of(self, chunk: LogChunk) -> list[LogLine]:
        """Add a chunk and return the lines that it completes."""
        at = rfc3339(chunk.at_ms)
        found = []
        data = chunk.data
        is_one_line = 0 <= data.find(b"\n") == len(data) - 1 < LINE_BYTES_MAX
        if is_one_line and not (self._open or chunk.dropped_bytes):  # the usual case
            return [self._line(at, chunk.stream, data[:-1])]
        if chunk.deleted_until_ms:
            notice = self._line(at, CUBE, gap_text(chunk).encode())
            return [msgspec.structs.replace(notice, expired=True)]
        if chunk.dropped_bytes:
            found = [*self._end(chunk.stream), self._line(at, CUBE, gap_text(chunk).encode())]
        began_at, start = self._open.pop(chunk.stream, (at, b""))
        parts = (start + data).split(b"\n")
        if len(start) + len(data) > LINE_BYTES_MAX:
            parts = [
                part[offset : offset + LINE_BYTES_MAX]
                for part in parts
                for offset in range(0, len(part) or 1, LINE_BYTES_MAX)
            ]
        *complete, rest = parts
        if complete:
            found.append(self._line(began_at, chunk.stream, complete[0]))
            found += [self._line(at, chunk.stream, part) for part in complete[1:]]
            began_at = at
        if rest:
            self._open[chunk.stream] = (began_at, rest)
        return found

    def end(self) -> list[LogLine]:
        """Flush and return any incomplete final lines."""
        return [line for stream in list(self._open) for line in self._end(stream)]

    def _end(self, stream: str) -> list[LogLine]:
        at, rest = self._open.pop(stream, (None, b""))
        return [self._line(at, stream, rest)] if rest else []

    def _line(self, at: str | None, stream: str, data: bytes) -> LogLine:
        try:
            text = data.decode()
            raw = b""
        except UnicodeDecodeError:
            text = data.decode(errors="replace")
            raw = data
        return LogLine(at, self._task, self._task_id, self._node, stream, text, raw)


class TimeOrder:
    """A merger that orders lines from several sources by time, without reordering lines within a source."""

    def __init__(self) -> None:
        self._waiting: dict[str, list[tuple[str, LogLine]]] = {}  # lines with their sort keys
        self._latest: dict[str, str] = {}

    def add(self, source: str, lines: Sequence[LogLine]) -> None:
        if not lines:
            return
        times = (line.at or "" for line in lines)
        _, *keys = itertools.accumulate(times, max, initial=self._latest.get(source, ""))
        self._latest[source] = keys[-1]
        self._waiting.setdefault(source, []).extend(zip(keys, lines, strict=True))

    def holds(self, source: str) -> bool:
        return source in self._waiting

    def take(self, unfinished: Iterable[str]) -> list[LogLine]:
        """Remove and return the lines whose position in the merged order is final.

        A position is final once no unfinished source can still produce an earlier line.
        """
        limit = min((self._latest.get(source, "") for source in unfinished), default=None)
        found: list[tuple[str, LogLine]] = []
        for source, lines in list(self._waiting.items()):
            count = len(lines) if limit is None else bisect.bisect(lines, limit, key=_KEY)
            found += lines[:count]
            del lines[:count]
            if not lines:
                del self._waiting[source]
        return [line for _, line in sorted(found, key=_KEY)]


class Newest:
    """A bounded buffer that keeps the last lines of an ordered stream.

    Notices about nodes are not task output, so they are returned last and do not count towards the
    limit.
    """

    def __init__(self, count: int) -> None:
        self._count = count
        self._lines: deque[LogLine] = deque()
        self._node_notices: list[LogLine] = []
        self.bytes_max = HELD_BYTES_MAX
        self.size_bytes = 0
        self.is_cut = False  # whether wanted lines were dropped for their size

    def add(self, lines: Sequence[LogLine]) -> None:
        for line in lines:
            if not line.task:
                self._node_notices.append(line)
                continue
            self.size_bytes += memory_bytes(line)
            self._lines.append(line)
            self._trim()

    def limit_to(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self._trim()

    def _trim(self) -> None:
        while len(self._lines) > self._count or self.size_bytes > self.bytes_max:
            self.is_cut |= len(self._lines) <= self._count
            self.size_bytes -= memory_bytes(self._lines.popleft())

    def take(self) -> list[LogLine]:
        """Remove and return all lines, oldest first."""
        found = [*self._lines, *self._node_notices]
        self._lines = deque()
        self._node_notices = []
        self.size_bytes = 0
        return found
