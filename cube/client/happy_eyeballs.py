"""Connect to several agents in parallel and use the first that accepts (RFC 8305).

Browsers use the same technique. Only the connection attempts run concurrently. The request is sent
once, over the first connection that succeeds.
"""

import contextlib
import errno
import os
import selectors
import socket
import time
from collections.abc import Sequence
from typing import Any

import msgspec

# delay before trying the next address; skipped if the previous attempt fails first
HEAD_START_S = 0.2
_IN_PROGRESS = (errno.EINPROGRESS, errno.EWOULDBLOCK, errno.EINTR)

HostPort = tuple[str, int]  # host and port


class DialResult(msgspec.Struct, frozen=True):
    """The result of a connection race.

    `failures` maps the indexes of unreachable addresses to their errors. If `winner` is None, all
    addresses have failed.
    """

    winner: int | None
    connection: socket.socket | None
    failures: dict[int, OSError]


class _Attempt(msgspec.Struct, frozen=True):
    number: int  # index in the list of addresses
    gives_up_at: float


def dial(addresses: Sequence[HostPort], timeout_s: float) -> DialResult:
    """Connect to the first address that accepts, allowing `timeout_s` for each attempt.

    The resulting socket is blocking and has the same timeout.
    """
    race = _Race(addresses, timeout_s)
    try:
        return race.run()
    finally:
        race.close()


class _Race:
    def __init__(self, addresses: Sequence[HostPort], timeout_s: float) -> None:
        self._addresses = addresses
        self._timeout_s = timeout_s
        self._waiting = list(range(len(addresses)))
        # Resolved addresses still to be tried for the current host.
        self._targets: list[tuple[int, tuple[Any, ...]]] = []
        self._selector = selectors.DefaultSelector()
        self._open: dict[socket.socket, _Attempt] = {}
        self._failures: dict[int, OSError] = {}

    def close(self) -> None:
        for loser in self._open:
            loser.close()
        self._selector.close()

    def run(self) -> DialResult:
        next_at = time.monotonic()
        while self._waiting or self._targets or self._open:
            now = time.monotonic()
            if (self._waiting or self._targets) and (now >= next_at or not self._open):
                self._start_attempt(now)
                next_at = now + HEAD_START_S
                continue
            until = min(attempt.gives_up_at for attempt in self._open.values())
            if self._waiting or self._targets:
                until = min(until, next_at)
            for key, _ in self._selector.select(max(0.0, until - now)):
                # fileobj is the socket that was registered
                won = self._settle(key.fileobj)  # type: ignore[arg-type]
                if won is not None:
                    return won
                next_at = time.monotonic()
            self._expire_attempts(time.monotonic())
        return DialResult(None, None, self._failures)

    def _start_attempt(self, now: float) -> None:
        """Start the next connection attempt, or record its immediate failure."""
        if not self._targets:
            number = self._waiting.pop(0)
            host, port = self._addresses[number]
            try:
                resolved = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
            except OSError as error:
                self._failures[number] = error
                return
            except UnicodeError:
                self._failures[number] = OSError(
                    errno.EINVAL, f"{host[:80]!r} is not a valid host name"
                )
                return
            self._targets = [(number, target) for target in resolved]
        number, (family, kind, protocol, _, address) = self._targets.pop(0)
        connection = None
        try:
            connection = socket.socket(family, kind, protocol)
            connection.setblocking(False)
            code = connection.connect_ex(address)
            if code not in (0, *_IN_PROGRESS):
                raise OSError(code, os.strerror(code))
        except OSError as error:
            self._failures[number] = error
            if connection is not None:
                connection.close()
            return
        self._open[connection] = _Attempt(number, now + self._timeout_s)
        self._selector.register(connection, selectors.EVENT_WRITE)

    def _settle(self, connection: socket.socket) -> DialResult | None:
        """Handle a finished connection attempt. Return the result, or None if the attempt failed."""
        code = connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        attempt = self._drop(connection)
        if code:
            self._failures[attempt.number] = _error(code)
            connection.close()
            return None
        connection.settimeout(self._timeout_s)
        with contextlib.suppress(OSError):
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        tried = {
            number: error for number, error in self._failures.items() if number != attempt.number
        }
        busy = {other.number for other in self._open.values()} | {n for n, _ in self._targets}
        return DialResult(
            attempt.number, connection, {n: error for n, error in tried.items() if n not in busy}
        )

    def _expire_attempts(self, now: float) -> None:
        for connection, attempt in list(self._open.items()):
            if now >= attempt.gives_up_at:
                self._failures[self._drop(connection).number] = TimeoutError("timed out")
                connection.close()

    def _drop(self, connection: socket.socket) -> _Attempt:
        self._selector.unregister(connection)
        return self._open.pop(connection)


def _error(code: int) -> OSError:
    """Return the specific OSError for an errno, such as a ConnectionRefusedError."""
    return OSError(code, os.strerror(code))
