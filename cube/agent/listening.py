"""The API's sockets of one node."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import logging
import socket
import ssl
from asyncio import sslproto

from aiohttp import web

from cube.agent.runtime.gc_tuning import give_back_memory
from cube.api.limits.connection_guard import HEADER_S, ConnectionGuard
from cube.api.limits.connection_limits import ConnectionLimits, bounds_of
from cube.config.settings import BindSection
from cube.host import descriptors
from cube.host.accepting import Acceptor
from cube.model.diagnostics.log_throttle import LogThrottle
from cube.model.errors import Unavailable
from cube.model.parsing.addresses import is_loopback, is_unspecified, join_address, split_address

LOOPBACK = "127.0.0.1"
# From our goodbye to the client's, in TLS: before it the rest of an answer may still be on its way.
FAREWELL_S = 30.0
GOODBYE_S = 2.0  # for requests under way at shutdown
BACKLOG = 128
# asyncio gives each TLS connection a buffer of 256 KiB before it has said anything, and has no other
# setting for it. With this one a connection costs 90 KiB instead of 280, and reads no slower.
TLS_BUFFER_BYTES = 64 << 10
# So many connections at once, of which half have gone: some 5 MiB that the C library would keep.
WAVE = 64
EBB_S = 2.0  # then the others have gone, too

_log = logging.getLogger(__name__)


class ApiServer:
    """Listens from open() to close()."""

    def __init__(
        self,
        app: web.Application,
        bind: BindSection,
        tls: ssl.SSLContext | None,
        *,
        takes_any_port: bool = False,
    ) -> None:
        """`tls` None: plain HTTP. `takes_any_port`: another one, where that of `bind` is taken."""
        self._runner = web.AppRunner(
            app, access_log=None, handle_signals=False, shutdown_timeout=GOODBYE_S
        )
        self._bind = bind
        self._tls = tls
        self._takes_any_port = takes_any_port
        self._acceptors: list[Acceptor] = []
        self._limits = ConnectionLimits(bounds_of(descriptors.limit()))
        self._numbers = itertools.count()
        self._guards: dict[int, ConnectionGuard] = {}
        self._shaking: set[asyncio.Task[None]] = set()
        self._refused = LogThrottle()
        self._most = 0  # connections at once since memory was last given back

    async def open(self) -> None:
        """Raises Unavailable when the port is taken."""
        sslproto.SSLProtocol.max_size = TLS_BUFFER_BYTES
        await self._runner.setup()
        address, port = self._bind.address, self._bind.http
        try:
            self._acceptors.append(self._listen(address, port))
        except OSError as error:
            if self._takes_any_port:
                self._acceptors.append(self._listen(address, 0))
                return
            raise Unavailable(
                f"cannot listen on {join_address(address, port)} for HTTP: {error.strerror}; "
                "another agent may be running there: choose another --http port"
            ) from error
        if not is_loopback(address) and not is_unspecified(address):
            # For who sits at this host. Several agents of one host may share the port: one gets it.
            with contextlib.suppress(OSError):
                self._acceptors.append(self._listen(LOOPBACK, port))

    @property
    def port(self) -> int:
        """Where it listens, once it is open."""
        return self._acceptors[0].port

    def _listen(self, address: str, port: int) -> Acceptor:
        return Acceptor(address, port, BACKLOG, self._on_connection)

    def _on_connection(self, connection: socket.socket, address: str) -> None:
        number = next(self._numbers)
        is_tight = descriptors.is_reserved(connection.fileno())
        leaves = self._limits.opened(number, split_address(address)[0], is_tight=is_tight)
        if leaves is not None:
            self._note_refused(address, "too_many")
        if leaves == number:
            self._limits.closed(number)
            connection.close()
            return
        if leaves is not None:
            self._limits.closed(leaves)
            self._guards[leaves].end()
        assert self._runner.server is not None
        guard = ConnectionGuard(
            number,
            connection,
            self._limits,
            self._runner.server(),
            on_late=functools.partial(self._note_refused, address, "too_slow"),
            on_gone=functools.partial(self._forget, number),
        )
        self._guards[number] = guard
        self._most = max(self._most, len(self._guards))
        task = asyncio.get_running_loop().create_task(self._welcome(guard, connection))
        self._shaking.add(task)
        task.add_done_callback(self._shaking.discard)

    async def _welcome(self, guard: ConnectionGuard, connection: socket.socket) -> None:
        """The connection is the guard's, after a handshake if there is TLS; or it is closed."""
        tls = self._tls
        try:
            await asyncio.get_running_loop().connect_accepted_socket(
                lambda: guard,
                connection,
                ssl=tls,
                ssl_handshake_timeout=None if tls is None else HEADER_S,
                ssl_shutdown_timeout=None if tls is None else FAREWELL_S,
            )
        except OSError as error:  # it hung up, or speaks no TLS, or does not trust this node
            _log.debug("handshake_failed error=%s", error)
            guard.stop()

    def _forget(self, number: int) -> None:
        self._limits.closed(number)
        self._guards.pop(number, None)
        if self._most >= WAVE and len(self._guards) < self._most // 2:
            self._most = len(self._guards)
            loop = asyncio.get_running_loop()
            loop.call_later(EBB_S, loop.run_in_executor, None, give_back_memory)

    def _note_refused(self, address: str, reason: str) -> None:
        """Anybody can cause this as often as they like: see LogThrottle."""
        count = self._refused.note(int(asyncio.get_running_loop().time() * 1000))
        if count:
            _log.warning(
                "connections_refused count=%d reason=%s from=%s open=%d",
                count, reason, address, len(self._limits),
            )  # fmt: skip

    async def close(self) -> None:
        for acceptor in self._acceptors:
            acceptor.close()
        shaking = tuple(self._shaking)
        if shaking:
            for guard in tuple(self._guards.values()):
                if guard.is_shaking:
                    guard.end()
            await asyncio.wait(shaking)
        await self._runner.cleanup()
