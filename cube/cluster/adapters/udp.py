"""An asyncio implementation of the Datagrams port.

Packets use UDP. Request-response exchanges use TCP on the same port number, with one connection per
exchange. The request and the response are each prefixed with a 4-byte big-endian length. The caller
encrypts the payloads, and this module never inspects them.
"""

import asyncio
import contextlib
import errno
import ipaddress
import logging
import socket
from collections.abc import Awaitable, Callable

from cube.asyncutil.background_tasks import cancel_all
from cube.host.accepting import Acceptor
from cube.host.descriptors import is_reserved
from cube.model.errors import BadPacket, CubeError, Unavailable
from cube.model.parsing.addresses import join_address, split_address
from cube.ports.datagrams import DATAGRAM_BYTES_MAX, EXCHANGE_BYTES_MAX

log = logging.getLogger(__name__)

LENGTH_BYTES = 4
ACCEPT_TIMEOUT_S = (
    # time limit for serving a request, so that an unresponsive peer cannot tie up a connection slot
    5.0
)
# maximum number of concurrent incoming exchanges; each uses at most EXCHANGE_BYTES_MAX bytes of
# memory
ANSWERING_MAX = 32
# reduced limit that applies while the process is short of file descriptors
ANSWERING_LOW_FDS_MAX = 8
BACKLOG = 100
# maximum size of the send buffer; datagrams that do not fit are dropped, which is acceptable for
# UDP
UNSENT_BYTES_MAX = 256 * 1024
NAMES_MAX = 1_024  # size of the DNS cache
NAME_TTL_S = 60.0  # lifetime of a DNS cache entry
# if port 0 is requested, the number of attempts to find a port that is free for both UDP and TCP
PORT_ATTEMPTS = 20

OnPacket = Callable[[str, bytes], None]
OnExchange = Callable[[str, bytes], Awaitable[bytes]]


