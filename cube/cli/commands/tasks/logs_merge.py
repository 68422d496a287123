"""Read the output of many tasks for `cube logs` and merge it by timestamp.

`Merge` decides the order and uses no threads. `Sources` reads each task on its own thread and
blocks that thread while its lines wait to be printed, so no line is dropped and buffers stay
bounded.
"""

from __future__ import annotations

import heapq
import itertools
import operator
import re
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator

import msgspec

from cube.cli.exits import clean
from cube.cli.output import note
from cube.client.client import Client
from cube.client.errors import ApiProblem, ClientError
from cube.model.views.tasks import TaskView

# how long a line waits for an earlier line from another task, when following
REORDER_DELAY_MS = 300
WAITING_LINES_MAX = 500  # reading a task pauses when this many of its lines are buffered
WAITING_BYTES_MAX = 256 * 1024
LINE_BYTES_MAX = 64 * 1024  # longer lines are printed in pieces
# Text that does not match this timestamp pattern is treated as part of the line.
STAMP = re.compile(rb"-|[0-9T:.Z+-]{10,32}")
# length of the agent's timestamp (2006-01-02T15:04:05.000Z) plus the following space
STAMP_BYTES = 25
TRIES_MAX = 5  # attempts to resume an interrupted stream
TRY_DELAY_S = 1.0


class Line(msgspec.Struct, frozen=True):
    """One or more lines that a task printed at the same time, without a trailing newline.

    `at` is an RFC 3339 timestamp, which sorts correctly as text, or "" if the time is unknown.
    """

    at: str
    text: bytes


class _SourceBuffer:
    def __init__(self) -> None:
        self.lines: deque[tuple[Line, int]] = deque()  # each line with its arrival time in ms
        self.bytes = 0
        self.is_open = True
        self.latest = ""  # latest timestamp, used to keep a task's own lines in arrival order


class Merge:
    """A merger that orders the lines of several sorted sources by timestamp.

    If `patience_ms` is None, a line is held back until no earlier line can arrive.
    """

    def __init__(self, patience_ms: int | None) -> None:
        self._patience_ms = patience_ms
        self._sources: dict[str, _SourceBuffer] = {}
        self._heads: list[tuple[str, int, str]] = []  # heap of (timestamp, sequence number, source)
        self._number = 0
        self._silent: set[str] = set()  # open sources with no buffered lines

    def open(self, source: str) -> None:
        self._sources[source] = _SourceBuffer()
        self._silent.add(source)

    def close(self, source: str) -> None:
        """Mark a source as having no more lines."""
        self._sources[source].is_open = False
        self._silent.discard(source)

    @property
    def is_over(self) -> bool:
        return not self._heads and not any(buffer.is_open for buffer in self._sources.values())

    def is_full(self, source: str) -> bool:
        waiting = self._sources[source]
        return len(waiting.lines) >= WAITING_LINES_MAX or waiting.bytes >= WAITING_BYTES_MAX

    def push(self, source: str, line: Line, now_ms: int) -> None:
        waiting = self._sources[source]
        if line.at < waiting.latest:
            line = Line(waiting.latest, line.text)
        waiting.latest = line.at
        waiting.lines.append((line, now_ms))
        waiting.bytes += len(line.text)
        if len(waiting.lines) == 1:
            self._silent.discard(source)
            self._push_head(source)

    def _push_head(self, source: str) -> None:
        self._number += 1
        at = self._sources[source].lines[0][0].at
        heapq.heappush(self._heads, (at, self._number, source))

    def wait_ms(self, now_ms: int) -> int | None:
        """Return the milliseconds until the next line may be printed.

        Return 0 if a line is ready now, or None if more input is needed first.
        """
        if not self._heads:
            return None
        if not self._silent:
            return 0
        if self._patience_ms is None:
            return None
        oldest = min(self._sources[source].lines[0][1] for _, _, source in self._heads)
        return max(0, oldest + self._patience_ms - now_ms)

    def pop(self) -> tuple[str, Line]:
        """Remove the earliest buffered line and return its source and the line."""
        _, _, source = heapq.heappop(self._heads)
        waiting = self._sources[source]
        line, _ = waiting.lines.popleft()
        waiting.bytes -= len(line.text)
        if waiting.lines:
            self._push_head(source)
        elif waiting.is_open:
            self._silent.add(source)
        return source, line


class Query(msgspec.Struct, frozen=True):
    streams: tuple[str, ...]
    tail: int | None
    since: str
    follow: bool


