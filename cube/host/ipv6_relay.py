"""Relay the IPv6 clients of a port to the same port on this host's IPv4 loopback address.

The kernel's rules take over from there. A remote client is relayed from an address in
REMOTE_CLIENTS, which the rules turn into one that no program mistakes for a local address.
"""

import asyncio
import contextlib
import select
import socket
import struct
import zlib
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from ipaddress import IPv4Network

from cube.host import descriptors

REMOTE_CLIENTS = IPv4Network("127.192.0.0/10")
LOOPBACK = "127.0.0.1"
FLOWS_MAX = 4_096  # TCP connections, and separately UDP flows; each needs up to two descriptors
FLOWS_PER_CLIENT_MAX = 512  # a client is a /64 network
BACKLOG = 512
CHUNK_BYTES = 1 << 16  # also holds the largest datagram
WORK_PER_TURN_MAX = 16  # sockets served per turn of the event loop, so that the agent keeps running
CONNECT_TIMEOUT_S = 10.0
UDP_IDLE_S = 120.0  # the same as the kernel's timeout for IPv4 flows
KEEPALIVE_IDLE_S = 300  # how long a connection is silent before the kernel looks for its peer
ACCEPT_PAUSE_S = 1.0  # how long to pause after running out of descriptors
_PKTINFO_BYTES = socket.CMSG_SPACE(20)
_RESET = struct.pack("ii", 1, 0)  # SO_LINGER with a timeout of 0

_Peer = tuple[str, int, int, int]
_Key = tuple[socket.socket, _Peer, bytes]  # the listener, the client and the address it sent to


def source_for(client: str) -> str:
    """Return the address from which a client is relayed, or "" if it is not an IPv6 client.

    All addresses of a /64 network get the same result, since one host can use any of them.
    """
    if client == "::1":
        return LOOPBACK
    if client.startswith("::ffff:"):
        return ""
    network = socket.inet_pton(socket.AF_INET6, client.partition("%")[0])[:8]
    return str(REMOTE_CLIENTS[1 + zlib.crc32(network) % (REMOTE_CLIENTS.num_addresses - 2)])


@dataclass
class _Flow:
    upstream: socket.socket
    source: str
    used_at_s: float
    timer: asyncio.TimerHandle


