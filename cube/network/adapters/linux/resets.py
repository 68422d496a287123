"""Reset the TCP connections whose other end was on a node that is down, or has been abandoned.

A reset needs the right sequence number, which only the two ends know, and an end that is waiting
sends nothing that could be answered. But TCP answers a stray SYN with an acknowledgement that
reveals the number (RFC 5961, 4.2; RFC 9293, 3.5.1). So this module sends a SYN in the name of the
dead end. The rules mark the connection when they see that packet, and answer the next one with a
reset. Unlike closing sockets, this needs no kernel option and also reaches external clients.
"""

import asyncio
import contextlib
import logging
import re
import socket
import struct
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import NamedTuple

import msgspec

from cube.model.errors import Unavailable
from cube.model.job import Protocol
from cube.model.network.addressing import node_number_of
from cube.network.adapters.linux import host
from cube.network.adapters.linux.names import DOOMED, NODE_MASK, Names
from cube.network.adapters.linux.tools import attempt, run
from cube.network.core.values import DownHost, NodeNetwork

log = logging.getLogger(__name__)

# Packets get lost, and older kernels answer only 1,000 stray SYNs per second.
ROUNDS_MAX = 8
ROUND_S = 1.0
HOST_TIMEOUT_S = 2.0  # long enough for a second SYN
# A host that outlives its agent is watched for ten minutes, in case it dies too.
HOST_CHECKS_MAX = 300
HOST_CHECK_S = 2.0
RETURN_PAUSES_S = (1.0, 4.0, 15.0)  # other nodes may be slow to learn that this one is back
SYN = 0x02
SYN_ACK = 0x12

_ENDS = r"src=(\S+) dst=(\S+) sport=(\d+) dport=(\d+) "
_OPEN = re.compile(rf" (?:ESTABLISHED|FIN_WAIT|CLOSE_WAIT) {_ENDS}.*?{_ENDS}(?:.*?mark=(\d+))?")

Address = tuple[str, int]


class Connection(NamedTuple):
    """A tracked connection. With NAT, each end sees the other at a different address."""

    client: Address
    dialled: Address
    server: Address
    seen_client: Address
    mark: int = 0


class Stray(NamedTuple):
    """A SYN as the dead end would have sent it, before NAT. `receiver` is the surviving end."""

    source: Address
    destination: Address
    flags: int
    receiver: str


def parse(listed: str) -> Iterator[Connection]:
    """Yield the open connections in the output of `conntrack -L`."""
    for match in _OPEN.finditer(listed):
        ends = [(match[n], int(match[n + 2])) for n in (1, 2, 5, 6)]
        yield Connection(ends[0], ends[1], ends[2], ends[3], int(match[9] or 0))


def strays(
    connections: Iterable[Connection],
    network: NodeNetwork,
    names: Names,
    silent: Collection[DownHost] = (),
) -> Iterator[Stray]:
    """Yield a packet for the surviving end of each connection that has lost its other end.

    Connections to or from a host's own address count only if the host is in `silent`, and only if
    a task is involved. Connection tracking lets a SYN through only from the client, and a SYN-ACK
    only from the server.
    """
    alive = {network.number, *(peer.number for peer in network.peers if peer.is_up)}
    ports = {one.address: one.ports for one in silent}
    published = {entry.port for entry in network.published}
    for one in connections:
        (client, _) = one.client
        (server, port) = one.server
        client_node = node_number_of(network.range, client)
        server_node = node_number_of(network.range, server)
        is_ours = client_node == network.number or port in published
        is_dead = server in network.abandoned or (server_node and server_node not in alive)
        if is_dead or (server in ports and (is_ours or port in ports[server])):
            yield Stray(one.server, one.seen_client, SYN_ACK, client)
        elif server_node in (0, network.number):
            # An external client is lost with the node through which it came in.
            entry_node = one.mark & ~NODE_MASK if one.mark & NODE_MASK == names.marks else 0
            is_task = server_node or (Protocol.TCP, port) in network.process_ports
            if {client_node, entry_node} - {0} - alive or (is_task and client in ports):
                yield Stray(one.client, one.dialled, SYN, server)


def packet(stray: Stray) -> bytes:
    """Return the IPv4 packet. The kernel fills in the length and checksum of the IP header."""
    addresses = socket.inet_aton(stray.source[0]) + socket.inet_aton(stray.destination[0])
    tcp = struct.pack("!HHIIBBH", stray.source[1], stray.destination[1], 0, 0, 0x50, stray.flags, 0)
    words = struct.unpack("!12H", addresses + tcp)
    checksum = -(sum(words) + socket.IPPROTO_TCP + 20) % 0xFFFF  # RFC 1071
    ip = struct.pack("!BBHIBBH", 0x45, 0, 0, 0, 64, socket.IPPROTO_TCP, 0)
    return ip + addresses + tcp + struct.pack("!HH", checksum, 0)