class Sources:
    """A reader of several tasks' output, which `lines()` yields in timestamp order."""

    def __init__(self, new_client: Callable[[], Client], query: Query) -> None:
        self._new_client = new_client
        self._query = query
        self._merge = Merge(REORDER_DELAY_MS if query.follow else None)
        self._changed = threading.Condition()
        self._fatal_error: ApiProblem | None = None
        self.unread: set[str] = set()  # ids of tasks whose output could not be read completely
        self.tasks: dict[str, TaskView] = {}

    def add(self, task: TaskView, *, is_new: bool = False) -> None:
        """Start reading a task's output, from the very beginning if `is_new` is True."""
        query = msgspec.structs.replace(self._query, tail=None, since="") if is_new else self._query
        with self._changed:
            self.tasks[task.id] = task
            self._merge.open(task.id)
        threading.Thread(target=self._read, args=(task, query), daemon=True).start()

    def lines(self, may_end: Callable[[], bool]) -> Iterator[tuple[TaskView, Line] | None]:
        """Yield (task, line) pairs in timestamp order, and None whenever no line is ready.

        Stop when all streams have ended and `may_end` returns True. Raise ApiProblem if the request
        is rejected, for example because the token was revoked.
        """
        while True:
            found: list[tuple[str, Line]] = []
            with self._changed:
                while len(found) < WAITING_LINES_MAX and self._merge.wait_ms(_now_ms()) == 0:
                    found.append(self._merge.pop())
                if found:
                    self._changed.notify_all()
            for source, line in found:
                yield self.tasks[source], line
            if found:
                continue
            yield None
            with self._changed:
                is_over = self._merge.is_over
                wait_ms = self._merge.wait_ms(_now_ms())
                if not is_over and wait_ms != 0:
                    self._changed.wait(1.0 if wait_ms is None else wait_ms / 1000)
            # Check this after `is_over`, because a reader records its error before it closes its
            # stream.
            if self._fatal_error is not None:
                raise self._fatal_error
            if is_over:
                if may_end():
                    return
                time.sleep(REORDER_DELAY_MS / 1000)

    def _read(self, task: TaskView, query: Query) -> None:
        try:
            self._read_to_the_end(task, query)
        finally:
            with self._changed:
                self._merge.close(task.id)
                self._changed.notify_all()

    def _read_to_the_end(self, task: TaskView, query: Query) -> None:
        """Read a task's output to the end, resuming the stream if it is interrupted.

        After resuming, lines of the last millisecond that were already received are skipped.
        """
        latest, repeated, failures = "", 0, 0
        while True:
            resumed, to_skip = latest, repeated  # "" and 0 on the first attempt
            try:
                with self._new_client() as client:
                    for lines in _timestamped_lines(client, task, query):
                        fresh = []
                        for line in lines:
                            count = line.text.count(b"\n") + 1
                            if to_skip and line.at == resumed:
                                known = min(to_skip, count)
                                to_skip -= known
                                if known == count:
                                    continue
                                line = Line(line.at, line.text.split(b"\n", known)[-1])
                                count -= known
                            repeated = repeated + count if line.at == latest else count
                            latest = line.at
                            fresh.append(line)
                        failures = 0
                        self._push(task.id, fresh)
                return
            except ApiProblem as problem:
                if problem.code == "not_found" and latest:
                    return  # the task was deleted in the meantime
                if problem.status in (400, 401, 403):
                    self._fatal_error = (
                        problem  # affects all tasks, e.g. a bad --since or a revoked token
                    )
                    return
                error: ClientError = problem
            except ClientError as broken:
                error = broken
            failures += 1
            if failures >= TRIES_MAX or not query.follow:
                note(f"cube: {task.name}@{task.node_name}: {clean(str(error))}")
                self.unread.add(task.id)
                return
            time.sleep(TRY_DELAY_S)
            if latest:
                query = msgspec.structs.replace(query, tail=None, since=latest)

    def _push(self, source: str, lines: list[Line]) -> None:
        with self._changed:
            for line in lines:
                while self._merge.is_full(source):
                    self._changed.notify_all()
                    self._changed.wait()
                self._merge.push(source, line, _now_ms())
            self._changed.notify_all()


def _timestamped_lines(client: Client, task: TaskView, query: Query) -> Iterator[list[Line]]:
    pieces = client.logs(
        task.id, streams=query.streams, tail=query.tail, since=query.since, follow=query.follow,
        timestamps=True,
    )  # fmt: skip
    return map(parse_timestamps, whole_lines(pieces))


def parse_timestamps(lines: list[bytes]) -> list[Line]:
    """Parse timestamped lines, combining consecutive lines that have the same timestamp."""
    found: list[Line] = []
    start = operator.itemgetter(slice(0, STAMP_BYTES))
    for stamp, same in itertools.groupby(lines, start):
        if stamp.endswith(b" ") and STAMP.fullmatch(stamp, 0, STAMP_BYTES - 1):
            texts = [line[STAMP_BYTES:] for line in same]
            found.append(Line(stamp[:-1].decode(), b"\n".join(texts)))
        else:
            found += map(_parse_timestamp, same)
    return found


def _parse_timestamp(line: bytes) -> Line:
    stamp, separator, text = line.partition(b" ")
    if not separator or not STAMP.fullmatch(stamp):
        return Line("", line)  # no timestamp, e.g. the rest of an overlong line
    return Line("" if stamp == b"-" else stamp.decode(), text)


def whole_lines(pieces: Iterator[bytes]) -> Iterator[list[bytes]]:
    """Split a byte stream into batches of complete lines, without their newlines.

    Overlong lines are split into pieces.
    """
    rest = b""
    for piece in pieces:
        *whole, rest = (rest + piece).split(b"\n")
        while len(rest) > LINE_BYTES_MAX:
            whole.append(rest[:LINE_BYTES_MAX])
            rest = rest[LINE_BYTES_MAX:]
        if whole:
            yield whole
    if rest:
        yield [rest]


def _now_ms() -> int:
    return time.monotonic_ns() // 1_000_000
