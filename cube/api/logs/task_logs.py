"""The handler for /v1/tasks/{task}/logs. Any node can serve it by fetching from the task's node."""

import asyncio
import collections
import contextlib
import datetime
import re
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Iterator

import aiohttp
import msgspec
from aiohttp import web

from cube.api import forwarding, query
from cube.api.call import Call
from cube.api.errors import Problem
from cube.api.limits.shares import Lane
from cube.api.logs.batches import in_batches
from cube.api.logs.lines import BATCH_LINES_MAX, Lines, drain_as_json, gap_text, split_chunk
from cube.api.lookup import find_placed_task, find_task
from cube.api.render import rfc3339
from cube.api.security.auth import share_of
from cube.api.slots import Unplaced
from cube.api.streams import relay
from cube.model.cluster import Node
from cube.model.errors import Unavailable
from cube.model.launch import END_OF_PAST, LogChunk
from cube.model.lifecycle import NodeStatus, TaskState
from cube.model.task import Task
from cube.model.units import parse_duration_ms
from cube.model.views.tasks import LogLine

STREAMS = ("stdout", "stderr")
TAIL_MAX = 1_000_000  # maximum value of `tail`; more lines than a node ever keeps
FORMATS = ("text", "json", "quote")
QUOTE_LINES_MAX = 10
QUOTE_LINE_BYTES_MAX = 1_000
TEXT = "text/plain; charset=utf-8"
NDJSON = "application/x-ndjson"
# A heartbeat is an empty line in the JSON stream. The first heartbeat also marks the end of past
# output.
HEARTBEAT = b"\n"
_SECONDS = re.compile(r"\d{1,12}(\.\d{1,3})?")


class LogQuery(msgspec.Struct, frozen=True):
    streams: tuple[str, ...]
    tail: int | None
    since_ms: int
    follow: bool
    timestamps: bool = False
    marks_past: bool = False  # mark the end of past output even if there is no `tail`


Batch = list[LogLine] | None  # None marks the end of past output


async def show_logs(call: Call) -> web.StreamResponse:
    """Return the output of a task. With `follow=1`, keep streaming until the task has finished."""
    wanted = read_query(call)
    formats = query.words(call.query, "format", FORMATS) or ()
    is_json = "json" in formats
    if is_json and wanted.timestamps:
        raise Problem(
            "bad_parameter", "timestamps requires format=text; JSON lines include the time"
        )
    task = find_placed_task(call.state, call.path("task"))
    if task is None:
        row = find_task(call.state, call.api.slots, call.path("task"))
        assert isinstance(row, Unplaced)
        what = f"{row.name} is not assigned to a node yet, so there is no output"
        raise Problem("refused", what, hint=f"cube why {row.job.name}")
    call.job = task.job
    response = new_response(NDJSON if is_json else TEXT)
    node = forwarding.other_node(call, task)
    if node is not None:
        return await _forward(call, task, node, response, wanted)
    if is_json:
        lines = _json(call, task, wanted)
        return await relay(call, response, lines, follow=wanted.follow, heartbeat=HEARTBEAT)
    if "quote" in formats:
        return await relay(call, response, _quote(call, task), follow=False)
    return await relay(call, response, _text(call, task, wanted), follow=wanted.follow)


async def _quote(call: Call, task: Task) -> AsyncIterator[bytes]:
    """Yield the starts of the task's last lines, with its secrets and passwords hidden."""
    lines = collections.deque([b""], maxlen=QUOTE_LINES_MAX + 1)
    wanted = LogQuery(STREAMS, QUOTE_LINES_MAX, since_ms=0, follow=False)
    async for data in _text(call, task, wanted):
        lines.extend(line[:QUOTE_LINE_BYTES_MAX] for line in (lines.pop() + data).split(b"\n"))
    text = b"\n".join(lines).decode(errors="replace")
    yield call.api.hide(task.id, text, call.api.host_clock.monotonic_ms()).encode()


