"""An asyncio NameServer that carries DNS packets over UDP and TCP without interpreting them."""

import asyncio
import contextlib
import ipaddress
import logging
import os
import socket
from collections import Counter
from collections.abc import Mapping
from pathlib import Path

from cube.model.errors import Unavailable
from cube.network.core import dns
from cube.network.core.dns_interface import Answer

PORT = 53
RESOLV_CONF = Path("/etc/resolv.conf")
# maximum number of queries in flight; each uses an asyncio task and possibly a socket
QUERIES_MAX = 512
# limit each client, so that one task stuck in a loop cannot starve the others
QUERIES_PER_CLIENT_MAX = 64
CONNECTIONS_MAX = 128
CONNECTIONS_PER_CLIENT_MAX = 8  # maximum number of TCP connections per client address
UPSTREAM_TIMEOUT_S = 2.0  # timeout for upstream DNS servers; clients retry after two seconds
IDLE_S = 10.0  # timeout for an idle TCP connection
LENGTH_BYTES = 2  # length prefix of each TCP message (RFC 1035, 4.2.2)

_log = logging.getLogger(__name__)


class AsyncNameServer:
    """A DNS server and client.

    `dropped` counts the queries dropped under load. Clients retry these queries.
    """

    def __init__(self, port: int = PORT, resolv_conf: Path = RESOLV_CONF) -> None:
        self._port = port
        self._resolv_conf = resolv_conf
        self._datagrams: asyncio.DatagramTransport | None = None
        self._streams: asyncio.Server | None = None
        self._answer: Answer | None = None
        self._in_flight: dict[asyncio.Task[None], str] = {}
        self._count: Counter[str] = Counter()
        # maps the asyncio task that serves each open connection to the client's address
        self._connections: dict[asyncio.Task[None], str] = {}
        self._settings: tuple[float, tuple[str, ...], tuple[str, ...]] = (-1.0, (), ())
        self.dropped = 0

    @property
    def port(self) -> int:
        """Return the bound port, which is useful if port 0 was requested."""
        return self._port

    async def listen(self, address: str, handler: Answer) -> None:
        await self.close()
        self._answer = handler
        loop = asyncio.get_running_loop()
        try:
            self._datagrams, _ = await loop.create_datagram_endpoint(
                lambda: _QueryProtocol(self), local_addr=(address, self._port)
            )
            self._port = self._datagrams.get_extra_info("sockname")[1]
            self._streams = await asyncio.start_server(self._serve, address, self._port)
            # The firewall rules redirect queries only to IP_TRANSPARENT sockets. A permission error
            # is harmless, because an unprivileged agent cannot install those rules anyway.
            with contextlib.suppress(PermissionError):
                for sock in (self._datagrams.get_extra_info("socket"), *self._streams.sockets):
                    sock.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
        except OSError as error:
            await self.close()
            raise Unavailable(
                f"cannot listen on {address}:{self._port}: {error.strerror}"
            ) from error

    async def close(self) -> None:
        if self._datagrams is not None:
            self._datagrams.abort()
            self._datagrams = None
        if self._streams is not None:
            self._streams.close()
            self._streams = None
        for task in tuple(self._in_flight):
            task.cancel()
        await asyncio.sleep(0)  # sockets close in the next event loop iteration

    # Queries from tasks

    def take(self, packet: bytes, client: tuple[str, int]) -> None:
        """Start answering a UDP query, or drop it if too many are in flight."""
        host = client[0]
        if self._count[host] >= QUERIES_PER_CLIENT_MAX:
            self.dropped += 1
            return
        if len(self._in_flight) >= QUERIES_MAX:
            self.dropped += 1
            evicted = _slot_to_evict(self._in_flight, self._count, host)
            if evicted is None:
                return
            self._release(evicted)
            evicted.cancel()
        self._count[host] += 1
        task = asyncio.get_running_loop().create_task(self._reply(packet, client))
        self._in_flight[task] = host
        task.add_done_callback(self._on_query_done)

    def _release(self, task: asyncio.Task[None]) -> None:
        if (host := self._in_flight.pop(task, None)) is not None:
            self._count[host] -= 1
            if not self._count[host]:
                del self._count[host]

    def _on_query_done(self, task: asyncio.Task[None]) -> None:
        self._release(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            _log.error("question_failed cause=%r", error, exc_info=error)

    async def _reply(self, packet: bytes, client: tuple[str, int]) -> None:
        assert self._answer is not None
        reply = await self._answer(packet, client[0], False)
        if reply is not None and self._datagrams is not None:
            self._datagrams.sendto(reply, client)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        assert self._answer is not None
        host = str((writer.get_extra_info("peername") or ("",))[0])
        task = asyncio.current_task()
        assert task is not None
        if not self._free_connection_slot(host):
            writer.close()
            return
        self._connections[task] = host
        writer.transport.set_write_buffer_limits(high=0)  # drain() then waits for every byte
        try:
            while True:
                # Nothing below suspends for a buffered query that is answered locally, so a client
                # that pipelines queries could otherwise block the event loop.
                await asyncio.sleep(0)
                async with asyncio.timeout(IDLE_S):
                    packet = await _read(reader)
                reply = await self._answer(packet, host, True)
                if reply is None:
                    return
                writer.write(len(reply).to_bytes(LENGTH_BYTES, "big") + reply)
                async with asyncio.timeout(IDLE_S):
                    await writer.drain()
        except OSError, EOFError:  # this also catches TimeoutError, a subclass of OSError
            return
        except asyncio.CancelledError:
            # If the connection was evicted, return normally, because asyncio logs a cancelled
            # connection handler as an error.
            if task in self._connections:
                raise
        finally:
            self._connections.pop(task, None)
            writer.transport.abort()  # close() would wait forever for a client that does not read

    def _free_connection_slot(self, host: str) -> bool:
        """Return True if the client may open another connection, evicting one if necessary."""
        counts = Counter(self._connections.values())
        if counts[host] >= CONNECTIONS_PER_CLIENT_MAX:
            return False
        if len(self._connections) >= CONNECTIONS_MAX:
            evicted = _slot_to_evict(self._connections, counts, host)
            if evicted is None:
                return False
            del self._connections[evicted]
            evicted.cancel()
        return True

    # Queries to upstream servers

    async def ask(self, server: str, packet: bytes, *, is_tcp: bool) -> bytes:
        try:
            async with asyncio.timeout(UPSTREAM_TIMEOUT_S):
                return await (_query_tcp if is_tcp else _query_udp)(server, packet)
        except (OSError, EOFError) as error:
            raise Unavailable(f"no response from name server {server}: {error!r}") from error

    def upstreams(self) -> tuple[str, ...]:
        """Return the name servers currently listed in resolv.conf.

        The result is empty if the file cannot be read.
        """
        return self._host_settings()[0]

    def search_domains(self) -> tuple[str, ...]:
        """Return the search domains currently listed in resolv.conf."""
        return self._host_settings()[1]

    def _host_settings(self) -> tuple[tuple[str, ...], tuple[str, ...]]:
        try:
            changed_s = os.stat(self._resolv_conf).st_mtime
            if changed_s != self._settings[0]:
                text = self._resolv_conf.read_text(errors="replace")
                self._settings = (changed_s, name_servers(text), search_domains(text))
        except OSError:
            return (), ()
        return self._settings[1:]


def _slot_to_evict[Slot](
    slots: Mapping[Slot, str], counts: Counter[str], client: str
) -> Slot | None:
    """Return the oldest slot held by the client that holds the most slots.

    Return None if `client` itself holds that many slots. Without eviction, a few containers could
    hold every slot while staying within their own limits.
    """
    most = max(counts.values())
    if counts[client] >= most:
        return None
    return next(slot for slot, holder in slots.items() if counts[holder] == most)


def name_servers(text: str) -> tuple[str, ...]:
    """Return the name servers listed in the text of a resolv.conf, in order."""
    servers = []
    for line in text.splitlines():
        fields = line.split()
        if len(fields) >= 2 and fields[0] == "nameserver":
            with contextlib.suppress(ValueError):
                servers.append(str(ipaddress.ip_address(fields[1])))
    return tuple(servers)


def search_domains(text: str) -> tuple[str, ...]:
    """Return the search domains in the text of a resolv.conf. The last such line counts."""
    domains: list[str] = []
    for line in text.splitlines():
        fields = line.partition("#")[0].split()
        if len(fields) >= 2 and fields[0] in ("search", "domain"):
            domains = fields[1:]
    return tuple(domains)


class _QueryProtocol(asyncio.DatagramProtocol):
    def __init__(self, owner: AsyncNameServer) -> None:
        self._owner = owner

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        self._owner.take(data, addr)

    def error_received(self, exc: Exception) -> None:
        """Ignore the error, which only means that the client has disconnected."""


class _Reply(asyncio.DatagramProtocol):
    """A protocol that accepts only the first datagram."""

    def __init__(self) -> None:
        self.reply_future: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        if not self.reply_future.done():
            self.reply_future.set_result(data)

    def error_received(self, exc: Exception) -> None:
        if not self.reply_future.done():
            self.reply_future.set_exception(exc)


async def _query_udp(server: str, packet: bytes) -> bytes:
    """Send a UDP query from a new port, and repeat it over TCP if the reply has the wrong id.

    A program on this host can look up the port. If it may bind port 53, it can also send from the
    address of a local server. Ignoring wrong ids would let it try them all (RFC 5452, 9.3).
    """
    reply = await _first_datagram(server, packet)
    if reply[:2] == packet[:2]:
        return reply
    reply = await _query_tcp(server, packet)
    return reply if len(reply) <= dns.UDP_BYTES else dns.truncated_reply(packet)


async def _first_datagram(server: str, packet: bytes) -> bytes:
    transport, reply = await asyncio.get_running_loop().create_datagram_endpoint(
        _Reply, remote_addr=(server, PORT)
    )
    try:
        transport.sendto(packet)
        return await reply.reply_future
    finally:
        reply.reply_future.cancel()
        transport.abort()


async def _query_tcp(server: str, packet: bytes) -> bytes:
    reader, writer = await asyncio.open_connection(server, PORT)
    try:
        writer.write(len(packet).to_bytes(LENGTH_BYTES, "big") + packet)
        await writer.drain()
        return await _read(reader)
    finally:
        writer.close()


async def _read(reader: asyncio.StreamReader) -> bytes:
    length = int.from_bytes(await reader.readexactly(LENGTH_BYTES), "big")
    return await reader.readexactly(length)
