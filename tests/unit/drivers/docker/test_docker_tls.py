"""Tests for half-closed TLS connections, using a standard library server in a thread."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
import threading
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import docker
import pytest
import requests
import urllib3
from docker.tls import TLSConfig

from cube.drivers.docker.engine import engine as engines
from cube.drivers.docker.engine.connection import STREAM_ERRORS, open_stream
from cube.drivers.docker.engine.failures import ENGINE_ERRORS
from cube.drivers.docker.engine.frames import HEADER
from cube.drivers.docker.engine.settings import DockerSettings
from cube.drivers.docker.engine.tls import TlsStream
from cube.drivers.docker.engine.transport import connect
from cube.tls import client_context, new_context
from tests.support.engine_certificates import make_certificates

TIMEOUT_S = 60.0
Serve = Callable[[ssl.SSLSocket], None]


@pytest.fixture(scope="module")
def certs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("certs")
    make_certificates(directory)
    return directory


@contextlib.asynccontextmanager
async def tls_connection(certs: Path, serve: Serve, ca: str = "ca") -> AsyncIterator[TlsStream]:
    """Yield a TLS stream to a server that runs `serve`.

    On exit, check that the assertions in `serve` passed.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certs / "server.pem", certs / "server-key.pem")
    client_socket, server_socket = socket.socketpair()
    failures: list[BaseException] = []

    def work() -> None:
        with (
            contextlib.suppress(ssl.SSLError, ConnectionError),
            context.wrap_socket(server_socket, server_side=True) as connection,
        ):
            try:
                serve(connection)
            except AssertionError as error:
                failures.append(error)

    thread = threading.Thread(target=work)
    thread.start()
    reader, writer = await asyncio.open_connection(sock=client_socket)
    client = client_context(certs / f"{ca}.pem")
    stream = TlsStream(reader, writer, client, "127.0.0.1")
    try:
        async with asyncio.timeout(TIMEOUT_S):
            yield stream
    finally:
        stream.close()
        await stream.wait_closed()
        await asyncio.to_thread(thread.join)
    assert failures == []


async def test_tls_stream_still_reads_all_data_after_closing_its_write_side(certs: Path) -> None:
    before, after = b"b" * 200_000, b"a" * 200_000

    def serve(connection: ssl.SSLSocket) -> None:
        # Send first, so that some data is in flight when the client half-closes.
        connection.sendall(before)
        request_data = b""
        while data := connection.recv(10_000):
            request_data += data
        assert request_data == b"x" * 50_000
        connection.sendall(after)
        with contextlib.suppress(ssl.SSLError):
            connection.unwrap()

    async with tls_connection(certs, serve) as stream:
        await stream.handshake()
        received = await stream.read(10)
        stream.write(b"x" * 50_000)
        await stream.drain()
        stream.write_eof()
        while data := await stream.read(7_000):
            received += data
        assert received == before + after
        assert await stream.read(1) == b""


async def test_truncated_tls_connection_raises_an_error_instead_of_returning_eof(
    certs: Path,
) -> None:
    """If the peer sent no close_notify, the connection may have been closed by an attacker."""
    async with tls_connection(certs, lambda connection: connection.sendall(b"half")) as stream:
        await stream.handshake()
        assert await stream.read(9) == b"half"
        with pytest.raises((OSError, EOFError)):
            await stream.read(1)


async def test_server_certificate_from_another_ca_is_rejected(certs: Path) -> None:
    async with tls_connection(certs, lambda connection: None, ca="strange") as stream:
        with pytest.raises(ssl.SSLCertVerificationError):
            await stream.handshake()


# Connections opened by the Docker SDK and its libraries


