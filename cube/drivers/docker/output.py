"""Read a task's output across all attempts whose containers still exist."""

import datetime
import os
import time
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, closing
from functools import partial
from http import HTTPStatus

import msgspec

from cube.drivers.docker import containers
from cube.drivers.docker.engine.connection import STREAM_ERRORS, open_stream
from cube.drivers.docker.engine.engine import Client, Engine, describe
from cube.drivers.docker.engine.failures import engine_down, refusal
from cube.drivers.docker.labels import Found, NodeLabels, time_ns
from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from cube.model.last_lines import CHUNK_COST_BYTES, TAIL_BYTES_MAX, last_lines
from cube.model.launch import END_OF_PAST, LogChunk

# total memory limit for all log tail readers, because one request may read many tasks at once
ALL_TAILS_BYTES_MAX = 128 << 20
# read timeout when not following the log, in which case the engine already has all the output
READ_TIMEOUT_S = 30.0
STAMP_BYTES = 30  # "2006-01-02T15:04:05.000000000Z", then a space
STAMP_MS_BYTES = 23  # length of the timestamp up to and including the milliseconds
_EPOCH = datetime.datetime.fromisoformat("1970-01-01")  # in UTC, like the engine's timestamps
_MILLISECOND = datetime.timedelta(milliseconds=1)


class LogRequest(msgspec.Struct, frozen=True):
    """Options for reading logs.

    If `since_ns` is 0, reading starts at the beginning. If `tail` is None, all lines are read.
    """

    streams: tuple[str, ...]
    tail: int | None = None
    since_ns: int = 0
    follow: bool = False


class Batch(msgspec.Struct, frozen=True):
    """Log lines that arrived together.

    Lines from the same stream and millisecond form one chunk. `until` is the engine's timestamp of
    the last line.
    """

    chunks: list[LogChunk]
    until: bytes


class _TailMemory:
    """The memory used by one log reader, which counts toward ALL_TAILS_BYTES_MAX."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._bytes = 0

    def add(self, chunk: LogChunk) -> None:
        """Count a chunk, or raise DriverFailed if it would exceed the limit."""
        size_bytes = len(chunk.data) + CHUNK_COST_BYTES
        if self._engine.tail_bytes + size_bytes > ALL_TAILS_BYTES_MAX:
            raise DriverFailed(
                "too_many_streams",
                "this node is buffering too much log output; request fewer lines, or the whole log",
                transient=True,
            )
        self._change(size_bytes)

    def remove(self, chunk: LogChunk) -> None:
        self._change(-len(chunk.data) - CHUNK_COST_BYTES)

    def close(self) -> None:
        self._change(-self._bytes)

    def _change(self, size_bytes: int) -> None:
        self._bytes += size_bytes
        self._engine.tail_bytes += size_bytes


async def read_output(
    engine: Engine, marks: NodeLabels, task_id: TaskId, wanted: LogRequest
) -> AsyncIterator[LogChunk]:
    """Implement cube.ports.driver.Driver.logs.

    When a followed attempt exits, continue with the next attempt if it already exists.
    """
    found = await _containers_of(engine, marks, task_id)
    if not found:
        return
    since_ns = wanted.since_ns
    newest = found[-1]
    past = msgspec.structs.replace(wanted, follow=False)
    if wanted.tail is not None:
        with closing(_TailMemory(engine)) as memory:
            last, until = await _last_lines(engine, found, past, wanted.tail, memory)
            since_ns = time_ns(until) + 1 if until else since_ns
            for chunk in last:
                yield chunk
            last.clear()  # free the memory, because a client may follow the log for days
        if wanted.follow:
            yield END_OF_PAST
    else:
        if until_ms := await _deleted_until_ms(engine, found[0], wanted):
            yield LogChunk(wanted.streams[0], b"", deleted_until_ms=until_ms)
        for earlier in found if not wanted.follow else found[:-1]:
            async with aclosing(_read(engine, earlier, past)) as batches:
                async for batch in batches:
                    for chunk in batch.chunks:
                        yield chunk
    if not wanted.follow:
        return
    # Follow the log from the last line that was sent, or from the current time if `tail` is 0.
    live = LogRequest(wanted.streams, 0 if wanted.tail == 0 else None, since_ns, follow=True)
    container: Found | None = newest
    if wanted.tail == 0:
        since_ns = max(since_ns, time.time_ns())
    while container is not None:
        async with aclosing(_read(engine, container, live)) as batches:
            async for batch in batches:
                since_ns = max(since_ns, time_ns(batch.until.decode(errors="replace")) + 1)
                for chunk in batch.chunks:
                    yield chunk
        ended = container.attempt
        later = await _containers_of(engine, marks, task_id)
        container = next((other for other in later if other.attempt > ended), None)
        # The next attempt usually continues the same container's log.
        live = msgspec.structs.replace(live, tail=None, since_ns=since_ns)


async def _deleted_until_ms(engine: Engine, one: Found, wanted: LogRequest) -> int:
    """Return the time of the oldest line if rotation may have deleted wanted lines, or else 0.

    The engine does not say whether it has deleted a file, only where the files are. It may have if
    the container has all the files that it is allowed, which only root on its host can see.
    """

    def has_all_files(client: Client) -> bool:
        inspected = containers.inspect(client, one.id) or {}
        config = inspected.get("HostConfig", {}).get("LogConfig", {}).get("Config") or {}
        path = inspected.get("LogPath")
        count = config.get("max-file", "")
        return bool(path) and count.isdecimal() and os.path.exists(f"{path}.{int(count) - 1}")

    if not wanted.streams or not await engine.call(has_all_files):
        return 0
    async with aclosing(_read(engine, one, LogRequest(("stdout", "stderr")))) as batches:
        first = await anext(batches, None)
    at_ms = first.chunks[0].at_ms if first else 0
    return at_ms if at_ms * 1_000_000 > wanted.since_ns else 0


async def _containers_of(engine: Engine, marks: NodeLabels, task_id: TaskId) -> list[Found]:
    return await engine.call(partial(containers.listing, node_labels=marks, task_id=task_id))


async def _last_lines(
    engine: Engine, found: list[Found], wanted: LogRequest, count: int, memory: _TailMemory
) -> tuple[list[LogChunk], str]:
    """Return the last `count` lines across all attempts, oldest first.

    Also return the timestamp of the last line, or "" if there are no lines.
    """
    chunks: list[LogChunk] = []
    until = b""
    for container in reversed(found):
        missing = count - sum(chunk.data.count(b"\n") for chunk in chunks)
        if missing <= 0:
            break
        # The engine's `tail` option counts lines from both stdout and stderr, so it is usable only
        # when both streams are requested.
        wants_both_streams = len(set(wanted.streams)) > 1
        attempt_request = msgspec.structs.replace(
            wanted, tail=missing if wants_both_streams else None
        )
        kept: deque[LogChunk] = deque()
        lines = size_bytes = 0
        async with aclosing(_read(engine, container, attempt_request)) as batches:
            async for batch in batches:
                until = until if chunks else batch.until
                for chunk in batch.chunks:
                    memory.add(chunk)
                    kept.append(chunk)
                    lines += chunk.data.count(b"\n")
                    size_bytes += len(chunk.data)
                    while (
                        size_bytes > TAIL_BYTES_MAX or lines - kept[0].data.count(b"\n") > missing
                    ):
                        dropped = kept.popleft()
                        memory.remove(dropped)
                        lines -= dropped.data.count(b"\n")
                        size_bytes -= len(dropped.data)
        chunks = [*kept, *chunks]
    return last_lines(chunks, count), until.decode(errors="replace")


async def _read(engine: Engine, one: Found, wanted: LogRequest) -> AsyncGenerator[Batch]:
    """Yield a container's log in batches. A missing container has no output."""
    if not wanted.streams:
        return
    await engine.check()
    engine.hangs.check(one.id)
    try:
        async with open_stream(
            engine,
            "GET",
            f"/containers/{one.id}/logs",
            query=_parameters(wanted),
            idle_timeout_s=READ_TIMEOUT_S,
        ) as connection:
            if connection.status == HTTPStatus.NOT_FOUND:
                return
            if not connection.is_ok:
                raise refusal(connection.status, await connection.error_message())
            if wanted.follow:
                connection.idle_timeout_s = None  # a task may print nothing for days
            async for entries in connection.entries(has_tty=one.has_tty):
                yield batch_of(entries)
    except STREAM_ERRORS as error:
        raise engine_down(f"lost the output: {describe(error)}") from None


