"""Tests for how the API server handles unauthenticated connections."""

import asyncio
import contextlib
import itertools
import logging
import re
import socket
from collections.abc import AsyncIterator

import aiohttp
import pytest
from aiohttp import web

from cube.agent.listening import ApiServer
from cube.api import malformed_requests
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
from tests.fakes.served import SETTINGS, token_issuer
from tests.support.api.auth import IDS, SECRET, bearer
from tests.support.builders import World
from tests.support.descriptors import no_descriptors
from tests.support.ipv6 import ipv6_socket
from tests.support.ports import free_port

HOST = "127.0.0.1"
HEADER_TIMEOUT_S = 0.3  # The tests use this instead of the normal header timeout of ten seconds.
DEADLINE_S = 20.0
OPEN_REQUEST = b"GET /v1/livez HTTP/1.1\r\nHost: localhost\r\n\r\n"


@pytest.fixture
async def port(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[int]:
    """Start the agent's API server with token authentication and no TLS, and yield its port."""
    monkeypatch.setattr(connection_guard, "HEADER_TIMEOUT_S", HEADER_TIMEOUT_S)
    world = World()
    numbers = itertools.count()
    api = Api(
        cluster=FakeCluster(world, "n1"),
        peers=FakePeers(),
        tokens=token_issuer(world),
        seal=stored_values(lambda: world.state).seal,
        settings=SETTINGS,
        access=Access(tokens=True),
        clock=FakeClock(),
        new_id=lambda: f"id-{next(numbers)}",
    )
    world.do(c.CreateToken(IDS["viewer"], secret_hash(SECRET), TokenRole.VIEWER))
    found = free_port()
    server = ApiServer(make_app(api), BindSection(address=HOST, http=found), None)
    await server.open()
    yield found
    await server.close()


async def status(port: int, path: str = "/v1/status", **headers: str) -> int:
    async with (
        aiohttp.ClientSession() as session,
        session.get(
            f"http://{HOST}:{port}{path}", headers=headers or bearer(IDS["viewer"])
        ) as response,
    ):
        await response.read()
        return response.status


async def send_slowly(writer: asyncio.StreamWriter, reader: asyncio.StreamReader) -> None:
    """Send one byte at a time until the server closes the connection."""
    async with asyncio.timeout(DEADLINE_S):
        with contextlib.suppress(ConnectionError):
            while not reader.at_eof():
                writer.write(b"x")
                await writer.drain()
                await asyncio.sleep(HEADER_TIMEOUT_S / 20)
    writer.close()


async def test_connection_is_closed_when_request_header_arrives_too_slowly(port: int) -> None:
    reader, writer = await asyncio.open_connection(HOST, port)
    writer.write(b"GET / HTTP/1.1\r\nX: ")
    await send_slowly(writer, reader)


async def test_connection_is_closed_when_header_of_second_request_arrives_too_slowly(
    port: int,
) -> None:
    reader, writer = await asyncio.open_connection(HOST, port)
    writer.write(OPEN_REQUEST)
    assert b"200 OK" in await reader.readuntil(b"\r\n\r\n")
    writer.write(b"GET / HTTP/1.1\r\nX: ")
    await send_slowly(writer, reader)


async def test_header_timeout_does_not_apply_to_idle_connections_or_long_polls(port: int) -> None:
    reader, writer = await asyncio.open_connection(HOST, port)
    token = bearer(IDS["viewer"])["Authorization"].encode()
    wait_ms = round(3_000 * HEADER_TIMEOUT_S)
    waits = b"GET /v1/jobs?index=9999&wait=%dms HTTP/1.1\r\nHost: localhost\r\n" % wait_ms
    for request in (OPEN_REQUEST, waits + b"Authorization: " + token + b"\r\n\r\n", OPEN_REQUEST):
        writer.write(request)
        head = await reader.readuntil(b"\r\n\r\n")
        assert b"200 OK" in head
        [length] = re.findall(rb"Content-Length: (\d+)", head)
        await reader.readexactly(int(length))
        await asyncio.sleep(2 * HEADER_TIMEOUT_S)  # Wait longer than the header timeout.
    writer.close()


async def test_new_client_is_served_despite_many_connections_that_send_nothing(
    port: int, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The server closes the oldest silent connections and logs a single line about them."""
    # Make the header timeout so long that it never expires during the test.
    monkeypatch.setattr(connection_guard, "HEADER_TIMEOUT_S", 10 * DEADLINE_S)
    silent = [await asyncio.open_connection(HOST, port) for _ in range(600)]
    assert await status(port) == 200
    async with asyncio.timeout(DEADLINE_S):
        assert await silent[0][0].read() == b""
    assert not silent[-1][0].at_eof()
    for _, writer in silent:
        writer.close()
    [refused] = [r.message for r in caplog.records if "connections_refused" in r.message]
    assert "reason=too_many" in refused


async def test_large_request_bodies_from_unauthenticated_clients_are_rejected(port: int) -> None:
    """The limit applies to both the declared Content-Length and the bytes received."""
    url = f"http://{HOST}:{port}/v1/internal/enrol"

    async def large_stream() -> AsyncIterator[bytes]:
        for _ in range(1_000):
            yield b" " * 1_024

    json = {"Content-Type": "application/json"}
    async with aiohttp.ClientSession(headers=json) as session:
        for body in (b" " * (17 << 10), large_stream()):
            try:
                async with session.post(url, data=body) as response:
                    assert response.status == 413
            except aiohttp.ClientConnectionError:
                pass  # Closing the connection during the upload also counts as a rejection.
        async with session.post(url, data=b" " * (15 << 10)) as response:
            assert response.status == 400


async def test_unauthenticated_request_is_rejected_before_body_is_read(port: int) -> None:
    reader, writer = await asyncio.open_connection(HOST, port)
    writer.write(
        b"POST /v1/jobs HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
        b"Content-Length: 1000000\r\n\r\n"
    )
    async with asyncio.timeout(DEADLINE_S):
        assert b"401" in await reader.readline()
    writer.close()


async def test_repeated_malformed_requests_are_logged_only_once(
    port: int, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    [known] = malformed_requests.log.filters
    monkeypatch.setattr(known, "_throttle", LogThrottle())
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


async def test_accept_is_retried_when_file_descriptors_run_out(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The connection waits in the kernel's backlog until a descriptor is free."""
    monkeypatch.setattr(accepting, "RETRY_DELAY_S", 0.01)
    accepted: asyncio.Queue[socket.socket] = asyncio.Queue()
    acceptor = Acceptor(HOST, 0, 10, lambda connection, _: accepted.put_nowait(connection))
    with contextlib.closing(acceptor), socket.create_connection((HOST, acceptor.port)):
        with no_descriptors():
            for _ in range(10):
                await asyncio.sleep(0.01)
            assert accepted.empty()
        async with asyncio.timeout(DEADLINE_S):
            connection = await accepted.get()
        with connection:
            assert not descriptors.is_reserved(connection.fileno())
    assert descriptors.is_reserved(descriptors.limit() - 1)
    assert len([r for r in caplog.records if "accept_failed" in r.message]) == 1
    assert [r for r in caplog.records if r.levelno > logging.WARNING] == []


@pytest.mark.parametrize("address", [HOST, "0.0.0.0"])
async def test_other_program_cannot_receive_the_clients_of_localhost_over_ipv6(
    address: str,
) -> None:
    server = ApiServer(web.Application(), BindSection(address=address, http=free_port()), None)
    with ipv6_socket() as other, ipv6_socket() as client:
        await server.open()
        try:
            with pytest.raises(OSError, match="in use"):
                other.bind(("::1", server.port))
            with pytest.raises(ConnectionRefusedError):  # the client then tries 127.0.0.1
                client.connect(("::1", server.port))
        finally:
            await server.close()
        other.bind(("::1", server.port))


async def test_server_starts_if_another_program_has_its_port_over_ipv6() -> None:
    server = ApiServer(
        web.Application(), BindSection(address=HOST, http=(port := free_port())), None
    )
    with ipv6_socket() as other:
        other.bind(("::1", port))
        other.listen()
        await server.open()
        assert server.port == port
        await server.close()
