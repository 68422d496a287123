"""TLS of which one direction ends before the other; the other end is Python's own, on a thread."""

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

from cube.drivers.docker.engine.failures import WEATHER
from cube.drivers.docker.engine.frames import HEADER, read_entries
from cube.drivers.docker.engine.tls import TlsStream
from cube.drivers.docker.engine.transport import connect
from cube.tls import client_context, new_context
from tests.support.engine_certificates import make_certificates

PATIENCE_S = 60.0
Serve = Callable[[ssl.SSLSocket], None]


@pytest.fixture(scope="module")
def certs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("certs")
    make_certificates(directory)
    return directory


@contextlib.asynccontextmanager
async def talking_to(certs: Path, serve: Serve, ca: str = "ca") -> AsyncIterator[TlsStream]:
    """A connection to who does this. It has ended without an error of its own afterwards."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certs / "server.pem", certs / "server-key.pem")
    ours, theirs = socket.socketpair()
    failures: list[BaseException] = []

    def work() -> None:
        with (
            contextlib.suppress(ssl.SSLError, ConnectionError),
            context.wrap_socket(theirs, server_side=True) as connection,
        ):
            try:
                serve(connection)
            except AssertionError as error:
                failures.append(error)

    thread = threading.Thread(target=work)
    thread.start()
    reader, writer = await asyncio.open_connection(sock=ours)
    client = client_context(certs / f"{ca}.pem")
    stream = TlsStream(reader, writer, client, "127.0.0.1")
    try:
        async with asyncio.timeout(PATIENCE_S):
            yield stream
    finally:
        stream.close()
        await stream.wait_closed()
        await asyncio.to_thread(thread.join)
    assert failures == []


async def test_what_comes_after_our_end_and_what_was_on_its_way_is_read(certs: Path) -> None:
    before, after = b"b" * 200_000, b"a" * 200_000

    def serve(connection: ssl.SSLSocket) -> None:
        connection.sendall(before)  # unasked: some of it is here when our half ends
        said = b""
        while data := connection.recv(10_000):
            said += data
        assert said == b"x" * 50_000
        connection.sendall(after)
        with contextlib.suppress(ssl.SSLError):
            connection.unwrap()

    async with talking_to(certs, serve) as stream:
        await stream.handshake()
        got = await stream.read(10)
        stream.write(b"x" * 50_000)
        await stream.drain()
        stream.write_eof()
        while data := await stream.read(7_000):
            got += data
        assert got == before + after
        assert await stream.read(1) == b""


async def test_a_connection_that_is_cut_off_is_not_taken_for_its_end(certs: Path) -> None:
    """Its other end sends no goodbye: somebody in between may have closed it."""
    async with talking_to(certs, lambda connection: connection.sendall(b"half")) as stream:
        await stream.handshake()
        assert await stream.read(9) == b"half"
        with pytest.raises((OSError, EOFError)):
            await stream.read(1)


async def test_who_is_not_of_the_ca_is_refused(certs: Path) -> None:
    async with talking_to(certs, lambda connection: None, ca="strange") as stream:
        with pytest.raises(ssl.SSLCertVerificationError):
            await stream.handshake()


# What the SDK and its libraries do with connections of their own


class Engine:
    """Over TLS: says its version when pinged, and to everything else a command's output, which has no
    length. Then it hangs up, with a goodbye or without."""

    def __init__(self, certs: Path, *, says_goodbye: bool) -> None:
        self._context = new_context(ssl.PROTOCOL_TLS_SERVER)
        self._context.load_cert_chain(certs / "server.pem", certs / "server-key.pem")
        self._says_goodbye = says_goodbye
        self._is_over = False
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        self._thread = threading.Thread(target=self._listen)
        self._thread.start()

    def _listen(self) -> None:
        while True:
            plain, _ = self._listener.accept()
            with plain:
                plain.settimeout(PATIENCE_S)
                try:
                    with self._context.wrap_socket(plain, server_side=True) as connection:
                        self._serve(connection)
                except OSError:
                    if self._is_over:
                        return

    def _serve(self, connection: ssl.SSLSocket) -> None:
        said = b""
        while b"\r\n\r\n" not in said:
            said += connection.recv(10_000)
        if b"/_ping" in said:
            connection.sendall(
                b"HTTP/1.1 200 OK\r\nApi-Version: 1.41\r\nConnection: close\r\nContent-Length: 2\r\n\r\nOK"
            )
        else:
            connection.sendall(b"HTTP/1.1 200 OK\r\n\r\n" + HEADER.pack(1, 4) + b"half")
        if self._says_goodbye or b"/_ping" in said:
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
    return connect({"base_url": f"tcp://127.0.0.1:{engine.port}", "tls": tls}, PATIENCE_S)


@pytest.mark.parametrize("is_whole", [True, False])
def test_a_commands_output_through_the_sdk_is_whole_or_an_error(
    certs: Path, is_whole: bool
) -> None:
    with contextlib.closing(Engine(certs, says_goodbye=is_whole)) as engine:
        client = client_of(engine, certs)
        with client.post(f"{client.base_url}/exec/x/start", stream=True) as response:
            frames = read_entries(response, has_tty=False)
            assert next(frames) == [("stdout", b"half")]
            with contextlib.nullcontext() if is_whole else pytest.raises(WEATHER):
                assert list(frames) == []
        client.close()


def test_the_sdk_believes_the_engine_as_its_variables_say(certs: Path) -> None:
    with contextlib.closing(Engine(certs, says_goodbye=True)) as engine:
        with pytest.warns(urllib3.exceptions.InsecureRequestWarning):
            client_of(engine, certs, "strange", verify=False).close()
        with pytest.raises(requests.exceptions.SSLError):
            client_of(engine, certs, "strange")