class Resets:
    """The background work that follows from nodes going down and coming back."""

    def __init__(self) -> None:
        self._liveness: tuple[set[int], set[str]] | None = None
        self._ready_since_ms = 0
        self._resetting: asyncio.Task[None] | None = None
        self._checking: asyncio.Task[None] | None = None

    def follow(self, network: NodeNetwork, names: Names) -> None:
        """Start over if a node has come or gone, so that one that is back is left alone."""
        up = {peer.number for peer in network.peers if peer.is_up}
        liveness = (up, {one.address for one in network.down_hosts} | network.abandoned)
        if liveness != self._liveness:
            self._liveness = liveness
            _cancel(self._resetting)
            self._resetting = asyncio.create_task(_reset(network, names))
        if up and network.ready_since_ms not in (0, self._ready_since_ms):
            self._ready_since_ms = network.ready_since_ms
            _cancel(self._checking)
            self._checking = asyncio.create_task(_check(network, names))

    def stop(self) -> None:
        self._liveness = None
        _cancel(self._resetting)
        _cancel(self._checking)


def _cancel(task: asyncio.Task[None] | None) -> None:
    if task is not None:
        task.cancel()


async def _reset(network: NodeNetwork, names: Names) -> None:
    """Reset the connections to every node that is not up in `network`, including removed ones."""
    silent: list[DownHost] = []

    def send() -> bool:
        return _send(list(strays(_connections(), network, names, silent)), DOOMED)

    with _logging_failure():
        # The rules already cut these nodes off, so only their hosts' own addresses need a check.
        is_pending = await asyncio.to_thread(send)
        hosts = set(network.down_hosts)
        for _ in range(HOST_CHECKS_MAX):
            found = await _silent(hosts)
            hosts -= found.keys()
            silent += found.values()
            if is_pending or found:
                await _repeat(send)
                is_pending = False
            if not hosts:
                return
            await asyncio.sleep(HOST_CHECK_S)


async def _check(network: NodeNetwork, names: Names) -> None:
    """End the connections that other nodes may have reset while this node was down.

    The packets carry no mark, so the acknowledgement reaches the other end. That end ignores it if
    it still has the connection, and answers with a reset if not.
    """
    alone = msgspec.structs.replace(network, peers=())

    def send() -> None:
        inner = (c for c in _connections() if node_number_of(network.range, c.seen_client[0]))
        _send(list(strays(inner, alone, names)), 0)

    with _logging_failure():
        for pause_s in RETURN_PAUSES_S:
            await asyncio.sleep(pause_s)
            await asyncio.to_thread(send)


@contextlib.contextmanager
def _logging_failure() -> Iterator[None]:
    try:
        yield
    except (OSError, Unavailable) as error:
        log.warning("connections_not_reset cause=%s", error)


async def _repeat(send: Callable[[], bool]) -> None:
    for _ in range(ROUNDS_MAX):
        if not await asyncio.to_thread(send):
            break
        await asyncio.sleep(ROUND_S)
    # Older kernels keep tracking a connection that the rules have reset, and the mark would refuse
    # a later one with the same ports.
    await asyncio.to_thread(attempt, "conntrack", "-D", "--mark", str(DOOMED))


def _connections() -> Iterator[Connection]:
    return parse(run("conntrack", "-L", "-f", "ipv4", "-p", "tcp"))


def _send(found: list[Stray], mark: int) -> bool:
    """Send the packets, and return False if there are none. This blocks."""
    if not found:
        return False
    log.info("connections_%s count=%d", "reset" if mark else "checked", len(found))
    with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW) as raw:
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, struct.pack("I", mark))
        for stray in found:
            with contextlib.suppress(OSError):  # the receiver may be unreachable too
                raw.sendto(packet(stray), (stray.receiver, 0))
    return True


async def _silent(hosts: Collection[DownHost]) -> dict[DownHost, DownHost]:
    """Return the hosts that do not answer, each mapped to a copy with its name resolved."""
    silent = {}

    async def check(one: DownHost) -> None:
        address = await asyncio.to_thread(host.ip_of, one.address)
        try:
            async with asyncio.timeout(HOST_TIMEOUT_S):
                _, writer = await asyncio.open_connection(address or one.address, one.agent_port)
            writer.close()
        except ConnectionError:
            pass  # only the agent is gone
        except OSError:
            silent[one] = DownHost(address, one.agent_port, one.ports)

    await asyncio.gather(*map(check, hosts))
    return silent
