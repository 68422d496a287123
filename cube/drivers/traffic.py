"""Read a task's incoming TCP connections from the kernel. See cube.ports.traffic and sock_diag(7)."""

import asyncio
import contextlib
import ctypes
import ipaddress
import os
import socket
import struct
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from cube.drivers.listeners import descriptors
from cube.host import netlink
from cube.ports.traffic import Connection, Listener, Traffic

SOCKETS_MAX = 20_000  # reading more would keep the agent busy
_CLONE_NEWNET = 0x40000000
_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_INFO = 2  # INET_DIAG_INFO
_V6ONLY = 11  # INET_DIAG_SKV6ONLY
_LISTEN = 10
_ENGINE_RESOLVER = "127.0.0.11"  # Docker listens there in every container
# ESTABLISHED, FIN_WAIT1, CLOSE_WAIT and LAST_ACK: the states in which a reply may be unfinished
_STATES = sum(1 << state for state in (1, 4, 8, 9, _LISTEN))
_MESSAGE = struct.Struct("=BB2x2s2x16s16s16xI8xI")  # inet_diag_msg
_TCP_INFO = struct.Struct("=44xI4xI88xI4xII")


class _Socket(NamedTuple):
    is_listener: bool
    port: bytes
    address: ipaddress.IPv4Address | ipaddress.IPv6Address  # a listener's own, or else the peer's
    inode: int
    is_ipv6_only: bool
    unread_bytes: int
    sent_ms: int
    received_ms: int
    unsent_bytes: int
    segments_in: int  # only those with data
    segments_out: int


class ProcessMeter:
    """The meter of the task whose first process is `pid`. With a `pid` of 0, it sees nothing."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._listeners: set[int] = set()  # inodes of all listeners in the host's network
        self._own_ports: set[bytes] = set()

    async def read(self) -> Traffic | None:
        try:
            return await asyncio.to_thread(self._read) if self._pid else None
        except OSError, struct.error:  # the agent is not root, or the kernel is too old
            return None

    async def listeners(self) -> tuple[Listener, ...] | None:
        try:
            return await asyncio.to_thread(self._read_listeners) if self._pid else None
        except OSError, struct.error:
            return None

    def _list(self, states: int) -> tuple[list[_Socket], bool]:
        """Return the sockets in the task's network, and whether that network is the host's."""
        with open(f"/proc/{self._pid}/ns/net", "rb") as namespace:
            is_shared = os.path.samestat(os.fstat(namespace.fileno()), os.stat("/proc/self/ns/net"))
            # use a throwaway thread, because the thread stays in the namespace
            with ThreadPoolExecutor(1) as pool:
                found = pool.submit(_sockets, None if is_shared else namespace.fileno(), states)
                return found.result(), is_shared

    def _read_listeners(self) -> tuple[Listener, ...]:
        found, is_shared = self._list(1 << _LISTEN)
        own = self._ports_among(found) if is_shared else {entry.port for entry in found}
        return tuple(
            Listener(str(entry.address), int.from_bytes(entry.port, "big"), entry.is_ipv6_only)
            for entry in found
            if entry.port in own and str(entry.address) != _ENGINE_RESOLVER
        )

    def _read(self) -> Traffic:
        found, is_shared = self._list(_STATES)
        if is_shared:
            ports = self._ports_among(found)
        else:  # this leaves out health checks, and the engine's resolver
            found = [one for one in found if not one.address.is_loopback]
            ports = {one.port for one in found if one.is_listener}
        incoming = [one for one in found if one.port in ports and not one.is_listener]
        is_tied = any(one.sent_ms == one.received_ms for one in incoming)
        prompt = self._prompt_repliers() if is_tied else set()
        connections = [
            Connection(
                str(one.address), one.received_ms, one.sent_ms, _owes_reply(one, prompt), one.inode
            )
            for one in incoming
        ]
        accepted = None if is_shared else self._accepted()
        numbers = frozenset(int.from_bytes(port, "big") for port in ports)
        return Traffic(bool(ports), accepted, tuple(connections), numbers)

    def _ports_among(self, found: list[_Socket]) -> set[bytes]:
        """Return the ports on which the task listens in the host's network."""
        listeners = {one.inode: one.port for one in found if one.is_listener}
        if listeners.keys() - self._listeners:
            self._listeners, links = set(listeners), set(descriptors(self._pid))
            self._own_ports |= {
                port for inode, port in listeners.items() if f"socket:[{inode}]" in links
            }
        return self._own_ports

    def _prompt_repliers(self) -> set[int]:
        """Return the inodes of the sockets that are in the kernel's "pingpong" mode.

        A socket enters it by replying promptly, and leaves it if a request waits for 40 ms.
        """
        found = set()
        for table in ("tcp", "tcp6"):
            path = f"/proc/{self._pid}/net/{table}"
            with contextlib.suppress(FileNotFoundError), open(path) as lines:
                rows = map(str.split, lines)
                found |= {int(row[9]) for row in rows if len(row) > 14 and int(row[14]) & 1}
        return found

    def _accepted(self) -> int:
        with open(f"/proc/{self._pid}/net/snmp") as lines:
            names, values = (line.split() for line in lines if line.startswith("Tcp:"))
        return int(values[names.index("PassiveOpens")])


def _owes_reply(one: _Socket, prompt_repliers: set[int]) -> bool:
    if one.unread_bytes > 1 or one.unsent_bytes > 1:  # a FIN counts as one byte
        return True
    if not (one.segments_in and one.segments_out):
        return one.segments_in > 0
    if one.received_ms == one.sent_ms:  # the kernel's clock ticks only every few milliseconds
        return one.inode not in prompt_repliers
    return one.received_ms < one.sent_ms


def enter_network(namespace: int) -> None:
    """Move this thread to the network namespace with the given descriptor."""
    if ctypes.CDLL(None, use_errno=True).setns(namespace, _CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _sockets(namespace: int | None, states: int) -> list[_Socket]:
    if namespace is not None:
        enter_network(namespace)
    sockets: list[_Socket] = []
    for family in (socket.AF_INET, socket.AF_INET6):
        request = struct.pack("=BBBxI48x", family, socket.IPPROTO_TCP, _INFO, states)
        for message in netlink.ask(_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, netlink.DUMP, request):
            sockets.append(_parse(message))
            if len(sockets) > SOCKETS_MAX:
                raise OSError("too many sockets")
    return sockets


def _parse(message: bytes) -> _Socket:
    family, state, port, own, peer, unread_bytes, inode = _MESSAGE.unpack_from(message)
    packed = own if state == _LISTEN else peer
    address = ipaddress.ip_address(packed[:4] if family == socket.AF_INET else packed)
    address = getattr(address, "ipv4_mapped", None) or address
    attributes = netlink.attributes(message[_MESSAGE.size :])
    is_ipv6_only = attributes.get(_V6ONLY) == b"\x01"
    info = _TCP_INFO.unpack_from(attributes.get(_INFO, b""))
    return _Socket(state == _LISTEN, port, address, inode, is_ipv6_only, unread_bytes, *info)
