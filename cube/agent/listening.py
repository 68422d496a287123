"""Accept connections to a node's API and limit their number."""

import asyncio
import contextlib
import functools
import itertools
import logging
import socket
import ssl
from asyncio import sslproto
from collections.abc import Awaitable, Callable, Mapping

from aiohttp import web

from cube.agent.runtime.gc_tuning import give_back_memory
from cube.api.limits.connection_guard import HEADER_TIMEOUT_S, ConnectionGuard
from cube.api.limits.connection_limits import ConnectionLimits, bounds_of
from cube.asyncutil.socket_ready import until_ready
from cube.config.settings import BindSection
from cube.host import descriptors
from cube.host.accepting import Acceptor
from cube.host.reserving import IPV6_TWINS, reserve
from cube.local_users import is_own
from cube.model.diagnostics.log_throttle import LogThrottle
from cube.model.errors import Unavailable
from cube.model.parsing.addresses import is_loopback, is_unspecified, join_address, split_address

LOOPBACK = "127.0.0.1"
# Time to wait for the client's TLS close_notify after sending our own. The end of a response may
# still be in transit until then.
TLS_SHUTDOWN_TIMEOUT_S = 30.0
SHUTDOWN_TIMEOUT_S = 2.0  # How long to wait at shutdown for requests in progress to finish.
BACKLOG = 128
# asyncio allocates a 256 KiB buffer for each TLS connection up front and has no public setting for
# it. This size cuts the cost of a connection from 280 KiB to 90 KiB without slowing reads.
TLS_BUFFER_BYTES = 64 << 10
# After a burst of at least this many connections, return memory to the operating system once half
# of the connections have closed. Otherwise the C library would retain about 5 MiB.
BURST_CONNECTIONS = 64
# lets the rest of a burst of connections close before memory is released
MEMORY_RELEASE_DELAY_S = 2.0

# Takes over a socket, and returns once it has authenticated the peer or closed the socket. Until
# then the connection counts as unauthenticated, and may be cancelled. Raises only OSError.
Admit = Callable[[socket.socket], Awaitable[None]]

_log = logging.getLogger(__name__)


