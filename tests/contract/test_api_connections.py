"""The API's own sockets under connections that nobody has proved anything on."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import re
import socket
from collections.abc import AsyncIterator

import aiohttp
import pytest

from cube.agent.listening import ApiServer
from cube.api import unreadable
from cube.api.app import make_app
from cube.api.call import Api
from cube.api.limits import connection_guard
from cube.api.security.auth import Access
from cube.config.settings import BindSection
from cube.host import accepting, descriptors
from cube.host.accepting import Acceptor
from cube.model import commands as c
from cube.model.diagnostics.log_throttle import LogThrottle
from cube.model.security.trust import TokenRole, secret_hash
from tests.fakes.clock import FakeClock
from tests.fakes.cluster import FakeCluster, FakePeers
from tests.fakes.keys import stored_values
from tests.fakes.served import SETTINGS, token_desk
from tests.support.builders import World
from tests.support.descriptors import no_descriptors
from tests.support.ports import free_port
from tests.unit.api.test_api_auth import IDS, SECRET, bearer

HOST = "127.0.0.1"
PATIENCE_S = 0.3  # instead of ten seconds for a header
DEADLINE_S = 20.0
OPEN_REQUEST = b"GET /v1/livez HTTP/1.1\r\nHost: localhost\r\n\r\n"


@pytest.fixture
async def port(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[int]:
    """Of an API that asks for tokens, in an agent's own server, without TLS."""
    monkeypatch.setattr(connection_guard, "HEADER_S", PATIENCE_S)
    world = World()
    numbers = itertools.count()
    api = Api(
        FakeCluster(world, "n1"), FakePeers(), token_desk(world),
        stored_values(lambda: world.state).seal, SETTINGS, Access(tokens=True),
        clock=FakeClock(), new_id=lambda: f"id-{next(numbers)}",
    )  # fmt: skip
    world.do(c.CreateToken(IDS["viewer"], secret_hash(SECRET), TokenRole.VIEWER))
    found = free_port()
    server = ApiServer(make_app(api), BindSection(address=HOST, http=found), None)
    await server.open()
    yield found
    await server.close()


async def status(port: int, path: str = "/v1/status", **headers: str) -> int:
    async with (
        aiohttp.ClientSession() as session,
        session.get(f"http://{HOST}:{port}{path}", headers=headers or bearer(IDS["viewer"])) as got,
    ):
        await got.read()
        return got.status


async def drips(writer: asyncio.StreamWriter, reader: asyncio.StreamReader) -> None:
    """A byte at a time, until the other end has had enough."""
    async with asyncio.timeout(DEADLINE_S):
        with contextlib.suppress(ConnectionError):
            while not reader.at_eof():
                writer.write(b"x")
                await writer.drain()
                await asyncio.sleep(PATIENCE_S / 20)
    writer.close()


async def test_a_header_that_drips_is_not_waited_for(port: int) -> None:
    reader, writer = await asyncio.open_connection(HOST, port)
    writer.write(b"GET / HTTP/1.1\r\nX: ")
    await drips(writer, reader)


async def test_nor_is_a_later_one_on_the_same_connection(port: int) -> None:
    reader, writer = await asyncio.open_connection(HOST, port)
    writer.write(OPEN_REQUEST)
    assert b"200 OK" in await reader.readuntil(b"\r\n\r\n")
    writer.write(b"GET / HTTP/1.1\r\nX: ")
    await drips(writer, reader)


async def test_between_requests_and_while_it_is_answered_a_connection_has_time(port: int) -> None:
    reader, writer = await asyncio.open_connection(HOST, port)
    token = bearer(IDS["viewer"])["Authorization"].encode()
    wait_ms = round(3_000 * PATIENCE_S)
    waits = b"GET /v1/jobs?index=9999&wait=%dms HTTP/1.1\r\nHost: localhost\r\n" % wait_ms
    for request in (OPEN_REQUEST, waits + b"Authorization: " + token + b"\r\n\r\n", OPEN_REQUEST):
        writer.write(request)
        head = await reader.readuntil(b"\r\n\r\n")
        assert b"200 OK" in head
        [length] = re.findall(rb"Content-Length: (\d+)", head)
        await reader.readexactly(int(length))
        await asyncio.sleep(2 * PATIENCE_S)  # longer than for a header
    writer.close()