class UdpDatagrams:
    """The network transport for gossip.

    `dropped` counts datagrams that were not sent or delivered, e.g. because they were too large or
    had no address.
    """

    def __init__(self, host: str, port: int) -> None:
        self._host = host
        self._port = port
        self._transport: asyncio.DatagramTransport | None = None
        self._acceptor: Acceptor | None = None
        self._on_exchange: OnExchange | None = None
        self._answering: set[asyncio.Task[None]] = set()
        self._lookups: dict[str, asyncio.Task[None]] = {}
        self._names: dict[str, tuple[float, str]] = {}
        self._family = 0
        self.dropped = 0

    @property
    def port(self) -> int:
        """Return the bound port, which the system chooses if port 0 was requested."""
        return self._port

    @property
    def answering(self) -> int:
        """Return the number of incoming request-response exchanges that are being served."""
        return len(self._answering)

    async def open(self, on_packet: OnPacket, on_exchange: OnExchange) -> None:
        assert self._transport is None
        self._on_exchange = on_exchange
        attempts = PORT_ATTEMPTS if self._port == 0 else 1
        for attempt in range(1, attempts + 1):
            try:
                await self._bind(on_packet)
                return
            except OSError as error:
                is_taken = error.errno == errno.EADDRINUSE
                if not is_taken or attempt == attempts:
                    raise Unavailable(
                        f"gossip cannot listen on {self._host}:{self._port}: {error}"
                    ) from error

    async def close(self) -> None:
        if self._transport is not None:
            self._transport.abort()
            self._transport = None
            await asyncio.sleep(0)  # the transport closes its socket in the next loop iteration
        if self._acceptor is not None:
            self._acceptor.close()
        tasks = [*self._answering, *self._lookups.values()]
        await cancel_all(*tasks)

    def send(self, address: str, data: bytes) -> None:
        transport = self._transport
        target = self._resolved(address)
        if (
            transport is None
            or transport.is_closing()
            or target is None
            or len(data) > DATAGRAM_BYTES_MAX
            or _unsent_bytes(transport) > UNSENT_BYTES_MAX
        ):
            self.dropped += 1
            return
        try:
            transport.sendto(data, target)
        except OSError:
            self.dropped += 1

    async def exchange(self, address: str, request: bytes, timeout_ms: int) -> bytes:
        if len(request) > EXCHANGE_BYTES_MAX:
            raise Unavailable(f"exchange of {len(request)} bytes is too large")
        try:
            host, port = split_address(address)
            async with asyncio.timeout(timeout_ms / 1000):
                reader, writer = await asyncio.open_connection(host, port)
                try:
                    await _write_frame(writer, request)
                    return await _read_frame(reader)
                finally:
                    await _close_writer(writer)
        # this also catches TimeoutError, a subclass of OSError
        except (OSError, ValueError, EOFError, BadPacket) as error:
            raise Unavailable(f"exchange with {address}: {error!r}") from error

    async def _bind(self, on_packet: OnPacket) -> None:
        loop = asyncio.get_running_loop()
        acceptor = Acceptor(self._host, self._port, BACKLOG, self._accept)
        try:
            transport, _ = await loop.create_datagram_endpoint(
                lambda: _Receiver(self, on_packet),
                local_addr=(self._host, acceptor.port),
                family=acceptor.family,
            )
        except OSError:
            acceptor.close()
            raise
        self._transport = transport
        self._acceptor = acceptor
        self._family = acceptor.family
        self._port = acceptor.port

    def _accept(self, connection: socket.socket, sender: str) -> None:
        allowed = ANSWERING_LOW_FDS_MAX if is_reserved(connection.fileno()) else ANSWERING_MAX
        if len(self._answering) >= allowed:
            connection.close()
            return
        task = asyncio.get_running_loop().create_task(self._serve(connection, sender))
        self._answering.add(task)
        task.add_done_callback(lambda task: self._served(task, connection))

    def _served(self, task: asyncio.Task[None], connection: socket.socket) -> None:
        self._answering.discard(task)
        # the connection is already closed, unless the task was cancelled before it started
        connection.close()
        if not task.cancelled() and task.exception() is not None:
            log.error("exchange_failed cause=%r", task.exception())

    async def _serve(self, connection: socket.socket, sender: str) -> None:
        reader, writer = await asyncio.open_connection(sock=connection)
        try:
            async with asyncio.timeout(ACCEPT_TIMEOUT_S):
                await self._answer(sender, reader, writer)
        except (OSError, EOFError, CubeError) as error:
            log.debug("exchange_refused reason=%r", error)
        finally:
            await _close_writer(writer)

    async def _answer(
        self, sender: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        request = await _read_frame(reader)
        assert self._on_exchange is not None
        answer = await self._on_exchange(sender, request)
        await _write_frame(writer, answer)

    def _resolved(self, address: str) -> tuple[str, int] | None:
        """Return the IP address and port to send to, or None while the name is being resolved.

        This method never blocks the event loop on DNS.
        """
        try:
            host, port = split_address(address)
        except ValueError:
            return None
        if _is_numeric(host):
            return host, port
        now_s = asyncio.get_running_loop().time()
        cached = self._names.get(host)
        if cached is None or cached[0] < now_s:
            self._look_up(host)
        return (cached[1], port) if cached is not None else None

    def _look_up(self, host: str) -> None:
        if host in self._lookups or len(self._lookups) >= ANSWERING_MAX:
            return
        if len(self._names) >= NAMES_MAX:
            self._names.clear()
        task = asyncio.get_running_loop().create_task(self._resolve_and_cache(host))
        self._lookups[host] = task
        task.add_done_callback(lambda _: self._lookups.pop(host, None))

    async def _resolve_and_cache(self, host: str) -> None:
        loop = asyncio.get_running_loop()
        try:
            found = await loop.getaddrinfo(host, None, family=self._family)
        except OSError as error:
            log.warning("name_unknown host=%s reason=%r", host, error)
            return
        self._names[host] = (loop.time() + NAME_TTL_S, str(found[0][4][0]))


class _Receiver(asyncio.DatagramProtocol):
    def __init__(self, owner: UdpDatagrams, on_packet: OnPacket) -> None:
        self._owner = owner
        self._on_packet = on_packet

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        if len(data) > DATAGRAM_BYTES_MAX:
            self._owner.dropped += 1
            return
        self._on_packet(join_address(*addr[:2]), data)

    def error_received(self, exc: Exception) -> None:
        """Ignore socket errors, such as those caused by a peer's closed port.

        The gossip protocol detects unresponsive peers by itself.
        """


async def _read_frame(reader: asyncio.StreamReader) -> bytes:
    length = int.from_bytes(await reader.readexactly(LENGTH_BYTES), "big")
    if length > EXCHANGE_BYTES_MAX:
        raise BadPacket(f"exchange of {length} bytes is too large")
    return await reader.readexactly(length)


async def _close_writer(writer: asyncio.StreamWriter) -> None:
    if writer.transport.get_write_buffer_size() > 0:
        writer.transport.abort()  # close() would wait for the peer to read, which may never happen
    else:
        writer.close()
    with contextlib.suppress(OSError):
        await writer.wait_closed()


async def _write_frame(writer: asyncio.StreamWriter, data: bytes) -> None:
    assert len(data) <= EXCHANGE_BYTES_MAX
    # Make drain() wait until all data has been handed to the kernel.
    writer.transport.set_write_buffer_limits(high=0)
    writer.write(len(data).to_bytes(LENGTH_BYTES, "big") + data)
    await writer.drain()


def _unsent_bytes(transport: asyncio.DatagramTransport) -> int:
    # The selector loop's datagram transport has this method, although asyncio's interface does not
    # declare it.
    assert isinstance(transport, asyncio.WriteTransport)
    return transport.get_write_buffer_size()


def _is_numeric(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
