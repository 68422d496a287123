"""Async connections for streaming events, logs, pulls, execs and archives from the engine.

The Docker SDK is unsuitable for streams, because it blocks a thread and loses data that arrives
together with the response headers. These connections run on the event loop, and a slow reader
applies backpressure to the engine. Short requests use the SDK (see engine.py).
"""

import asyncio
import contextlib
import json
import time
import urllib.parse
from collections.abc import AsyncIterator, Mapping

import h11

from cube.drivers.docker.engine.engine import CONNECT_S, Engine
from cube.drivers.docker.engine.failures import (
    ENGINE_ERRORS,
    engine_down,
    error_of,
    explain,
    shorten,
)
from cube.drivers.docker.engine.frames import Chunks, Frames, terminal_entries
from cube.drivers.docker.engine.operations import OTHER
from cube.model.errors import DriverFailed

HEAD_BYTES_MAX = 64 * 1024  # limit on response headers and on a chunk's header line
# size limit for the body of an error response; the last read may go past it
ERROR_BODY_BYTES_MAX = 64 * 1024
LINE_BYTES_MAX = 1 << 20  # size limit for one event or one line of image pull progress
READ_BYTES = 32 * 1024
# after a read of this size, more data is probably waiting, so read again without pausing
BACKLOG_BYTES = 1024
# pause between batches, because waking up for each line costs more than handling the line
BATCH_INTERVAL_S = 0.005
SWITCHING_PROTOCOLS = 101  # HTTP Switching Protocols: the connection is now a raw stream
CONNECTION_ERRORS = (OSError, ValueError, h11.RemoteProtocolError)
# includes the Docker SDK's exceptions, because open_stream() may have to connect the SDK client
STREAM_ERRORS = (*CONNECTION_ERRORS, *ENGINE_ERRORS)


class Connection:
    """A connection for one request and its response.

    Its methods may raise the errors in `CONNECTION_ERRORS`.
    """

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._http = h11.Connection(h11.CLIENT, max_incomplete_event_size=HEAD_BYTES_MAX)
        # stream data that arrived together with the headers of a protocol upgrade response
        self._early = b""
        self._is_chunked = False
        self.status = 0  # HTTP status of the response
        self.idle_timeout_s: float | None = None  # timeout for each read

    @property
    def is_ok(self) -> bool:
        return 200 <= self.status < 300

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
        self._is_chunked = (b"transfer-encoding", b"chunked") in response.headers
        if self.status == SWITCHING_PROTOCOLS:
            self._early = self._http.trailing_data[0]

    async def body(self) -> AsyncIterator[bytes]:
        """Yield the response body in chunks. Raise an error if it is truncated."""
        while isinstance(event := await self._receive(), h11.Data):
            yield bytes(event.data)

    async def lines(self) -> AsyncIterator[bytes]:
        """Yield the lines of the response body, without their line feeds."""
        rest = b""
        async for piece in self.body():
            *lines, rest = (rest + piece).split(b"\n")
            for line in lines:
                yield line
            if len(rest) > LINE_BYTES_MAX:
                raise ValueError(f"a line is longer than {LINE_BYTES_MAX} bytes")
        if rest:
            yield rest

    async def entries(self, *, has_tty: bool) -> AsyncIterator[list[tuple[str, bytes]]]:
        """Yield batches of (stream, data) from a container's log or an exec's output.

        Raise ValueError if the data is invalid or ends in the middle of a frame.
        """
        frames = Frames()
        async for chunks in self._chunks():
            if entries := terminal_entries(chunks) if has_tty else frames.feed(b"".join(chunks)):
                yield entries
        if frames.rest:
            raise ValueError("stream ended in the middle of a frame")

    async def _chunks(self) -> AsyncIterator[list[bytes]]:
        """Yield the body's HTTP chunks in batches, bypassing h11 for speed."""
        if not self._is_chunked:
            async for piece in self.body():
                yield [piece]
            return
        parser = Chunks()
        yield parser.feed(self._http.trailing_data[0])
        while not parser.is_complete:
            data = await self._read()
            if not data:
                raise ValueError("stream ended before the last chunk")
            yield parser.feed(data)
            if len(data) < BACKLOG_BYTES and not parser.is_complete:
                await asyncio.sleep(BATCH_INTERVAL_S)

    async def _read(self) -> bytes:
        async with asyncio.timeout(self.idle_timeout_s):
            return await self._reader.read(READ_BYTES)

    async def _receive(self) -> object:
        while True:
            event = self._http.next_event()
            if event is not h11.NEED_DATA:
                return event
            self._http.receive_data(await self._read())

    async def read(self) -> bytes:
        """Read raw data after an HTTP protocol upgrade. Return b"" at EOF."""
        data, self._early = self._early, b""
        return data or await self._read()

    async def write(self, data: bytes) -> None:
        """Write raw data after an HTTP protocol upgrade."""
        self._writer.write(data)
        await self._writer.drain()

    def fileno(self) -> int:
        return int(self._writer.get_extra_info("socket").fileno())

    def write_eof(self) -> None:
        """Close the sending half of the connection. Reading is still possible."""
        self._writer.write_eof()

    async def problem(self) -> DriverFailed:
        """Convert an error response to a DriverFailed exception."""
        with contextlib.suppress(*CONNECTION_ERRORS, TimeoutError):
            async with asyncio.timeout(CONNECT_S):
                text = shorten(str(json.loads(await self._error_body())["message"]))
                code, transient, _ = explain(text) or ("engine_error", self.status >= 500, "")
                return DriverFailed(code, f"Docker Engine: {text}", transient=transient)
        return DriverFailed(
            "engine_error", f"Docker Engine: HTTP status {self.status}", transient=True
        )

    async def error_message(self) -> str:
        """Return the message of an error response."""
        async with asyncio.timeout(CONNECT_S):
            return error_of(await self._error_body())

    async def _error_body(self) -> bytes:
        data = b""
        async for piece in self.body():
            data += piece
            if len(data) > ERROR_BODY_BYTES_MAX:
                break
        return data

    async def close(self) -> None:
        self._writer.close()
        with contextlib.suppress(*CONNECTION_ERRORS):
            await self._writer.wait_closed()


@contextlib.asynccontextmanager
async def open_stream(
    engine: Engine,
    method: str,
    path: str,
    *,
    idle_timeout_s: float,
    query: Mapping[str, str | int] | None = None,
    headers: dict[str, str] | None = None,
    body: bytes = b"",
) -> AsyncIterator[Connection]:
    """Send a request, and yield its connection once the response headers have arrived.

    `path` excludes the API version. May raise DriverFailed or any of `STREAM_ERRORS`.
    """
    client = await engine.connected_client()
    target = f"/v{client.api_version}{path}"
    if query:
        target += f"?{urllib.parse.urlencode(query)}"
    started_s = time.monotonic()
    connection = await _open(engine)
    try:
        connection.idle_timeout_s = idle_timeout_s
        await connection.request(method, target, headers or {}, body)
        engine.on_answer(OTHER, time.monotonic() - started_s)
        yield connection
    finally:
        await connection.close()


async def connect(engine: Engine) -> Connection:
    """Open a connection to the engine, or raise DriverFailed."""
    await engine.check()
    try:
        return await _open(engine)
    except CONNECTION_ERRORS as error:
        reason = str(error) or "timed out"
        raise engine_down(f"the Docker Engine at {engine.address}: {reason}") from None


async def _open(engine: Engine) -> Connection:
    async with asyncio.timeout(CONNECT_S):
        return Connection(*await asyncio.open_unix_connection(engine.socket_path))