def new_response(content_type: str) -> web.StreamResponse:
    return web.StreamResponse(
        headers={
            "Content-Type": content_type,
            "X-Accel-Buffering": "no",
            "X-Content-Type-Options": "nosniff",
        }
    )


def read_query(call: Call, tail_max: int = TAIL_MAX) -> LogQuery:
    """Parse the query of a log request. Raise Problem if it is invalid."""
    found = call.query
    tail_text = found.get("tail", "all")
    streams = query.words(found, "stream", STREAMS)
    return LogQuery(
        streams=tuple(s for s in STREAMS if streams is None or s in streams),
        tail=None if tail_text in ("all", "") else query.integer(found, "tail", 0, 0, tail_max),
        since_ms=read_since_ms(found.get("since", ""), call.api.host_clock.now_ms()),
        follow=query.flag(found, "follow"),
        timestamps=query.flag(found, "timestamps"),
    )


def read_since_ms(text: str, now_ms: int, name: str = "since") -> int:
    """Parse a time as an age (`10m`), Unix seconds or RFC 3339. Return 0 if it is empty."""
    if not text:
        return 0
    if _SECONDS.fullmatch(text):
        return round(float(text) * 1000)
    try:
        if "T" in text or "-" in text:
            # an unescaped + in +02:00 arrives as a space
            at = datetime.datetime.fromisoformat(text.replace(" ", "+"))
            return round(at.timestamp() * 1000) if at.tzinfo else _no_zone()
        return max(0, now_ms - parse_duration_ms(text))
    except (ValueError, OverflowError) as error:
        raise Problem(
            "bad_parameter",
            f"{name}: {error}",
            hint="use 10m, 2026-01-31T12:00:00Z or Unix seconds",
        ) from None


def _no_zone() -> int:
    raise ValueError("the time zone is missing")


@contextlib.contextmanager
def reserve(call: Call, lane: Lane) -> Iterator[None]:
    """Hold one of the caller's request slots in `lane` for the duration of the `with` block.

    Raise Problem if no slot is free.
    """
    shares = call.api.shares
    trust = call.api.cluster.state().trust
    token, is_operator = share_of(call.identity, call.request.headers, trust)
    full = shares.take(lane, token, is_operator=is_operator)
    if full is not None:
        raise Problem("too_many_streams", full, headers={"Retry-After": "5"})
    try:
        yield
    finally:
        shares.release(lane, token)


async def _text(call: Call, task: Task, wanted: LogQuery) -> AsyncIterator[bytes]:
    stamp = Stamps() if wanted.timestamps else None
    gaps = Gaps()
    with reserve(call, Lane.READERS):
        async with contextlib.aclosing(_chunks(call, task, wanted)) as chunks:
            async for chunk in chunks:
                for piece in () if chunk is None else gaps.with_gap_notice(chunk):
                    # Timestamps can make a chunk of empty lines 26 times as large, so split the
                    # chunk before adding them.
                    for data in map(stamp.of, split_chunk(piece)) if stamp else [piece.data]:
                        yield data


async def _json(call: Call, task: Task, wanted: LogQuery) -> AsyncIterator[bytes]:
    async with contextlib.aclosing(read_lines(call, task, wanted)) as batches:
        async for lines in batches:
            for piece in [HEARTBEAT] if lines is None else drain_as_json(lines):
                yield piece


async def read_lines(call: Call, task: Task, wanted: LogQuery) -> AsyncGenerator[Batch]:
    """Yield the output lines of a local task in batches. May raise DriverFailed or Problem."""
    lines = Lines(task.name, task.id, call.api.cluster.state().name_of_node(task.node_id))
    # Keep the reader slot after the driver's stream closes, because any incomplete last lines still
    # have to be delivered.
    with reserve(call, Lane.READERS):
        async with contextlib.aclosing(in_batches(_chunks(call, task, wanted))) as batches:
            async for chunks in batches:
                for found in _as_lines(lines, chunks, wanted.follow):
                    if found is None or found:
                        yield found


