"""Async connections to the engine, for bidirectional streams and large transfers.

The SDK blocks a thread and loses data that arrives together with the response headers. These
connections run on the event loop, and a slow reader applies backpressure to the engine. All other
requests use the SDK (engine.py).
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import ssl
import urllib.parse
from collections.abc import AsyncIterator
from typing import Any

import h11

from cube.drivers.docker.engine.engine import CONNECT_S, Engine
from cube.drivers.docker.engine.failures import engine_down, explain, shorten
from cube.drivers.docker.engine.tls import TlsStream
from cube.model.errors import DriverFailed
from cube.tls import client_context

HEAD_BYTES_MAX = 64 * 1024  # limit on response headers and on a chunk's header line
ERROR_BODY_BYTES_MAX = 64 * 1024  # limit on an error body; may be exceeded by one read
READ_BYTES = 32 * 1024
DEFAULT_SOCKET = "/var/run/docker.sock"
SWITCHING_PROTOCOLS = 101  # HTTP Switching Protocols: the connection is now a raw stream
CONNECTION_ERRORS = (OSError, ValueError, h11.RemoteProtocolError)


class Connection:
    """A connection for one request and its response. Methods raise the errors in `CONNECTION_ERRORS`."""

    def __init__(
        self, reader: asyncio.StreamReader | TlsStream, writer: asyncio.StreamWriter | TlsStream
    ) -> None:
        self._reader, self._writer = reader, writer
        self._http = h11.Connection(h11.CLIENT, max_incomplete_event_size=HEAD_BYTES_MAX)
        self._early = b""  # data that arrived with the headers of a protocol switch
        self.status = 0  # HTTP status of the response

    async def request(
        self, method: str, target: str, headers: dict[str, str], body: bytes = b""
    ) -> None:
        """Send a complete request and read the response headers."""
        await self.begin(method, target, {"Content-Length": str(len(body)), **headers})
        if body:
            await self.send(body)
        await self.send(b"")
        await self.read_head()

    async def begin(self, method: str, target: str, headers: dict[str, str]) -> None:
        fields = [("Host", "docker"), *headers.items()]
        await self._send(h11.Request(method=method, target=target, headers=fields))

    async def send(self, data: bytes) -> None:
        """Send part of the request body. Empty data ends the body."""
        await self._send(h11.Data(data=data) if data else h11.EndOfMessage())

    async def _send(self, event: h11.Request | h11.Data | h11.EndOfMessage) -> None:
        await self.write(self._http.send(event) or b"")

    async def read_head(self) -> None:
        response = await self._receive()
        assert isinstance(response, h11.Response | h11.InformationalResponse)
        self.status = response.status_code
        if self.status == SWITCHING_PROTOCOLS:
            self._early = self._http.trailing_data[0]

    async def body(self) -> AsyncIterator[bytes]:
        """Yield the response body in chunks. Raise an error if it is truncated."""
        while isinstance(event := await self._receive(), h11.Data):
            yield bytes(event.data)

    async def _receive(self) -> object:
        while True:
            event = self._http.next_event()
            if event is not h11.NEED_DATA:
                return event
            self._http.receive_data(await self._reader.read(READ_BYTES))

    async def read(self) -> bytes:
        """Read raw data after a protocol switch. Return b"" at EOF."""
        data, self._early = self._early, b""
        return data or await self._reader.read(READ_BYTES)

    async def write(self, data: bytes) -> None:
        """Write raw data after a protocol switch."""
        self._writer.write(data)
        await self._writer.drain()

    def write_eof(self) -> None:
        """Close the sending half of the connection. Reading is still possible."""
        self._writer.write_eof()

    async def problem(self) -> DriverFailed:
        """Convert an error response to a DriverFailed exception."""
        with contextlib.suppress(*CONNECTION_ERRORS, TimeoutError):
            async with asyncio.timeout(CONNECT_S):
                data = b""
                async for piece in self.body():
                    data += piece
                    if len(data) > ERROR_BODY_BYTES_MAX:
                        break
                text = shorten(str(json.loads(data)["message"]))
                code, transient, _ = explain(text) or ("engine_error", self.status >= 500, "")
                return DriverFailed(code, f"Docker Engine: {text}", transient=transient)
        return DriverFailed(
            "engine_error", f"Docker Engine: HTTP status {self.status}", transient=True
        )

    async def close(self) -> None:
        self._writer.close()
        with contextlib.suppress(*CONNECTION_ERRORS):
            await self._writer.wait_closed()


async def connect(engine: Engine) -> Connection:
    """Open a connection to the engine, or raise DriverFailed."""
    await engine.check()
    where = engine.where
    url = str(where.get("base_url") or f"unix://{DEFAULT_SOCKET}")
    try:
        async with asyncio.timeout(CONNECT_S):
            return await _open(url, where)
    except (*CONNECTION_ERRORS, TimeoutError) as error:
        raise engine_down(f"the Docker Engine at {url}: {str(error) or 'timed out'}") from None


async def _open(url: str, where: dict[str, Any]) -> Connection:
    scheme, _, rest = url.partition("://")
    if scheme in ("unix", "http+unix"):
        path = "/" + urllib.parse.unquote(rest).lstrip("/")
        return Connection(*await asyncio.open_unix_connection(path))
    if scheme not in ("tcp", "http", "https"):
        raise DriverFailed(
            "not_supported", f"unsupported address of an engine: {scheme}://", transient=False
        )
    parts = urllib.parse.urlsplit(f"//{rest}")
    tls = _context(where) if scheme == "https" or where.get("tls") else None
    port = parts.port or (2375 if tls is None else 2376)
    host = parts.hostname or "localhost"
    reader, writer = await asyncio.open_connection(host, port)
    if tls is None:
        return Connection(reader, writer)
    stream = TlsStream(reader, writer, tls, host)
    try:
        await stream.handshake()
    except BaseException:
        writer.close()
        raise
    return Connection(stream, stream)


def _context(where: dict[str, Any]) -> ssl.SSLContext:
    """Build an SSL context that matches the SDK's TLSConfig."""
    config = where.get("tls")
    is_verified = getattr(config, "verify", True)
    context = client_context(getattr(config, "ca_cert", None) if is_verified else None)
    if not is_verified:
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if cert := getattr(config, "cert", None):
        context.load_cert_chain(*cert)
    return context