class Ipv6Relay:
    """A relay for bound IPv6 sockets, which remain the caller's. Create it on the event loop."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        # The event loop would serve every ready socket in one turn, and there may be thousands.
        self._poller = select.epoll()
        self._handlers: dict[int, Callable[[], None]] = {}
        self._turns = asyncio.Semaphore(WORK_PER_TURN_MAX)
        self._connections: set[asyncio.Task[None]] = set()
        self._flows: dict[_Key, _Flow] = {}
        self._counts: Counter[tuple[int, str]] = Counter()  # by (socket type, source or "" for all)
        self._is_closed = False
        self._resume()

    def add(self, sock: socket.socket) -> None:
        """Start relaying the socket's clients. Raise OSError if it cannot listen."""
        sock.setblocking(False)
        with contextlib.suppress(PermissionError):  # the rules recognise the relay by this option
            sock.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
        if sock.type == socket.SOCK_STREAM:
            # Connections inherit the option, so they do not keep the next agent from binding.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                sock.listen(BACKLOG)
            except OSError:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
                raise
            self._watch(sock, partial(self._accept, sock))
        else:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
            self._watch(sock, partial(self._from_client, sock))

    def remove(self, sock: socket.socket) -> None:
        """Refuse the socket's new clients. It stays bound, and open connections continue."""
        if not self._unwatch(sock):
            return
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 0)
            if sock.type == socket.SOCK_STREAM:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
                sock.shutdown(socket.SHUT_RD)

    def close(self) -> None:
        self._is_closed = True
        for task in self._connections:
            task.cancel()
        for key in list(self._flows):
            self._end_flow(key)
        self._handlers.clear()
        self._loop.remove_reader(self._poller.fileno())
        self._poller.close()

    def _resume(self) -> None:
        if not self._is_closed:
            self._loop.add_reader(self._poller.fileno(), self._on_ready)

    def _watch(self, sock: socket.socket, handler: Callable[[], None]) -> None:
        self._poller.register(sock, select.EPOLLIN)
        self._handlers[sock.fileno()] = handler

    def _unwatch(self, sock: socket.socket) -> bool:
        if self._handlers.pop(sock.fileno(), None) is None:
            return False
        self._poller.unregister(sock)
        return True

    def _on_ready(self) -> None:
        for descriptor, _ in self._poller.poll(0, WORK_PER_TURN_MAX):
            try:
                self._handlers[descriptor]()
            except OSError as error:  # the datagram is lost, or the client has given up
                if descriptors.is_resource_exhaustion(error) and type(error) is OSError:
                    self._loop.remove_reader(self._poller.fileno())
                    self._loop.call_later(ACCEPT_PAUSE_S, self._resume)
                    return

    def _open_upstream(self, kind: int, source: str) -> socket.socket | None:
        """Return a counted socket for one more flow from `source`, or None if there is no room."""
        total = min(FLOWS_MAX, descriptors.limit() // 16)
        share = min(FLOWS_PER_CLIENT_MAX, total // 4)
        if not source or self._counts[kind, ""] >= total or self._counts[kind, source] >= share:
            return None
        sock = socket.socket(socket.AF_INET, kind | socket.SOCK_NONBLOCK)
        try:
            sock.bind((source, 0))
        except OSError:
            sock.close()
            raise
        self._counts.update([(kind, ""), (kind, source)])
        return sock

    def _close_upstream(self, sock: socket.socket, source: str) -> None:
        for key in ((sock.type, ""), (sock.type, source)):
            self._counts[key] -= 1
            if not self._counts[key]:
                del self._counts[key]
        sock.close()

    def _accept(self, listener: socket.socket) -> None:
        client, peer = listener.accept()
        source = source_for(peer[0])
        with contextlib.ExitStack() as stack:
            stack.enter_context(client)
            upstream = self._open_upstream(socket.SOCK_STREAM, source)
            if upstream is None:
                client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
                return
            stack.callback(self._close_upstream, upstream, source)
            task = self._loop.create_task(self._relay(client, upstream))
            self._connections.add(task)
            task.add_done_callback(self._connections.discard)
            cleanup = stack.pop_all()
            task.add_done_callback(lambda _: cleanup.close())

    async def _relay(self, client: socket.socket, upstream: socket.socket) -> None:
        try:
            for sock in (client, upstream):
                sock.setblocking(False)
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_IDLE_S)
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await self._loop.sock_connect(upstream, (LOOPBACK, client.getsockname()[1]))
            async with asyncio.TaskGroup() as group:
                group.create_task(self._copy(client, upstream))
                group.create_task(self._copy(upstream, client))
        except* OSError:
            # Pass the failure on, so that a truncated stream does not look complete.
            for sock in (client, upstream):
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)

    async def _copy(self, source: socket.socket, target: socket.socket) -> None:
        while data := await self._loop.sock_recv(source, CHUNK_BYTES):
            await self._loop.sock_sendall(target, data)
            async with self._turns:
                await asyncio.sleep(0)
        target.shutdown(socket.SHUT_WR)

    def _from_client(self, listener: socket.socket) -> None:
        data, ancillary, _, peer = listener.recvmsg(CHUNK_BYTES, _PKTINFO_BYTES)
        key = (listener, peer, ancillary[0][2][:16] if ancillary else bytes(16))
        flow = self._flows.get(key)
        if flow is None:
            source = source_for(peer[0])
            upstream = self._open_upstream(socket.SOCK_DGRAM, source)
            if upstream is None:
                return
            timer = self._loop.call_later(UDP_IDLE_S, self._expire, key)
            flow = self._flows[key] = _Flow(upstream, source, 0.0, timer)
            upstream.connect((LOOPBACK, listener.getsockname()[1]))
            self._watch(upstream, partial(self._to_client, key))
        flow.used_at_s = self._loop.time()
        flow.upstream.send(data)

    def _to_client(self, key: _Key) -> None:
        (listener, peer, address) = key
        flow = self._flows[key]
        data = flow.upstream.recv(CHUNK_BYTES)
        if listener.fileno() not in self._handlers:
            return
        flow.used_at_s = self._loop.time()
        # Reply from the address that the client sent to, since a host has several.
        origin = (socket.IPPROTO_IPV6, socket.IPV6_PKTINFO, address + bytes(4))
        listener.sendmsg([data], [origin], 0, peer)

    def _expire(self, key: _Key) -> None:
        flow = self._flows[key]
        left_s = flow.used_at_s + UDP_IDLE_S - self._loop.time()
        if left_s > 0:
            flow.timer = self._loop.call_later(left_s, self._expire, key)
        else:
            self._end_flow(key)

    def _end_flow(self, key: _Key) -> None:
        flow = self._flows.pop(key)
        flow.timer.cancel()
        self._unwatch(flow.upstream)
        self._close_upstream(flow.upstream, flow.source)