def _as_lines(lines: Lines, chunks: list[LogChunk | None], follow: bool) -> Iterator[Batch]:
    """Yield the lines that the chunks complete, in as few batches as BATCH_LINES_MAX allows."""
    found: list[LogLine] = []
    for chunk in chunks:
        if chunk is None:
            found += lines.end()
        elif len(found) + chunk.data.count(b"\n") <= BATCH_LINES_MAX:
            found += lines.of(chunk)
        else:
            yield found
            found = []
            yield from map(lines.of, split_chunk(chunk))
        if follow and chunk in (None, END_OF_PAST):
            yield found
            found = []
            yield None
    yield found


async def _chunks(call: Call, task: Task, wanted: LogQuery) -> AsyncGenerator[LogChunk | None]:
    """Yield the output chunks from all of a task's attempts.

    Yield None each time the driver's stream ends. A driver follows only one attempt, so this
    function reopens the stream until the task has ended.
    """
    # With tail=0, skip all past output, even when reading resumes.
    latest_ms = call.api.host_clock.now_ms() if wanted.tail == 0 else wanted.since_ms
    while True:
        last_progress = _progress_of(call, task)
        is_split = wanted.marks_past and wanted.follow and wanted.tail is None
        read = _past_then_live if is_split else from_driver
        async with contextlib.aclosing(read(call, task, wanted)) as chunks:
            async for chunk in chunks:
                latest_ms = max(latest_ms, chunk.at_ms + 1)
                yield chunk
        yield None
        if not wanted.follow or last_progress is None:
            return
        await _wait_for_more_output(call, task, last_progress)
        wanted = msgspec.structs.replace(wanted, tail=None, since_ms=latest_ms, marks_past=False)


async def from_driver(call: Call, task: Task, wanted: LogQuery) -> AsyncGenerator[LogChunk]:
    """Yield the output that the task's driver has. May raise DriverFailed."""
    chunks = call.api.cluster.local_tasks.logs(
        task,
        streams=wanted.streams,
        tail=wanted.tail,
        since_ms=wanted.since_ms,
        follow=wanted.follow,
    )
    try:
        async for chunk in chunks:
            yield chunk
    finally:
        close = getattr(chunks, "aclose", None)
        if close is not None:
            await close()


async def _past_then_live(call: Call, task: Task, wanted: LogQuery) -> AsyncGenerator[LogChunk]:
    """Yield all past output, then END_OF_PAST, then new output.

    Drivers mark the end of past output only if `tail` is given, and they limit how large `tail` can
    be.
    """
    latest_ms = wanted.since_ms
    # Number of bytes with the timestamp `latest_ms` that were already sent on each stream. Reading
    # the live output returns these bytes again.
    sent: Counter[str] = Counter()
    past = msgspec.structs.replace(wanted, follow=False)
    async with contextlib.aclosing(from_driver(call, task, past)) as chunks:
        async for chunk in chunks:
            if chunk.at_ms > latest_ms:
                latest_ms = chunk.at_ms
                sent = Counter()
            if chunk.at_ms == latest_ms:
                sent[chunk.stream] += len(chunk.data)
            yield chunk
    yield END_OF_PAST
    live = msgspec.structs.replace(wanted, since_ms=latest_ms)
    async with contextlib.aclosing(from_driver(call, task, live)) as chunks:
        async for chunk in chunks:
            skipped = min(sent[chunk.stream], len(chunk.data)) if chunk.at_ms == latest_ms else 0
            sent[chunk.stream] -= skipped
            yield msgspec.structs.replace(chunk, data=chunk.data[skipped:]) if skipped else chunk


TaskProgress = tuple[int, TaskState]


