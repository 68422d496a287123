"""Hears from the kernel when somebody removes what is ours: a firewall that is loaded anew, a network
service that tidies up. By netlink, from the standard library alone."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
from collections.abc import Callable, Collection, Iterator

from cube.network.adapters.linux.links import ROUTE_PROTOCOL
from cube.network.adapters.linux.names import Names

APART_S = 1.0  # between two calls: with a program that undoes our work each time we do not race
READ_BYTES = 1 << 16
BUFFER_BYTES = 1 << 20  # a table of others may be large; what is lost is taken for a disturbance
MESSAGES_MAX = 10_000  # of one turn; the others wait for the next

NFTABLES = 12  # netlink's family, which the socket module does not name
NFTABLES_GROUP, LINK_GROUP, ADDRESS_GROUP, ROUTE_GROUP, RULE_GROUP = 7, 1, 5, 7, 8
HEADER = struct.Struct("=IHHII")  # bytes, type, flags, sequence, who asked for it
ATTRIBUTE = struct.Struct("=HH")
TABLES = 10 << 8  # nftables' messages
GONE_FROM_TABLES = {TABLES | kind for kind in (2, 5, 8, 11, 14)}  # table, chain, rule, set, element
DEL_RULE_OF_TABLE = TABLES | 8
NEW_LINK, DEL_LINK, DEL_ADDRESS, DEL_ROUTE, DEL_RULE = 16, 17, 21, 25, 33
IFF_UP = 1


class Watch:
    """Until close(): `call` is called on the running loop, some ms after others removed something of
    `names()`. `own`: process ids whose doing is ours."""

    def __init__(
        self, call: Callable[[], None], names: Callable[[], Names | None], own: Collection[int]
    ) -> None:
        self._call, self._names, self._own = call, names, own
        self._loop = asyncio.get_running_loop()
        self._next_at = 0.0
        self.is_disturbed = False  # until somebody who mends it says otherwise
        self._timer: asyncio.TimerHandle | None = None
        self._sockets = [
            _listen(NFTABLES, 1 << (NFTABLES_GROUP - 1)),
            _listen(
                socket.NETLINK_ROUTE,
                sum(1 << (g - 1) for g in (LINK_GROUP, ADDRESS_GROUP, ROUTE_GROUP, RULE_GROUP)),
            ),
        ]
        for one in self._sockets:
            self._loop.add_reader(one, self._read, one)

    def close(self) -> None:
        for one in self._sockets:
            self._loop.remove_reader(one)
            one.close()
        self._sockets = []
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _read(self, one: socket.socket) -> None:
        names, is_disturbed = self._names(), False
        with contextlib.suppress(BlockingIOError):
            for _ in range(MESSAGES_MAX):
                try:
                    data = one.recv(READ_BYTES)
                except OSError as error:
                    if isinstance(error, BlockingIOError):
                        raise
                    is_disturbed = True  # more came than fits: we cannot know what
                    continue
                if names is not None and not is_disturbed:
                    is_disturbed = removes(data, names, one.proto == NFTABLES, self._own)
        if is_disturbed and names is not None:
            self.is_disturbed = True
            if self._timer is None:
                self._timer = self._loop.call_at(self._next_at, self._tell)

    def _tell(self) -> None:
        self._timer = None
        self._next_at = self._loop.time() + APART_S
        self._call()


def _listen(family: int, groups: int) -> socket.socket:
    one = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, family)
    one.setblocking(False)
    one.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
    one.bind((0, groups))
    return one


def removes(data: bytes, names: Names, is_nftables: bool, own: Collection[int]) -> bool:
    """Whether these messages say that something is gone that `names` stands for."""
    for kind, who, body in _messages(data):
        if is_nftables:
            if kind in GONE_FROM_TABLES and who not in own and _is_our_table(kind, body, names):
                return True
        elif _is_our_way(kind, body, names):
            return True
    return False


def _is_our_table(kind: int, body: bytes, names: Names) -> bool:
    found = _attributes(body[4:])
    table, chain = _text(found, 1), _text(found, 2)
    # The host's own firewall: our two rules may have been among those that went.
    is_theirs = kind == DEL_RULE_OF_TABLE and table == "filter" and chain in ("INPUT", "FORWARD")
    return table == names.gateway or is_theirs


def _is_our_way(kind: int, body: bytes, names: Names) -> bool:
    if kind in (NEW_LINK, DEL_LINK):
        is_up = bool(struct.unpack_from("=I", body, 8)[0] & IFF_UP)
        ours = (names.gateway, names.parent, names.tunnel, names.inbound)
        return _text(_attributes(body[16:]), 3) in ours and (kind == DEL_LINK or not is_up)
    if kind == DEL_ADDRESS:
        return _text(_attributes(body[8:]), 3) in (names.gateway, names.tunnel, names.inbound)
    if kind == DEL_ROUTE:
        return body[5] == ROUTE_PROTOCOL
    if kind == DEL_RULE:
        return _attributes(body[12:]).get(21) == bytes([ROUTE_PROTOCOL])
    return False


def _messages(data: bytes) -> Iterator[tuple[int, int, bytes]]:
    """Type, who asked for it, body."""
    at = 0
    while at + HEADER.size <= len(data):
        length, kind, _, _, who = HEADER.unpack_from(data, at)
        if length < HEADER.size:
            return
        yield kind, who, data[at + HEADER.size : at + length]
        at += (length + 3) & ~3


def _attributes(data: bytes) -> dict[int, bytes]:
    found, at = {}, 0
    while at + ATTRIBUTE.size <= len(data):
        length, kind = ATTRIBUTE.unpack_from(data, at)
        if length < ATTRIBUTE.size:
            break
        found[kind & 0x3FFF] = data[at + ATTRIBUTE.size : at + length]
        at += (length + 3) & ~3
    return found


def _text(attributes: dict[int, bytes], kind: int) -> str:
    return attributes.get(kind, b"").rstrip(b"\0").decode("utf-8", "replace")
