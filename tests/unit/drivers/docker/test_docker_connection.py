"""Tests for parsing the Docker Engine's HTTP responses, without a running engine."""

import asyncio
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any, cast

import pytest

from cube.drivers.docker.engine.connection import (
    CONNECTION_ERRORS,
    ERROR_BODY_BYTES_MAX,
    HEAD_BYTES_MAX,
    LINE_BYTES_MAX,
    READ_BYTES,
    Connection,
)
from cube.drivers.docker.engine.engine import is_timeout
from cube.drivers.docker.engine.frames import HEADER

HEAD = b"HTTP/1.1 200 OK\r\n"
CHUNKED = HEAD + b"Transfer-Encoding: chunked\r\n\r\n"
UPGRADE = {"Connection": "Upgrade", "Upgrade": "tcp"}


def run_with_response[T](
    response: bytes, then: Callable[[Connection], Awaitable[T]], **headers: str
) -> T:
    """Call the `then` callback with a connection and return its result.

    The peer sends `response` and then closes the connection.
    """

    async def main() -> T:
        reader = asyncio.StreamReader()
        reader.feed_data(response)
        reader.feed_eof()
        writer = SimpleNamespace(write=lambda _: None, drain=lambda: asyncio.sleep(0))
        connection = Connection(reader, cast("Any", writer))
        await connection.request("GET", "/", headers)
        return await then(connection)

    return asyncio.run(main())


async def body(connection: Connection) -> bytes:
    return b"".join([piece async for piece in connection.body()])


def test_response_body_ends_at_the_last_chunk_or_the_content_length_or_the_end_of_the_stream() -> (
    None
):
    assert (
        run_with_response(CHUNKED + b"3\r\nabc\r\n2;x=y\r\nde\r\n0\r\nA: b\r\n\r\n", body)
        == b"abcde"
    )
    assert run_with_response(HEAD + b"Content-Length: 3\r\n\r\nabcd", body) == b"abc"
    assert run_with_response(HEAD + b"\r\nabcd", body) == b"abcd"
    assert run_with_response(HEAD + b"Content-Length: 0\r\n\r\n", body) == b""


@pytest.mark.parametrize(
    "answer",
    [
        b"", b"HTTP/1.1 200", HEAD, b"x" * 99, HEAD + b"Content-Length: 9\r\n\r\nabcd",
        HEAD + b"A: " + b"x" * 2 * HEAD_BYTES_MAX,
        *(
            CHUNKED + data
            for data in (
                b"3\r\nab", b"3\r\nabc", b"3\r\nabc\r\n", b"3\r\nabcd\r\n0\r\n\r\n", b"x\r\n", b"\r\n",
                b"0\r\n", b"f" * 2 * HEAD_BYTES_MAX, b"0\r\nA: " + b"x" * 2 * HEAD_BYTES_MAX,
            )
        ),
    ],
)  # fmt: skip
def test_truncated_malformed_or_oversized_response_raises_an_error(
    answer: bytes,
) -> None:
    with pytest.raises(CONNECTION_ERRORS):
        run_with_response(answer, body)


def test_data_sent_together_with_upgrade_headers_is_not_lost() -> None:
    async def rest(connection: Connection) -> list[bytes]:
        assert connection.status == 101
        return [await connection.read() for _ in range(3)]

    switched = b"HTTP/1.1 101 UPGRADED\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n"
    assert run_with_response(switched + b"early", rest, **UPGRADE) == [b"early", b"", b""]


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        (b'Content-Length: 17\r\n\r\n{"message":"full"}', "Docker Engine: HTTP status 500"),
        (b'Content-Length: 18\r\n\r\n{"message":"full"}', "Docker Engine: full"),
        (b'Transfer-Encoding: chunked\r\n\r\n12\r\n{"message":"full"}\r\n0\r\n\r\n', "Docker Engine: full"),
        (b"\r\n" + b" " * 2 * ERROR_BODY_BYTES_MAX + b'{"message":"far"}',
        "Docker Engine: HTTP status 500"),
    ],
)  # fmt: skip
def test_engine_error_message_is_read_up_to_a_size_limit(answer: bytes, expected: str) -> None:
    async def problem(connection: Connection) -> str:
        return (await connection.problem()).message

    assert (
        run_with_response(b"HTTP/1.1 500 Internal Server Error\r\n" + answer, problem) == expected
    )


async def lines(connection: Connection) -> list[bytes]:
    return [line async for line in connection.lines()]


def test_lines_that_span_several_http_chunks_are_reassembled() -> None:
    response = CHUNKED + b"3\r\na\nb\r\n3\r\nc\nd\r\n0\r\n\r\n"
    assert run_with_response(response, lines) == [b"a", b"bc", b"d"]


def test_oversized_line_raises_an_error() -> None:
    with pytest.raises(ValueError, match="longer than"):
        run_with_response(HEAD + b"\r\n" + b"x" * (LINE_BYTES_MAX + 1), lines)


async def unfinished_response(data: bytes) -> tuple[Connection, asyncio.StreamReader]:
    reader = asyncio.StreamReader()
    reader.feed_data(data)
    writer = SimpleNamespace(write=lambda _: None, drain=lambda: asyncio.sleep(0))
    connection = Connection(reader, cast("Any", writer))
    await connection.request("GET", "/", {})
    return connection, reader


async def test_idle_stream_times_out_after_its_idle_limit() -> None:
    connection, _ = await unfinished_response(CHUNKED)
    connection.idle_timeout_s = 0
    with pytest.raises(CONNECTION_ERRORS) as raised:
        await lines(connection)
    assert is_timeout(raised.value)


async def test_log_stream_does_not_read_ahead_of_its_consumer() -> None:
    log = (b"9\r\n" + HEADER.pack(1, 1) + b"x\r\n") * READ_BYTES
    connection, reader = await unfinished_response(CHUNKED + log)
    reader.feed_eof()
    assert await anext(connection.entries(has_tty=False))
    assert len(await reader.read()) >= len(log) - READ_BYTES