def _parameters(wanted: LogRequest) -> dict[str, str | int]:
    seconds, ns = divmod(wanted.since_ns, 1_000_000_000)
    parameters: dict[str, str | int] = {
        "stdout": int("stdout" in wanted.streams),
        "stderr": int("stderr" in wanted.streams),
        "timestamps": 1,
        "follow": int(wanted.follow),
        "tail": "all" if wanted.tail is None else str(wanted.tail),
    }
    if wanted.since_ns > 0:
        parameters["since"] = f"{seconds}.{ns:09}"
    return parameters


def batch_of(entries: list[tuple[str, bytes]]) -> Batch:
    """Group (stream, data) entries into a batch.

    Each entry is a timestamp followed by a line, or by 16 KiB of a longer line.
    """
    chunks: list[LogChunk] = []
    parts: list[bytes] = []
    # the stream and the millisecond timestamp that the lines in `parts` share
    latest: tuple[str, bytes] | None = None
    until = b""

    def close() -> None:
        if latest is not None:
            stream, stamp = latest
            chunks.append(LogChunk(stream, b"".join(parts), _stamp_ms(stamp)))

    for stream, data in entries:
        stamp = b""
        if data[STAMP_BYTES : STAMP_BYTES + 1] == b" ":
            stamp, until = data[:STAMP_MS_BYTES], data[:STAMP_BYTES]
            data = data[STAMP_BYTES + 1 :]
        if latest != (stream, stamp):
            close()
            latest = (stream, stamp)
            parts = []
        parts.append(data)
    close()
    return Batch(chunks, until)


def _stamp_ms(stamp: bytes) -> int:
    """Parse the first STAMP_MS_BYTES of a timestamp, faster than time_ms(). Return 0 if invalid."""
    try:
        return max(0, (datetime.datetime.fromisoformat(stamp.decode()) - _EPOCH) // _MILLISECOND)
    except ValueError, TypeError:  # TypeError: the text has a time zone
        return 0
