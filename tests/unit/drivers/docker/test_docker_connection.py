"""How the engine's answers are read, and where their length ends; no engine."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any, TypeVar, cast

import pytest

from cube.drivers.docker.engine.connection import (
    HEAD_BYTES_MAX,
    PROBLEM_BYTES_MAX,
    WEATHER,
    Connection,
)

T = TypeVar("T")
HEAD = b"HTTP/1.1 200 OK\r\n"
CHUNKED = HEAD + b"Transfer-Encoding: chunked\r\n\r\n"
UPGRADE = {"Connection": "Upgrade", "Upgrade": "tcp"}


def asked(answer: bytes, then: Callable[[Connection], Awaitable[T]], **headers: str) -> T:
    """What `then` finds on a connection whose other end answers this, and hangs up."""

    async def main() -> T:
        reader = asyncio.StreamReader()
        reader.feed_data(answer)
        reader.feed_eof()
        writer = SimpleNamespace(write=lambda _: None, drain=lambda: asyncio.sleep(0))
        connection = Connection(reader, cast("Any", writer))
        await connection.request("GET", "/", headers)
        return await then(connection)

    return asyncio.run(main())


async def body(connection: Connection) -> bytes:
    return b"".join([piece async for piece in connection.body()])


def test_an_answer_is_read_to_its_end() -> None:
    assert asked(CHUNKED + b"3\r\nabc\r\n2;x=y\r\nde\r\n0\r\nA: b\r\n\r\n", body) == b"abcde"
    assert asked(HEAD + b"Content-Length: 3\r\n\r\nabcd", body) == b"abc"
    assert asked(HEAD + b"\r\nabcd", body) == b"abcd"
    assert asked(HEAD + b"Content-Length: 0\r\n\r\n", body) == b""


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
def test_an_answer_that_is_cut_off_or_wrong_or_endless_is_not_taken_for_whole(
    answer: bytes,
) -> None:
    with pytest.raises(WEATHER):
        asked(answer, body)


def test_what_comes_with_the_head_of_a_changed_protocol_is_not_lost() -> None:
    async def rest(connection: Connection) -> list[bytes]:
        assert connection.status == 101
        return [await connection.read() for _ in range(3)]

    switched = b"HTTP/1.1 101 UPGRADED\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n"
    assert asked(switched + b"early", rest, **UPGRADE) == [b"early", b"", b""]


@pytest.mark.parametrize(
    ("answer", "told"),
    [
        (b'Content-Length: 17\r\n\r\n{"message":"full"}', "Docker Engine: HTTP status 500"),
        (b'Content-Length: 18\r\n\r\n{"message":"full"}', "Docker Engine: full"),
        (b'Transfer-Encoding: chunked\r\n\r\n12\r\n{"message":"full"}\r\n0\r\n\r\n', "Docker Engine: full"),
        (b"\r\n" + b" " * 2 * PROBLEM_BYTES_MAX + b'{"message":"far"}', "Docker Engine: HTTP status 500"),
    ],
)  # fmt: skip
def test_the_engines_reason_is_read_within_bounds(answer: bytes, told: str) -> None:
    async def problem(connection: Connection) -> str:
        return (await connection.problem()).message

    assert asked(b"HTTP/1.1 500 Internal Server Error\r\n" + answer, problem) == told
