"""Limit the time that each API connection can take to send a header, or to be parsed.

The guard sits between the socket and aiohttp's handler. aiohttp limits idle time, but does not
limit how long a header takes to arrive. It also parses everything that has arrived in one step,
which blocks the event loop if a body consists of thousands of tiny chunks, or if a WebSocket client
sends thousands of tiny frames.
"""

import asyncio
import contextlib
import socket
from collections.abc import Callable
from typing import Any, cast

from aiohttp import web
from aiohttp.http import RawRequestMessage

from cube.api.limits.connection_limits import ConnectionLimits

# Time allowed for receiving a request's header. It is measured from accept() for the first request,
# and from the first byte for later requests. Including the TLS handshake, it must cover four
# network trips between the client and the node.
HEADER_TIMEOUT_S = 10.0
# Each chunk of a body has two CRLFs. Data with more CRLFs than this is parsed in pieces, one for
# each iteration of the event loop.
LINES_PER_READ_MAX = 256
PIECE_BYTES = 2 * LINES_PER_READ_MAX
WEBSOCKET_PIECE_BYTES = 4096  # a frame can be as short as two bytes
# limit for each call to the parser, because a parse error holds several copies of its data
PARSE_BYTES_MAX = 8192


class _HandlerTransport:
    """The handler's view of the transport, which leaves pausing and resuming to the guard.

    If the handler resumed the real transport, the guard's backlog would grow without limit.
    """

    def __init__(self, transport: asyncio.Transport, on_change: Callable[[], None]) -> None:
        self._transport = transport
        self._on_change = on_change
        self._is_reading = True

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    def is_reading(self) -> bool:
        return self._is_reading

    def pause_reading(self) -> None:
        self._is_reading = False
        self._on_change()

    def resume_reading(self) -> None:
        self._is_reading = True
        self._on_change()