class ApiServer:
    """The API's HTTP server, which listens from open() until close()."""

    def __init__(
        self,
        app: web.Application,
        bind: BindSection,
        tls: ssl.SSLContext | None,
        *,
        takes_any_port: bool = False,
        also_at: str = "",
        other_protocols: Mapping[bytes, Admit] | None = None,
        is_private: bool = False,
    ) -> None:
        """Configure the server, which uses plain HTTP if `tls` is None.

        With `takes_any_port`, the server falls back to a free port if the configured port is in
        use. `also_at` is a second address to listen on. `other_protocols` share the port, and are
        recognised by a connection's first byte. A private server shuts out the host's other users.
        """
        self._runner = web.AppRunner(
            app, access_log=None, handle_signals=False, shutdown_timeout=SHUTDOWN_TIMEOUT_S
        )
        self._bind = bind
        self._also_at = also_at
        self._is_private = is_private
        self._tls = tls
        self._takes_any_port = takes_any_port
        self._other_protocols = other_protocols or {}
        self._acceptors: list[Acceptor] = []
        self._reserved: list[socket.socket] = []
        self._limits = ConnectionLimits(bounds_of(descriptors.limit()))
        self._numbers = itertools.count()
        self._guards: dict[int, ConnectionGuard] = {}
        self._handshakes: set[asyncio.Task[None]] = set()
        self._rejection_throttle = LogThrottle()
        self._peak_connections = 0  # reset whenever unused memory is returned to the OS

    async def open(self) -> None:
        """Start listening. Raise Unavailable if the port is in use."""
        sslproto.SSLProtocol.max_size = TLS_BUFFER_BYTES
        await self._runner.setup()
        address = self._bind.address
        port = self._bind.http
        try:
            self._acceptors.append(self._listen(address, port))
        except OSError as error:
            if self._takes_any_port:
                self._acceptors.append(self._listen(address, 0))
                return
            raise Unavailable(
                f"cannot listen on {join_address(address, port)} for HTTP: {error.strerror}; "
                "another agent may be using this port, so choose another --http port"
            ) from error
        if not is_loopback(address) and not is_unspecified(address):
            # Also listen on loopback for local clients. If several agents on a host use the same
            # port, only one of them can bind it.
            with contextlib.suppress(OSError):
                self._acceptors.append(self._listen(LOOPBACK, port))
        if self._also_at:
            try:
                self._acceptors.append(self._listen(self._also_at, port))
            except OSError as error:
                where = join_address(self._also_at, port)
                _log.warning("public_port_not_opened address=%s error=%s", where, error.strerror)

    @property
    def port(self) -> int:
        """Return the port that the server listens on. The server must be open."""
        return self._acceptors[0].port

    def _listen(self, address: str, port: int) -> Acceptor:
        acceptor = Acceptor(address, port, BACKLOG, self._on_connection)
        if twin := IPV6_TWINS.get(address):
            try:
                if (sock := reserve(twin, acceptor.port, socket.SOCK_STREAM)) is not None:
                    self._reserved.append(sock)
            except OSError as error:
                # Failing here would give any account one more way to keep the agent from starting.
                where = join_address(twin, acceptor.port)
                _log.warning("ipv6_port_not_reserved address=%s error=%s", where, error.strerror)
        return acceptor

    def _on_connection(self, connection: socket.socket, address: str) -> None:
        number = next(self._numbers)
        is_tight = descriptors.is_reserved(connection.fileno())
        evicted = self._limits.opened(number, split_address(address)[0], is_tight=is_tight)
        if evicted is not None:
            self._log_rejection(address, "too_many")
        if evicted == number:
            self._limits.closed(number)
            connection.close()
            return
        if evicted is not None:
            self._limits.closed(evicted)
            self._guards[evicted].end()
        assert self._runner.server is not None
        guard = ConnectionGuard(
            number=number,
            connection=connection,
            limits=self._limits,
            handler=self._runner.server(),
            on_late=functools.partial(self._log_rejection, address, "too_slow"),
            on_gone=functools.partial(self._forget, number),
        )
        self._guards[number] = guard
        self._peak_connections = max(self._peak_connections, len(self._guards))
        task = asyncio.get_running_loop().create_task(self._handshake(guard, connection))
        self._handshakes.add(task)
        task.add_done_callback(self._handshakes.discard)

    async def _handshake(self, guard: ConnectionGuard, connection: socket.socket) -> None:
        """Complete the TLS handshake, if any, and pass the connection to `guard`.

        Close the connection if the handshake fails.
        """
        tls = self._tls
        try:
            if self._is_private and not await asyncio.to_thread(is_own, connection):
                connection.close()
                raise PermissionError
            if self._other_protocols and await self._hand_over(guard, connection):
                return
            await asyncio.get_running_loop().connect_accepted_socket(
                lambda: guard,
                connection,
                ssl=tls,
                ssl_handshake_timeout=None if tls is None else HEADER_TIMEOUT_S,
                ssl_shutdown_timeout=None if tls is None else TLS_SHUTDOWN_TIMEOUT_S,
            )
        # the client disconnected, does not speak TLS, or does not trust this node
        except OSError as error:
            _log.debug("handshake_failed error=%s", error)
            guard.stop()

    async def _hand_over(self, guard: ConnectionGuard, connection: socket.socket) -> bool:
        """Dispatch the connection to another protocol based on its first byte.

        Return False if the connection is HTTP and was not dispatched.
        """
        try:
            await until_ready(connection)
            admit = self._other_protocols.get(connection.recv(1, socket.MSG_PEEK))
        except OSError:
            connection.close()
            raise
        if admit is None:
            return False
        task = asyncio.current_task()
        assert task is not None
        guard.divert(task.cancel)
        try:
            await admit(connection)
        finally:
            guard.stop()
        return True

    def _forget(self, number: int) -> None:
        self._limits.closed(number)
        self._guards.pop(number, None)
        if (
            self._peak_connections >= BURST_CONNECTIONS
            and len(self._guards) < self._peak_connections // 2
        ):
            self._peak_connections = len(self._guards)
            loop = asyncio.get_running_loop()
            loop.call_later(MEMORY_RELEASE_DELAY_S, loop.run_in_executor, None, give_back_memory)

    def _log_rejection(self, address: str, reason: str) -> None:
        """Log a rejected connection. The message is rate-limited, because any client can trigger it."""
        count = self._rejection_throttle.note(int(asyncio.get_running_loop().time() * 1000))
        if count:
            _log.warning(
                "connections_refused count=%d reason=%s from=%s open=%d",
                count,
                reason,
                address,
                len(self._limits),
            )

    async def close(self) -> None:
        for acceptor in self._acceptors:
            acceptor.close()
        for sock in self._reserved:
            sock.close()
        handshakes = tuple(self._handshakes)
        if handshakes:
            for guard in tuple(self._guards.values()):
                if guard.is_handshaking:
                    guard.end()
            await asyncio.wait(handshakes)
        await self._runner.cleanup()
