"""Who is between two ends can close their connection, though not read it. What has come by then must not
be taken for all of it: neither by a node, nor by the command line.

Python's `ssl` on the event loop takes a cut for an end, whatever the context says: there the answer's own
length or chunks tell, which every Cube agent sends. http.client and urllib3 go by both.
"""

from __future__ import annotations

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
from tests.unit.trust.test_node_tls import CLUSTER, Authority

BODY = b"x" * 200_000
CUT_BYTES = 100_000  # after so many, at the end of a record: nothing looks broken
PATIENCE_S = 30.0
LOG_REQUEST = LogRequest(
    node_id=NodeId("n"), was_member=True, position=LogPosition(5, 2, "2 l:1 1", 4, 3), wait_ms=10
)


async def pass_records(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Whole records of TLS, until there were CUT_BYTES."""
    passed = 0
    while passed < CUT_BYTES:
        head = await reader.readexactly(5)
        record = head + await reader.readexactly(int.from_bytes(head[3:]))
        writer.write(record)
        await writer.drain()
        passed += len(record)


@contextlib.asynccontextmanager
async def cutting(port: int) -> AsyncIterator[int]:
    """A port that leads there, for a while."""

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        there, to_there = await asyncio.open_connection("127.0.0.1", port)

        async def ask() -> None:
            while data := await reader.read(65_536):
                to_there.write(data)

        asking = asyncio.create_task(ask())
        with contextlib.suppress(EOFError, ConnectionError):
            await pass_records(there, writer)
        asking.cancel()
        for end in (writer, to_there):
            end.close()
            with contextlib.suppress(OSError):
                await end.wait_closed()

    async with await asyncio.start_server(forward, "127.0.0.1", 0) as between:
        yield between.sockets[0].getsockname()[1]


@contextlib.asynccontextmanager
async def node(tls: ssl.SSLContext) -> AsyncIterator[int]:
    """Answers everything with BODY: of a length that it says, or in chunks for who asks for logs."""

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


async def test_an_answer_to_a_node_is_whole_or_an_error(files: Path) -> None:
    tls = NodeTls(files, CLUSTER)
    peers = HttpPeers(tls.client)
    async with asyncio.timeout(PATIENCE_S), node(tls.server) as port, cutting(port) as between:
        assert await peers.log(f"127.0.0.1:{port}", LOG_REQUEST) == BODY
        with pytest.raises(Unavailable):
            await peers.log(f"127.0.0.1:{between}", LOG_REQUEST)
        await peers.close()


async def test_a_ca_that_is_asked_for_is_whole_or_an_error(
    files: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cube.trust.adapters.http_join.ANSWER_BYTES_MAX", len(BODY))
    tls = NodeTls(files, CLUSTER)
    async with asyncio.timeout(PATIENCE_S), node(tls.api_server) as port, cutting(port) as between:
        assert await HttpJoin().ca(f"127.0.0.1:{port}") == BODY.decode()
        with pytest.raises(Unavailable):
            await HttpJoin().ca(f"127.0.0.1:{between}")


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
async def test_what_the_command_line_reads_is_whole_or_an_error(
    files: Path, read: Callable[[Client], bytes], broken: type[Exception]
) -> None:
    credentials = Credentials(ca_file=str(files / "ca.crt"))

    def ask(port: int) -> bytes:
        with Client([f"127.0.0.1:{port}"], credentials, timeout_s=PATIENCE_S) as client:
            return read(client)

    async with node(NodeTls(files, CLUSTER).api_server) as port, cutting(port) as between:
        assert await asyncio.to_thread(ask, port) == BODY
        with pytest.raises(broken):
            await asyncio.to_thread(ask, between)


@pytest.mark.parametrize("says_goodbye", [True, False])
async def test_without_a_length_the_other_ends_goodbye_tells(
    files: Path, says_goodbye: bool
) -> None:
    """As of an engine's command: whoever uses a socket of these contexts finds out."""
    ours, theirs = socket.socketpair()

    def serve() -> None:
        context = new_context(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(files / "node.crt", files / "node.key")
        with context.wrap_socket(theirs, server_side=True) as connection:
            connection.sendall(b"half")
            if says_goodbye:
                with contextlib.suppress(OSError):
                    connection.unwrap()

    def read() -> bytes:
        context = client_context(files / "ca.crt")
        with context.wrap_socket(ours, server_hostname="127.0.0.1") as connection:
            assert connection.recv(4) == b"half"
            return connection.recv(1)

    serving = asyncio.create_task(asyncio.to_thread(serve))
    if says_goodbye:
        assert await asyncio.to_thread(read) == b""
    else:
        with pytest.raises(ssl.SSLError) as caught:
            await asyncio.to_thread(read)
        assert is_cut_off(caught.value)
    await serving