def _progress_of(call: Call, task: Task) -> TaskProgress | None:
    """Return the task's attempt and state as seen by this node, or None if the task has ended."""
    now = call.api.cluster.state().tasks.get(task.id)
    return None if now is None or now.ended else (now.attempt, now.state)


async def _wait_for_more_output(call: Call, task: Task, last_progress: TaskProgress) -> None:
    """Wait until the task ends or starts an attempt that may produce new output."""
    while True:
        now = _progress_of(call, task)
        if (
            now is None
            or now[0] != last_progress[0]
            or (now != last_progress and now[1] is TaskState.RUNNING)
        ):
            return
        await asyncio.sleep(call.api.settings.stream_poll_ms / 1000)


class Gaps:
    """A filter that inserts a notice line wherever output was dropped."""

    def __init__(self) -> None:
        self._ends_open = False  # True if the last chunk did not end with a newline

    def with_gap_notice(self, chunk: LogChunk) -> Iterator[LogChunk]:
        if chunk.dropped_bytes or chunk.deleted_until_ms:
            start = "\n" if self._ends_open else ""
            text = f"{start}-- cube: {gap_text(chunk)} --\n"
            self._ends_open = False
            yield LogChunk(chunk.stream, text.encode(), chunk.at_ms)
        if chunk.data:
            self._ends_open = not chunk.data.endswith(b"\n")
            yield chunk


class Stamps:
    """A filter that prefixes each line with the timestamp of the chunk in which the line starts.

    Stdout and stderr never share a line. If one stream interrupts a line of the other, the
    interrupted text continues on a new line.
    """

    def __init__(self) -> None:
        self._open = ""  # the stream whose last line is incomplete, if any

    def of(self, chunk: LogChunk) -> bytes:
        if not chunk.data:
            return b""
        stamp = f"{rfc3339(chunk.at_ms) or '-'} ".encode()
        lines = chunk.data.split(b"\n")
        ends_open = bool(lines[-1])
        if not ends_open:
            lines.pop()
        continues_line = self._open == chunk.stream
        head = b"" if continues_line else stamp
        if self._open and not continues_line:
            head = b"\n" + stamp
        self._open = chunk.stream if ends_open else ""
        return head + (b"\n" + stamp).join(lines) + (b"" if ends_open else b"\n")


async def _forward(
    call: Call, task: Task, node: Node, response: web.StreamResponse, wanted: LogQuery
) -> web.StreamResponse:
    try:
        async with forwarding.opened(
            call, node, f"/v1/tasks/{task.id}/logs", parameters=call.query, lasts=wanted.follow
        ) as upstream:
            if upstream.status != 200:
                return await forwarding.relay_response(upstream)
            chunks = read_remote(call, node, upstream)
            return await relay(call, response, chunks, follow=wanted.follow)
    except aiohttp.ClientError as error:
        raise forwarding.unreachable(node, error) from None
    except Unavailable as error:  # this error can only occur before the response has started
        raise Problem("node_unreachable", str(error)) from None


async def read_remote(
    call: Call, node: Node, upstream: aiohttp.ClientResponse
) -> AsyncIterator[bytes]:
    """Yield another node's response body. Raise Unavailable if it is cut off or the node goes down.

    The node's status is polled, because a host that vanishes never closes the connection.
    """
    poll_s = 5 * call.api.settings.stream_poll_ms / 1000
    while True:
        try:
            async with asyncio.timeout(poll_s):
                chunk = await upstream.content.readany()
        # Catch ClientError first. A socket timeout is also a TimeoutError, and would otherwise be
        # retried in an endless loop.
        except aiohttp.ClientError:  # the original error adds no information
            raise Unavailable(f"lost the connection to node {node.name}") from None
        except TimeoutError:
            now = call.api.cluster.state().nodes.get(node.id)
            if now is None or now.status is NodeStatus.DOWN:
                raise Unavailable(f"node {node.name} went down") from None
            continue
        if not chunk:
            return
        yield chunk