class ConnectionGuard(asyncio.Protocol):
    """A wrapper for `handler` that disconnects if a header takes longer than `HEADER_TIMEOUT_S`."""

    def __init__(
        self,
        *,
        number: int,
        connection: socket.socket,
        limits: ConnectionLimits,
        handler: asyncio.Protocol,
        on_late: Callable[[], None],
        on_gone: Callable[[], None],
    ) -> None:
        """Start the header deadline for a connection whose id in `limits` is `number`.

        `on_late` is called just before a timeout closes the connection. `on_gone` is called after
        the socket closes, possibly more than once.
        """
        self._number = number
        self._connection = connection
        self._limits = limits
        self._handler = handler
        self._on_late = on_late
        self._on_gone = on_gone
        self._transport: asyncio.Transport | None = None
        self._is_idle = False  # True between a response and the first byte of the next request
        self._deadline: asyncio.TimerHandle | None = None
        self._interrupt: Callable[[], object] | None = None
        self._backlog = bytearray()  # received, but not yet passed to the handler
        self._handler_transport: _HandlerTransport | None = None
        self._next_piece: asyncio.Handle | None = None
        self._is_paused = False
        self._is_websocket = False
        self._start_deadline()

    @property
    def is_handshaking(self) -> bool:
        """Return True while the TLS handshake is still in progress."""
        return self._transport is None

    @property
    def transport(self) -> asyncio.Transport | None:
        """Return the real transport. The handler has only a wrapper, which sendfile() rejects."""
        return self._transport

    def divert(self, interrupt: Callable[[], object]) -> None:
        """Make end() call `interrupt`, because another protocol now owns the socket."""
        self._interrupt = interrupt

    def end(self) -> None:
        """Close the connection immediately, whatever state it is in."""
        if self._interrupt is not None:
            self._interrupt()
            return
        if self._transport is not None:
            self._transport.abort()
            return
        # shutting down the socket makes the pending handshake fail
        with contextlib.suppress(OSError):
            self._connection.shutdown(socket.SHUT_RDWR)

    # Notifications from the API

    def on_asked(self) -> None:
        """Cancel the deadline, because a request's header has arrived in full."""
        self._mark_busy()
        self._cancel_deadline()

    def on_authenticated(self, actor: str) -> None:
        """Attribute the connection to the authenticated caller `actor`."""
        self._limits.identified(self._number, actor)

    def on_upgraded(self) -> None:
        """Treat all further data as WebSocket frames."""
        self._is_websocket = True

    def on_answered(self) -> None:
        """Mark the connection as idle until the next request begins."""
        self._is_idle = True
        self._limits.idle(self._number)

    # asyncio.Protocol callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        self._handler_transport = _HandlerTransport(transport, self._update_flow)
        self._handler.connection_made(cast("asyncio.Transport", self._handler_transport))

    def data_received(self, data: bytes) -> None:
        if self._is_idle:
            self._mark_busy()
            self._start_deadline()
        assert self._handler_transport is not None
        fed_bytes = 0
        if not self._backlog and not self._is_costly(data):
            while fed_bytes < len(data) and self._handler_transport.is_reading():
                self._parse(data[fed_bytes : fed_bytes + PARSE_BYTES_MAX])
                fed_bytes += PARSE_BYTES_MAX
        if fed_bytes < len(data):
            self._backlog += data[fed_bytes:]
            self._update_flow()

    def eof_received(self) -> bool | None:
        return self._handler.eof_received()

    def pause_writing(self) -> None:
        self._handler.pause_writing()

    def resume_writing(self) -> None:
        self._handler.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self.stop()
        self._handler.connection_lost(exc)

    def stop(self) -> None:
        """Clean up after the connection has closed."""
        self._cancel_deadline()
        self._backlog.clear()
        self._on_gone()

    def _parse(self, data: bytes) -> None:
        """Pass data to the handler, or discard it if it follows a parse error.

        aiohttp would queue up to 32 more errors. It has no public way to tell that one is queued.

        Disconnect a client that sends data before its upgrade request has been answered, which RFC
        6455 forbids. aiohttp would collect the data, and parse it in one step after a rejection.
        """
        if not self._is_websocket and getattr(self._handler, "_upgraded", False):
            self.end()
            return
        queued = getattr(self._handler, "_messages", None)
        if not queued or isinstance(queued[-1][0], RawRequestMessage):
            self._handler.data_received(data)

    def _is_costly(self, data: bytes) -> bool:
        if self._is_websocket:
            return len(data) > WEBSOCKET_PIECE_BYTES
        return data.count(b"\r\n") > LINES_PER_READ_MAX

    def _update_flow(self) -> None:
        """If the handler wants data, take it from the backlog, and only then from the socket."""
        assert self._transport is not None
        assert self._handler_transport is not None
        if self._transport.is_closing():
            return
        wants_data = self._handler_transport.is_reading()
        if wants_data and self._backlog and self._next_piece is None:
            self._next_piece = asyncio.get_running_loop().call_soon(self._feed_piece)
        must_pause = bool(self._backlog) or not wants_data
        if must_pause and not self._is_paused:
            self._transport.pause_reading()
        elif self._is_paused and not must_pause:
            self._transport.resume_reading()
        self._is_paused = must_pause

    def _feed_piece(self) -> None:
        assert self._handler_transport is not None
        self._next_piece = None
        if self._backlog and self._handler_transport.is_reading():
            piece = bytes(self._backlog[:PARSE_BYTES_MAX])
            if self._is_costly(piece):
                piece = piece[: WEBSOCKET_PIECE_BYTES if self._is_websocket else PIECE_BYTES]
            del self._backlog[: len(piece)]
            self._parse(piece)
            self._update_flow()

    def _mark_busy(self) -> None:
        self._is_idle = False
        self._limits.busy(self._number)

    def _start_deadline(self) -> None:
        self._deadline = asyncio.get_running_loop().call_later(HEADER_TIMEOUT_S, self._on_timeout)

    def _cancel_deadline(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None

    def _on_timeout(self) -> None:
        self._on_late()
        self.end()


def guard_of(request: web.BaseRequest) -> ConnectionGuard | None:
    """Return the request's guard, or None if the connection is closed or unguarded (as in tests)."""
    transport = request.transport
    found = None if transport is None else transport.get_protocol()
    return found if isinstance(found, ConnectionGuard) else None
