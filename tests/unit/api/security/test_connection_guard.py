"""Tests that the connection guard passes data with many lines to the HTTP parser in small pieces."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator
from typing import cast

from aiohttp import web

from cube.api.limits.connection_guard import LINES_PER_READ_MAX, ConnectionGuard
from cube.api.limits.connection_limits import ConnectionLimits, bounds_of

TINY_CHUNKS = b"".join(b"1\r\n%d\r\n" % (number % 7) for number in range(10_000))
DEADLINE_S = 10.0


class Parser(asyncio.Protocol):
    """A stand-in for aiohttp that records its input, and can pause reading after each piece."""

    transport: asyncio.Transport

    def __init__(self, *, pauses: bool = False) -> None:
        self.pauses = pauses
        self.pieces: asyncio.Queue[bytes] = asyncio.Queue()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        self.pieces.put_nowait(data)
        if self.pauses:
            self.transport.pause_reading()

    async def read(self, size_bytes: int) -> list[bytes]:
        pieces: list[bytes] = []
        while sum(map(len, pieces)) < size_bytes:
            pieces.append(await self.pieces.get())
        return pieces


@contextlib.asynccontextmanager
async def guarded(parser: asyncio.Protocol) -> AsyncIterator[socket.socket]:
    """Yield the client's end of a guarded connection."""
    client, server = socket.socketpair()
    guard = ConnectionGuard(
        number=0,
        connection=server,
        limits=ConnectionLimits(bounds_of(1024)),
        handler=parser,
        on_late=lambda: None,
        on_gone=lambda: None,
    )
    transport, _ = await asyncio.get_running_loop().connect_accepted_socket(lambda: guard, server)
    with client, contextlib.closing(transport):
        async with asyncio.timeout(DEADLINE_S):
            yield client


async def test_tiny_chunks_reach_the_parser_in_order_and_in_small_pieces() -> None:
    async with guarded(parser := Parser()) as client:
        client.sendall(TINY_CHUNKS)
        pieces = await parser.read(len(TINY_CHUNKS))
        assert b"".join(pieces) == TINY_CHUNKS
        assert max(piece.count(b"\r\n") for piece in pieces) <= LINES_PER_READ_MAX
        client.sendall(bytes(8_000))
        assert await parser.pieces.get() == bytes(8_000)


async def test_guard_does_not_resume_a_connection_that_the_parser_has_paused() -> None:
    async with guarded(parser := Parser(pauses=True)) as client:
        client.sendall(TINY_CHUNKS)
        first = await parser.pieces.get()
        for _ in range(100):
            await asyncio.sleep(0)
        assert parser.pieces.empty() and not parser.transport.is_reading()
        parser.pauses = False
        parser.transport.resume_reading()
        assert first + b"".join(await parser.read(len(TINY_CHUNKS) - len(first))) == TINY_CHUNKS


async def test_guard_stops_reading_ahead_of_a_parser_that_pauses_and_resumes() -> None:
    """aiohttp does this for pipelined requests, which need no token."""
    async with guarded(parser := Parser(pauses=True)) as client:
        client.setblocking(False)
        unparsed_bytes = 0
        for _ in range(200):
            with contextlib.suppress(BlockingIOError):
                unparsed_bytes += client.send(TINY_CHUNKS)
            unparsed_bytes -= len(await parser.pieces.get())
            await asyncio.sleep(0)  # the parser stays paused while it handles a request
            parser.transport.resume_reading()
        assert unparsed_bytes < client.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) + (1 << 19)


async def test_websocket_frames_reach_the_parser_in_order_and_in_small_pieces() -> None:
    frames = b"\x89\x00\x8a\x00\x82\x00" * 10_000
    async with guarded(parser := Parser()) as client:
        guard = parser.transport.get_protocol()
        assert isinstance(guard, ConnectionGuard)
        guard.on_upgraded()
        client.sendall(frames)
        pieces = await parser.read(len(frames))
        assert b"".join(pieces) == frames
        assert max(map(len, pieces)) <= 8192


async def test_parser_gets_a_limited_amount_of_any_data_at_a_time() -> None:
    """A parse error holds several copies of the data that caused it."""
    garbage = bytes(range(128, 255)) * 1_000
    async with guarded(parser := Parser(pauses=True)) as client:
        client.sendall(garbage)
        first = await parser.pieces.get()
        assert parser.pieces.empty()
        parser.pauses = False
        parser.transport.resume_reading()
        pieces = [first, *await parser.read(len(garbage) - len(first))]
        assert b"".join(pieces) == garbage
        assert max(map(len, pieces)) <= 16 * 1024


async def test_aiohttp_gets_no_more_data_after_a_parse_error() -> None:
    """Further data would make aiohttp queue more errors while the request awaits its body."""
    is_waiting = asyncio.Event()

    async def read_body(request: web.BaseRequest) -> web.Response:
        is_waiting.set()
        return web.Response(body=await request.read())

    handler = web.Server(read_body)()
    async with guarded(handler) as client:
        client.sendall(b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n")
        await is_waiting.wait()
        assert handler.transport is not None
        handler.transport.get_protocol().data_received(b"z" * 100_000)  # type: ignore[attr-defined]
        assert len(handler._messages) == 1
        await handler.shutdown(0.001)


async def test_data_after_an_unanswered_upgrade_request_ends_the_connection() -> None:
    """aiohttp would collect the data, and parse all of it in one step if it declines the upgrade."""
    is_waiting = asyncio.Event()

    async def never_answer(request: web.BaseRequest) -> web.Response:
        is_waiting.set()
        return await asyncio.Future[web.Response]()

    handler = web.Server(never_answer)()
    async with guarded(handler) as client:
        client.sendall(
            b"GET / HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n"
        )
        await is_waiting.wait()
        transport = handler.transport
        assert transport is not None
        transport.get_protocol().data_received(b"1\r\n \r\n" * 100)  # type: ignore[attr-defined]
        collected, is_closing = handler._message_tail, transport.is_closing()
        await handler.shutdown(0.001)
        assert not collected and is_closing
