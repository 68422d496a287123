"""Split a driver's output chunks into lines, order them and encode them as JSON, without any I/O."""

from __future__ import annotations

import heapq
from collections.abc import Sequence

import msgspec

from cube.api.render import rfc3339
from cube.model.launch import LogChunk
from cube.model.units import format_size
from cube.model.views.tasks import LogLine

CUBE = "cube"  # the stream name for Cube's own notices about the output
LINE_BYTES_MAX = 64 * 1024  # longer lines are split, as `cube logs` does
HELD_BYTES_MAX = 2 << 20  # memory for sorting past lines; about 10,000 typical lines
LINE_COST_BYTES = 200  # memory overhead of a line in addition to its text
_ENCODER = msgspec.json.Encoder()


def encode(lines: Sequence[LogLine]) -> bytes:
    return _ENCODER.encode_lines(lines)


def gap_text(chunk: LogChunk) -> str:
    return (
        f"about {format_size(chunk.dropped_bytes)} of {chunk.stream} dropped here: it was written "
        "faster than it is read"
    )


class Lines:
    """An assembler of one task's chunks into lines, each timestamped by the chunk that starts it."""

    def __init__(self, task: str, task_id: str, node: str) -> None:
        self._task, self._task_id, self._node = task, task_id, node
        self._open: dict[str, tuple[str | None, bytes]] = {}  # the incomplete last line, by stream

    def of(self, chunk: LogChunk) -> list[LogLine]:
        """Add a chunk and return the lines that it completes."""
        at, found = rfc3339(chunk.at_ms), []
        if chunk.dropped_bytes:
            found = [*self._end(chunk.stream), self._line(at, CUBE, gap_text(chunk).encode())]
        began_at, start = self._open.pop(chunk.stream, (at, b""))
        *complete, rest = (start + chunk.data).split(b"\n")
        while len(rest) > LINE_BYTES_MAX:
            complete.append(rest[:LINE_BYTES_MAX])
            rest = rest[LINE_BYTES_MAX:]
        if complete:
            found.append(self._line(began_at, chunk.stream, complete[0]))
            found += [self._line(at, chunk.stream, data) for data in complete[1:]]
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
        text = data.decode(errors="replace")
        return LogLine(at, self._task, self._task_id, self._node, stream, text)


class Newest:
    """A bounded buffer that keeps the newest lines from several ordered sources.

    Notices about nodes are not task output, so they come last and do not count towards the limit.
    """

    def __init__(self, count: int) -> None:
        self._count = count
        # a heap, ordered by time and then by arrival
        self._lines: list[tuple[str, int, LogLine]] = []
        # latest time by source, to keep each source's lines in order
        self._latest: dict[str, str] = {}
        self._node_notices: list[LogLine] = []
        self._bytes = self._number = 0
        self.left_out = 0

    def add(self, source: str, lines: Sequence[LogLine]) -> None:
        latest = self._latest.get(source, "")
        for line in lines:
            if not line.task:
                self._node_notices.append(line)
                continue
            latest = max(latest, line.at or "")
            self._number += 1
            self._bytes += len(line.text) + LINE_COST_BYTES
            heapq.heappush(self._lines, (latest, self._number, line))
            while len(self._lines) > self._count or self._bytes > HELD_BYTES_MAX:
                self._bytes -= len(heapq.heappop(self._lines)[2].text) + LINE_COST_BYTES
                self.left_out += 1
        self._latest[source] = latest

    def in_order(self) -> list[LogLine]:
        return [line for _, _, line in sorted(self._lines)] + self._node_notices
