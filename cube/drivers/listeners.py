"""Find the sockets on which a task listens in the host's network.

A declared port is no proof of ownership: the task may never bind it, and another program may then
take it. The kernel's tables are therefore compared with the descriptors of the task's processes.
"""

import asyncio
import contextlib
import ipaddress
import os
import socket
import struct
from collections.abc import Iterator

import psutil

from cube.ports.task_sockets import Endpoint

_LISTEN = "0A"  # TCP_LISTEN, as /proc/net/tcp shows it
_LOOPBACK = {"0.0.0.0": "127.0.0.1", "::": "::1"}


class SocketEndpoint:
    """An endpoint for `address`, in the network namespace of the thread that creates it."""

    def __init__(self, address: str) -> None:
        self._address = address
        self.socket = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
        self.socket.setblocking(False)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    async def connect(self, port: int) -> None:
        await asyncio.get_running_loop().sock_connect(self.socket, (self._address, port))

    async def receive(self, bytes_max: int) -> bytes:
        return await asyncio.get_running_loop().sock_recv(self.socket, bytes_max)

    async def send(self, data: bytes) -> None:
        await asyncio.get_running_loop().sock_sendall(self.socket, data)

    def finish_sending(self) -> None:
        self.socket.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        self.socket.close()


def own_endpoints(pid: int, port: int) -> list[Endpoint]:
    """Return an endpoint if the process or a descendant listens on `port`. This function blocks."""
    listeners = _listeners(port)
    for link in descriptors(pid) if listeners else ():
        if link in listeners:
            address = _LOOPBACK.get(listeners[link], listeners[link])
            endpoint = SocketEndpoint(address)
            try:
                # With IP_FREEBIND, a task can listen on the address of another host.
                endpoint.socket.bind((address, 0))
            except OSError:
                endpoint.close()
            else:
                return [endpoint]
    return []


def _listeners(port: int) -> dict[str, str]:
    """Return the address of each socket that listens on the port, by the target of its descriptor."""
    found = {}
    for table in ("tcp", "tcp6"):
        with contextlib.suppress(FileNotFoundError), open(f"/proc/net/{table}") as lines:
            next(lines)
            for fields in map(str.split, lines):
                if fields[3] != _LISTEN:
                    break  # the kernel lists the listeners first, and the rest may be very long
                address, _, number = fields[1].partition(":")
                if int(number, 16) == port:
                    found[f"socket:[{fields[9]}]"] = _address_of(address)
    return found


def _address_of(text: str) -> str:
    """Parse an address that is printed as 32-bit words in the host's byte order."""
    words = [int(text[at : at + 8], 16) for at in range(0, len(text), 8)]
    address = ipaddress.ip_address(struct.pack(f"={len(words)}I", *words))
    return str(getattr(address, "ipv4_mapped", None) or address)


def descriptors(pid: int) -> Iterator[str]:
    """Yield the targets of the descriptors of a process and its descendants, parents first."""
    family = [pid]
    with contextlib.suppress(psutil.Error):
        family += [child.pid for child in psutil.Process(pid).children(recursive=True)]
    for member in family:
        with contextlib.suppress(OSError):
            for name in os.listdir(f"/proc/{member}/fd"):
                with contextlib.suppress(OSError):
                    yield os.readlink(f"/proc/{member}/fd/{name}")
