"""One connection to the API, between its socket and aiohttp's handler, which bounds how long it may be
idle, and not how long a header may take to come.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable

from aiohttp import web

from cube.api.limits.connection_limits import ConnectionLimits

# From accept(), or the first byte of a later request, to the end of its header. With a handshake before
# it that is four ways between client and node.
HEADER_S = 10.0


class ConnectionGuard(asyncio.Protocol):
    """Passes everything on to `handler`, and ends when a header is not there within HEADER_S."""

    def __init__(
        self,
        number: int,
        connection: socket.socket,
        limits: ConnectionLimits,
        handler: asyncio.Protocol,
        on_late: Callable[[], None],
        on_gone: Callable[[], None],
    ) -> None:
        """`number`: its own in `limits`. `on_late` is called before it ends by itself, `on_gone` once its
        socket is closed, maybe more than once."""
        self._number = number
        self._connection = connection
        self._limits = limits
        self._handler = handler
        self._on_late = on_late
        self._on_gone = on_gone
        self._transport: asyncio.Transport | None = None
        self._is_resting = False  # between an answer and the first byte of the next request
        self._patience: asyncio.TimerHandle | None = None
        self._wait()

    @property
    def is_shaking(self) -> bool:
        """Its handshake is not over."""
        return self._transport is None

    def end(self) -> None:
        """At once, in whatever state it is."""
        if self._transport is not None:
            self._transport.abort()
            return
        with contextlib.suppress(OSError):  # in its handshake, which fails of this
            self._connection.shutdown(socket.SHUT_RDWR)

    # What the API says of its requests

    def on_asked(self) -> None:
        """The whole header of a request is there."""
        self._wake()
        self._stop_waiting()

    def on_proved(self, who: str) -> None:
        """The request is `who`'s."""
        self._limits.identified(self._number, who)

    def on_answered(self) -> None:
        """What comes next is another request."""
        self._is_resting = True
        self._limits.idle(self._number)

    # What the socket says

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        self._handler.connection_made(transport)

    def data_received(self, data: bytes) -> None:
        if self._is_resting:
            self._wake()
            self._wait()
        self._handler.data_received(data)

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
        """Its connection has gone."""
        self._stop_waiting()
        self._on_gone()

    def _wake(self) -> None:
        self._is_resting = False
        self._limits.busy(self._number)

    def _wait(self) -> None:
        self._patience = asyncio.get_running_loop().call_later(HEADER_S, self._be_late)

    def _stop_waiting(self) -> None:
        if self._patience is not None:
            self._patience.cancel()
            self._patience = None

    def _be_late(self) -> None:
        self._on_late()
        self.end()


def guard_of(request: web.BaseRequest) -> ConnectionGuard | None:
    """None: the connection has gone, or somebody else has opened the door (tests)."""
    transport = request.transport
    found = None if transport is None else transport.get_protocol()
    return found if isinstance(found, ConnectionGuard) else None
