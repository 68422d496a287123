"""Detect when another program removes Cube's interfaces, routes or rules.

Typical causes are a firewall reload or a network service's cleanup.
"""

import asyncio
import contextlib
import socket
import struct
from collections.abc import Callable, Collection

from cube.host import netlink
from cube.network.adapters.linux.links import ROUTE_PROTOCOL
from cube.network.adapters.linux.names import Names

# Minimum time between callbacks. It prevents a tight loop if another program undoes every repair.
CALLBACK_INTERVAL_S = 1.0
# The buffer is large because other programs' nftables tables can be large. Lost messages are
# treated as an external change.
BUFFER_BYTES = 1 << 20
# maximum messages per event loop iteration; the rest wait for the next iteration
MESSAGES_MAX = 10_000

NFTABLES = 12  # netlink family, missing from the socket module
NFTABLES_GROUP = 7
LINK_GROUP = 1
ADDRESS_GROUP = 5
ROUTE_GROUP = 7
RULE_GROUP = 8
TABLES = 10 << 8  # base of the nftables message types
# message types for deleting a table, chain, rule, set or element
NFT_DELETE_TYPES = {TABLES | kind for kind in (2, 5, 8, 11, 14)}
DEL_RULE_OF_TABLE = TABLES | 8
NEW_LINK = 16
DEL_LINK = 17
DEL_ADDRESS = 21
DEL_ROUTE = 25
DEL_RULE = 33
IFF_UP = 1


class Watch:
    """A netlink listener that reports when another program removes a node's network objects.

    `call` runs on the event loop a few milliseconds after anything belonging to `names()` is
    removed. Changes made by the process ids in `own` are ignored. close() stops the listener.
    """

    def __init__(
        self, call: Callable[[], None], names: Callable[[], Names | None], own: Collection[int]
    ) -> None:
        self._call = call
        self._names = names
        self._own = own
        self._loop = asyncio.get_running_loop()
        self._next_at = 0.0
        self.is_disturbed = False  # the code that repairs the network resets this flag
        self._timer: asyncio.TimerHandle | None = None
        self._sockets = [
            _listen(NFTABLES, 1 << (NFTABLES_GROUP - 1)),
            _listen(
                socket.NETLINK_ROUTE,
                sum(1 << (g - 1) for g in (LINK_GROUP, ADDRESS_GROUP, ROUTE_GROUP, RULE_GROUP)),
            ),
        ]
        for sock in self._sockets:
            self._loop.add_reader(sock, self._read, sock)

    def close(self) -> None:
        for sock in self._sockets:
            self._loop.remove_reader(sock)
            sock.close()
        self._sockets = []
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _read(self, sock: socket.socket) -> None:
        names = self._names()
        is_disturbed = False
        with contextlib.suppress(BlockingIOError):
            for _ in range(MESSAGES_MAX):
                try:
                    data = sock.recv(netlink.READ_BYTES)
                except OSError as error:
                    if isinstance(error, BlockingIOError):
                        raise
                    is_disturbed = True  # the buffer overflowed, so assume that something changed
                    continue
                if names is not None and not is_disturbed:
                    is_disturbed = removes(data, names, sock.proto == NFTABLES, self._own)
        if is_disturbed and names is not None:
            self.is_disturbed = True
            if self._timer is None:
                self._timer = self._loop.call_at(self._next_at, self._notify)

    def _notify(self) -> None:
        self._timer = None
        self._next_at = self._loop.time() + CALLBACK_INTERVAL_S
        self._call()


def _listen(family: int, groups: int) -> socket.socket:
    sock = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, family)
    sock.setblocking(False)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
    sock.bind((0, groups))
    return sock


def removes(data: bytes, names: Names, is_nftables: bool, own: Collection[int]) -> bool:
    """Return True if the netlink messages report the removal of anything belonging to `names`."""
    for kind, sender_pid, body in netlink.messages(data):
        if is_nftables:
            if (
                kind in NFT_DELETE_TYPES
                and sender_pid not in own
                and _affects_tables(kind, body, names)
            ):
                return True
        elif _affects_links_or_routes(kind, body, names):
            return True
    return False


def _affects_tables(kind: int, body: bytes, names: Names) -> bool:
    attributes = netlink.attributes(body[4:])
    table, chain = _text(attributes, 1), _text(attributes, 2)
    # Cube's two accept rules may be among those deleted from the host's firewall.
    is_host_firewall = (
        kind == DEL_RULE_OF_TABLE and table == "filter" and chain in ("INPUT", "FORWARD")
    )
    return table == names.gateway or is_host_firewall


def _affects_links_or_routes(kind: int, body: bytes, names: Names) -> bool:
    if kind in (NEW_LINK, DEL_LINK):
        is_up = bool(struct.unpack_from("=I", body, 8)[0] & IFF_UP)
        own_links = (names.gateway, names.parent, names.tunnel, names.inbound)
        return _text(netlink.attributes(body[16:]), 3) in own_links and (
            kind == DEL_LINK or not is_up
        )
    if kind == DEL_ADDRESS:
        return _text(netlink.attributes(body[8:]), 3) in (
            names.gateway,
            names.tunnel,
            names.inbound,
        )
    if kind == DEL_ROUTE:
        return body[5] == ROUTE_PROTOCOL
    if kind == DEL_RULE:
        return netlink.attributes(body[12:]).get(21) == bytes([ROUTE_PROTOCOL])
    return False


def _text(attributes: dict[int, bytes], kind: int) -> str:
    return attributes.get(kind, b"").rstrip(b"\0").decode("utf-8", "replace")