class Engine:
    """A fake Docker Engine that accepts TLS connections.

    The engine answers a ping with its version. It answers any other request with command output of
    unspecified length. It then closes the connection, with or without a TLS close_notify.
    """

    def __init__(self, certs: Path, *, sends_close_notify: bool) -> None:
        self._context = new_context(ssl.PROTOCOL_TLS_SERVER)
        self._context.load_cert_chain(certs / "server.pem", certs / "server-key.pem")
        self._sends_close_notify = sends_close_notify
        self._is_over = False
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        self._thread = threading.Thread(target=self._listen)
        self._thread.start()

    def _listen(self) -> None:
        while True:
            plain, _ = self._listener.accept()
            with plain:
                plain.settimeout(TIMEOUT_S)
                try:
                    with self._context.wrap_socket(plain, server_side=True) as connection:
                        self._serve(connection)
                except OSError:
                    if self._is_over:
                        return

    def _serve(self, connection: ssl.SSLSocket) -> None:
        request_data = b""
        while b"\r\n\r\n" not in request_data:
            request_data += connection.recv(10_000)
        if b"/_ping" in request_data:
            connection.sendall(
                b"HTTP/1.1 200 OK\r\nApi-Version: 1.41\r\nConnection: close\r\nContent-Length: 2\r\n\r\nOK"
            )
        else:
            connection.sendall(b"HTTP/1.1 200 OK\r\n\r\n" + HEADER.pack(1, 4) + b"half")
        if self._sends_close_notify or b"/_ping" in request_data:
            connection.unwrap()

    def close(self) -> None:
        self._is_over = True
        socket.create_connection(self._listener.getsockname()).close()
        self._thread.join()
        self._listener.close()


def client_of(
    engine: Engine, certs: Path, ca: str = "ca", *, verify: bool = True
) -> docker.APIClient:
    tls = TLSConfig((f"{certs}/cert.pem", f"{certs}/key.pem"), f"{certs}/{ca}.pem", verify)
    return connect({"base_url": f"tcp://127.0.0.1:{engine.port}", "tls": tls}, TIMEOUT_S)


@pytest.mark.parametrize("is_whole", [True, False])
def test_reading_command_output_through_the_sdk_fails_if_the_tls_stream_is_truncated(
    certs: Path, is_whole: bool
) -> None:
    with contextlib.closing(Engine(certs, sends_close_notify=is_whole)) as engine:
        client = client_of(engine, certs)
        with client.post(f"{client.base_url}/exec/x/start", stream=True) as response:
            assert response.raw.read(HEADER.size + 4) == HEADER.pack(1, 4) + b"half"
            with contextlib.nullcontext() if is_whole else pytest.raises(ENGINE_ERRORS):
                assert response.raw.read() == b""
        client.close()


@pytest.mark.parametrize("is_whole", [True, False])
async def test_streaming_command_output_fails_if_the_tls_stream_is_truncated(
    certs: Path, is_whole: bool
) -> None:
    with contextlib.closing(Engine(certs, sends_close_notify=is_whole)) as server:
        settings = DockerSettings(host=f"tcp://127.0.0.1:{server.port}", ping_timeout_ms=60_000)
        engine = engines.Engine(settings)
        engine.where["tls"] = TLSConfig(ca_cert=f"{certs}/ca.pem", verify=True)
        async with open_stream(engine, "POST", "/exec/x/start", idle_timeout_s=TIMEOUT_S) as stream:
            batches = stream.entries(has_tty=False)
            assert await anext(batches) == [("stdout", b"half")]
            with contextlib.nullcontext() if is_whole else pytest.raises(STREAM_ERRORS):
                assert [batch async for batch in batches] == []
        await engine.close()


def test_sdk_verifies_engine_certificate_unless_verification_is_disabled(certs: Path) -> None:
    with contextlib.closing(Engine(certs, sends_close_notify=True)) as engine:
        with pytest.warns(urllib3.exceptions.InsecureRequestWarning):
            client_of(engine, certs, "strange", verify=False).close()
        with pytest.raises(requests.exceptions.SSLError):
            client_of(engine, certs, "strange")
