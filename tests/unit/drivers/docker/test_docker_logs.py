"""Tests for reading container logs from the Docker Engine in batches."""

import asyncio
import io
import struct
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cube.drivers.docker.engine import connection as connections
from cube.drivers.docker.output import batch_of
from cube.model.last_lines import last_lines
from cube.model.launch import LogChunk

STREAMS = {"stdout": 1, "stderr": 2}


def read_entries(data: bytes, piece_bytes: int, *, has_tty: bool) -> list[list[tuple[str, bytes]]]:
    """Return the batches of log entries in a chunked HTTP body.

    The response is delivered in pieces of `piece_bytes` bytes.
    """
    response = io.BytesIO(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n" + data)
    peer = SimpleNamespace(
        read=lambda _: asyncio.sleep(0, response.read(piece_bytes)),
        write=lambda _: None,
        drain=lambda: asyncio.sleep(0),
    )

    async def main() -> list[list[tuple[str, bytes]]]:
        connection = connections.Connection(cast("Any", peer), cast("Any", peer))
        await connection.request("GET", "/", {})
        return [batch async for batch in connection.entries(has_tty=has_tty)]

    with mock.patch.object(connections, "BATCH_INTERVAL_S", 0):
        return asyncio.run(main())


def chunk(data: bytes) -> bytes:
    return b"%x\r\n%b\r\n" % (len(data), data)


@given(
    st.lists(st.tuples(st.sampled_from(["stdout", "stderr"]), st.binary(min_size=1, max_size=64))),
    st.integers(1, 200),
)
def test_log_entries_are_decoded_however_the_stream_is_split(
    entries: list[tuple[str, bytes]], piece_bytes: int
) -> None:
    frames = [struct.pack(">BxxxL", STREAMS[name], len(data)) + data for name, data in entries]
    data = b"".join(map(chunk, frames))
    found = read_entries(data + chunk(b""), piece_bytes, has_tty=False)
    assert [entry for batch in found for entry in batch] == entries
    for cut in (data, (data + chunk(b""))[:-4], data[:-3]):  # the engine died mid-response
        with pytest.raises(ValueError, match="stream ended"):
            read_entries(cut, piece_bytes, has_tty=False)


@pytest.mark.parametrize(
    "data", [b"-5\r\n", b"zz\r\n", b"x" * 99, b"fffffffff\r\n", chunk(b"\x09" * 9)]
)
def test_malformed_log_stream_raises_value_error(data: bytes) -> None:
    with pytest.raises(ValueError, match=r"invalid (chunk|frame|literal)"):
        read_entries(data, 9, has_tty=False)


def test_tty_log_yields_one_entry_per_http_chunk() -> None:
    data = b"".join(map(chunk, (b"a\r\n", b"b%\rc%\r\n", b"open", b"")))
    [found] = read_entries(data, 999, has_tty=True)
    assert found == [("stdout", b"a\n"), ("stdout", b"b%\rc%\n"), ("stdout", b"open")]


def test_log_lines_written_to_the_same_stream_in_the_same_millisecond_are_merged() -> None:
    entries = [
        (stream, f"2026-01-02T03:04:05.{at} {text}".encode())
        for stream, at, text in (
            ("stdout", "001000001Z", "a\n"), ("stdout", "001999999Z", "b\n"),
            ("stderr", "001999999Z", "c\n"), ("stdout", "002000000Z", "d\n"),
        )
    ]  # fmt: skip
    batch = batch_of(entries)
    assert [(log_chunk.stream, log_chunk.data, log_chunk.at_ms % 1000) for log_chunk in batch.chunks] == [
        ("stdout", b"a\nb\n", 1), ("stderr", b"c\n", 1), ("stdout", b"d\n", 2),
    ]  # fmt: skip
    assert batch.until == b"2026-01-02T03:04:05.002000000Z"


@pytest.mark.parametrize(
    ("stamp", "at_ms"),
    [
        (b"2001-09-09T01:46:40.050999999Z", 1_000_000_000_050),
        (b"0001-01-01T00:00:00.000000000Z", 0),
        (b"2001-09-09T01:46:40+0100000000", 0),
        (b"\xff" * 30, 0),
    ],
)
def test_log_line_has_the_time_of_a_valid_stamp_only(stamp: bytes, at_ms: int) -> None:
    assert [one.at_ms for one in batch_of([("stdout", stamp + b" a\n")]).chunks] == [at_ms]


@pytest.mark.parametrize(
    ("count", "last"),
    [(0, ""), (1, "open"), (2, "e\nopen"), (3, "10%\r99%\u2028\x85\x0bd\ne\nopen"),
     (4, "b\n10%\r99%\u2028\x85\x0bd\ne\nopen"), (9, "a\nb\n10%\r99%\u2028\x85\x0bd\ne\nopen")],
)  # fmt: skip
def test_log_tail_splits_lines_only_at_line_feeds(count: int, last: str) -> None:
    """A progress bar counts as one line, however many carriage returns it contains."""
    texts = ("a\nb\n", "10%\r99%", "\u2028\x85\x0bd\n", "e\n", "open")
    chunks = [LogChunk("stdout", text.encode()) for text in texts]
    assert b"".join(log_chunk.data for log_chunk in last_lines(chunks, count)).decode() == last
