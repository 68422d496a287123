"""Tests that nodes and the CLI do not mistake a truncated TLS response for a complete one.

A man-in-the-middle attacker can close a connection without being able to read it. With asyncio,
Python's `ssl` module treats this as a normal end of stream, regardless of the context's options.
Async code therefore relies on the content length or chunked encoding to detect truncation, and
every Cube agent sends one of these. http.client and urllib3 check for both incomplete HTTP framing
and a truncated TLS stream.
"""

import asyncio
import contextlib
import socket
import ssl
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest
from aiohttp import web

from cube.client.client import Client
from cube.client.credentials import Credentials
from cube.client.errors import NoAgent, StreamBroken
from cube.cluster.adapters.http_peers import HttpPeers
from cube.model.errors import Unavailable
from cube.model.ids import NodeId
from cube.ports.cluster import LogRequest
from cube.ports.log import LogPosition
from cube.tls import client_context, is_cut_off, new_context
from cube.trust.adapters.http_join import HttpJoin
from cube.trust.adapters.tls import NodeTls
from tests.support.trust.node_tls import CLUSTER, Authority

BODY = b"x" * 200_000
# Truncate the response after this many bytes. The cut is made at a TLS record boundary so that the
# stream looks intact.
CUT_BYTES = 100_000
TIMEOUT_S = 30.0
LOG_REQUEST = LogRequest(
    node_id=NodeId("n"), was_member=True, position=LogPosition(5, 2, "2 l:1 1", 4, 3), wait_ms=10
)


async def pass_records(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Forward whole TLS records until CUT_BYTES have passed."""
    passed = 0
    while passed < CUT_BYTES:
        head = await reader.readexactly(5)
        record = head + await reader.readexactly(int.from_bytes(head[3:]))
        writer.write(record)
        await writer.drain()
        passed += len(record)


@contextlib.asynccontextmanager
async def truncating_proxy(port: int) -> AsyncIterator[int]:
    """Yield the port of a proxy that forwards to `port` and cuts the response short."""

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        upstream_reader, upstream_writer = await asyncio.open_connection("127.0.0.1", port)

        async def ask() -> None:
            while data := await reader.read(65_536):
                upstream_writer.write(data)

        asking = asyncio.create_task(ask())
        with contextlib.suppress(EOFError, ConnectionError):
            await pass_records(upstream_reader, writer)
        asking.cancel()
        for end in (writer, upstream_writer):
            end.close()
            with contextlib.suppress(OSError):
                await end.wait_closed()

    async with await asyncio.start_server(forward, "127.0.0.1", 0) as proxy:
        yield proxy.sockets[0].getsockname()[1]


@contextlib.asynccontextmanager
async def node(tls: ssl.SSLContext) -> AsyncIterator[int]:
    """Serve BODY for every request.

    Log responses use chunked encoding, and all other responses have a content length.
    """

    async def answer(request: web.Request) -> web.StreamResponse:
        if not request.path.endswith("/logs"):
            return web.Response(body=BODY)
        response = web.StreamResponse()
        await response.prepare(request)
        with contextlib.suppress(ConnectionError):
            await response.write(BODY)
            await response.write_eof()
        return response

    app = web.Application()
    app.router.add_route("*", "/{tail:.*}", answer)
    runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=tls).start()
    try:
        yield runner.addresses[0][1]
    finally:
        await runner.cleanup()


@pytest.fixture
def files(tmp_path: Path) -> Path:
    return Authority().node(tmp_path / "n", "n")


async def test_node_raises_an_unavailable_error_when_it_receives_a_truncated_response(
    files: Path,
) -> None:
    tls = NodeTls(files, CLUSTER)
    peers = HttpPeers(tls.client)
    async with (
        asyncio.timeout(TIMEOUT_S),
        node(tls.server) as port,
        truncating_proxy(port) as proxy,
    ):
        assert await peers.log(f"127.0.0.1:{port}", LOG_REQUEST) == BODY
        with pytest.raises(Unavailable):
            await peers.log(f"127.0.0.1:{proxy}", LOG_REQUEST)
        await peers.close()


async def test_truncated_ca_download_raises_an_unavailable_error(
    files: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cube.trust.adapters.http_join.RESPONSE_BYTES_MAX", len(BODY))
    tls = NodeTls(files, CLUSTER)
    async with (
        asyncio.timeout(TIMEOUT_S),
        node(tls.api_server) as port,
        truncating_proxy(port) as proxy,
    ):
        assert await HttpJoin().ca(f"127.0.0.1:{port}") == BODY.decode()
        with pytest.raises(Unavailable):
            await HttpJoin().ca(f"127.0.0.1:{proxy}")


@pytest.mark.parametrize(
    ("read", "broken"),
    [
        (lambda client: client.config_value("app.toml"), NoAgent),
        (lambda client: b"".join(client.logs("shop.web.0")), StreamBroken),
        (lambda client: b"".join(client.logs("shop.web.0", follow=True)), StreamBroken),
        (lambda client: b"".join(client.save_state()), StreamBroken),
    ],
    ids=["config", "logs", "logs -f", "snapshot"],
)
async def test_truncated_response_to_the_cli_raises_an_error(
    files: Path, read: Callable[[Client], bytes], broken: type[Exception]
) -> None:
    credentials = Credentials(ca_file=str(files / "ca.crt"))

    def ask(port: int) -> bytes:
        with Client([f"127.0.0.1:{port}"], credentials, timeout_s=TIMEOUT_S) as client:
            return read(client)

    async with node(NodeTls(files, CLUSTER).api_server) as port, truncating_proxy(port) as proxy:
        assert await asyncio.to_thread(ask, port) == BODY
        with pytest.raises(broken):
            await asyncio.to_thread(ask, proxy)


@pytest.mark.parametrize("sends_close_notify", [True, False])
async def test_truncation_without_content_length_is_detected_by_missing_close_notify(
    files: Path, sends_close_notify: bool
) -> None:
    """Streams such as Docker exec output have no content length, so the socket itself must detect
    the truncation.
    """
    client_socket, server_socket = socket.socketpair()

    def serve() -> None:
        context = new_context(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(files / "node.crt", files / "node.key")
        with context.wrap_socket(server_socket, server_side=True) as connection:
            connection.sendall(b"half")
            if sends_close_notify:
                with contextlib.suppress(OSError):
                    connection.unwrap()
            else:
                # Like TCP, accept the client's alert. A closed Unix socket would fail that write.
                connection.shutdown(socket.SHUT_WR)
                connection.recv(1024)

    def read() -> bytes:
        context = client_context(files / "ca.crt")
        with context.wrap_socket(client_socket, server_hostname="127.0.0.1") as connection:
            assert connection.recv(4) == b"half"
            return connection.recv(1)

    serving = asyncio.create_task(asyncio.to_thread(serve))
    if sends_close_notify:
        assert await asyncio.to_thread(read) == b""
    else:
        with pytest.raises(ssl.SSLError) as caught:
            await asyncio.to_thread(read)
        assert is_cut_off(caught.value)
    await serving