async def test_who_comes_is_answered_however_many_say_nothing(
    port: int, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The oldest of them make way, and that is one line of the log."""
    monkeypatch.setattr(connection_guard, "HEADER_S", 10 * DEADLINE_S)  # none goes for being slow
    silent = [await asyncio.open_connection(HOST, port) for _ in range(600)]
    assert await status(port) == 200
    async with asyncio.timeout(DEADLINE_S):
        assert await silent[0][0].read() == b""
    assert not silent[-1][0].at_eof()
    for _, writer in silent:
        writer.close()
    [refused] = [r.message for r in caplog.records if "connections_refused" in r.message]
    assert "reason=too_many" in refused


async def test_bodies_of_strangers_are_short_or_not_read(port: int) -> None:
    """By what they say of their length, and by what comes."""
    url = f"http://{HOST}:{port}/v1/internal/enrol"

    async def without_end() -> AsyncIterator[bytes]:
        for _ in range(1_000):
            yield b" " * 1_024

    json = {"Content-Type": "application/json"}
    async with aiohttp.ClientSession(headers=json) as session:
        for body in (b" " * (17 << 10), without_end()):
            try:
                async with session.post(url, data=body) as got:
                    assert got.status == 413
            except aiohttp.ClientConnectionError:
                pass  # it was closed before all was written: refused as well
        async with session.post(url, data=b" " * (15 << 10)) as got:
            assert got.status == 400


async def test_who_may_not_is_told_before_the_body_is_read(port: int) -> None:
    reader, writer = await asyncio.open_connection(HOST, port)
    writer.write(
        b"POST /v1/jobs HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
        b"Content-Length: 1000000\r\n\r\n"
    )
    async with asyncio.timeout(DEADLINE_S):
        assert b"401" in await reader.readline()
    writer.close()


async def test_requests_that_cannot_be_read_are_one_line(
    port: int, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    [known] = unreadable.log.filters
    monkeypatch.setattr(known, "_seldom", LogThrottle())
    for sent in (
        b"GET / HTTP/9\r\n\r\n",
        b"\0\r\n\r\n",
        b"GET / HTTP/1.1\r\nContent-Length: x\r\n\r\n",
    ) * 5:
        reader, writer = await asyncio.open_connection(HOST, port)
        writer.write(sent)
        assert b"400" in await reader.read()
        writer.close()
    [record] = [r for r in caplog.records if r.levelno >= logging.WARNING]
    assert record.getMessage().startswith("requests_unreadable count=1 error=BadStatusLine")
    assert "\n" not in record.getMessage() and record.exc_info is None


async def test_no_descriptor_for_a_connection_is_weather(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """It waits in the kernel, and is taken once there is one."""
    monkeypatch.setattr(accepting, "AGAIN_S", 0.01)
    came: asyncio.Queue[socket.socket] = asyncio.Queue()
    acceptor = Acceptor(HOST, 0, 10, lambda connection, _: came.put_nowait(connection))
    client = socket.create_connection((HOST, acceptor.port))
    with no_descriptors():
        assert descriptors.is_reserved(descriptors.limit() - 1)
        for _ in range(10):
            await asyncio.sleep(0.01)
        assert came.empty()
    async with asyncio.timeout(DEADLINE_S):
        connection = await came.get()
    assert not descriptors.is_reserved(connection.fileno())
    for one in (connection, client):
        one.close()
    acceptor.close()
    assert len([r for r in caplog.records if "accept_failed" in r.message]) == 1
    assert [r for r in caplog.records if r.levelno > logging.WARNING] == []
