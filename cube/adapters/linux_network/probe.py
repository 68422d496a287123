"""An endpoint that is attached to the network like a container, for testing the path that tasks use.

It is a UDP socket in a network namespace of its own. Only the socket keeps the namespace and its interface
alive, so nothing is left when the agent ends.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import os
import socket
from collections.abc import Callable, Collection
from concurrent.futures import ThreadPoolExecutor

from cube.adapters.linux_network import host
from cube.adapters.linux_network.names import Names
from cube.adapters.linux_network.questions import NAMES_PORT
from cube.adapters.linux_network.tools import run
from cube.model.errors import Unavailable
from cube.model.network import Firewall, gateway, probe_address
from cube.network.values import NodeNetwork

PORT = 7706
PING, PONG = b"ping", b"pong"
QUERY = b"\0\1\1\0\0\1\0\0\0\0\0\0\4cube\0\0\1\0\1"  # the A record of `cube` (RFC 1035, 4.1)
PACKET_BYTES_MAX = 512
_CLONE_NEWNET = 0x40000000


class LinuxProbe:
    """Implements cube.ports.network.PathProbe."""

    def __init__(self, interface: str, mac_address: Callable[[], str]) -> None:
        self.interface = interface
        self._mac_address = mac_address
        self._socket: socket.socket | None = None
        self._place = ("", 0)  # range and node number
        self._answered: set[int] = set()

    async def send(self, network: NodeNetwork, numbers: Collection[int]) -> None:
        if self._socket is None or self._place != (network.range, network.number):
            self.close()
            self._socket = await asyncio.to_thread(self._attach, network)
            self._place = (network.range, network.number)
            asyncio.get_running_loop().add_reader(self._socket, self._receive, self._socket)
        self._answered = set()
        try:
            for number in numbers:
                if number == network.number:
                    self._socket.sendto(QUERY, (gateway(network.range, number), NAMES_PORT))
                else:
                    self._socket.sendto(PING, (probe_address(network.range, number), PORT))
        except OSError as error:  # the parent interface was deleted, and ours with it
            self.close()
            raise Unavailable(f"cannot send a probe: {error.strerror}") from error

    def answered(self) -> set[int]:
        return self._answered

    async def suspected_firewall(self) -> Firewall:
        return await asyncio.to_thread(host.suspected_firewall)

    def close(self) -> None:
        if self._socket is not None:
            asyncio.get_running_loop().remove_reader(self._socket)
            self._socket.close()
            self._socket = None

    def _receive(self, endpoint: socket.socket) -> None:
        range_, own = self._place
        with contextlib.suppress(OSError):
            data, sender = endpoint.recvfrom(PACKET_BYTES_MAX)
            octets = socket.inet_aton(sender[0])
            number = (octets[1] & 1) << 8 | octets[2]
            if sender == (gateway(range_, own), NAMES_PORT):
                self._answered.add(own)
            elif sender == (probe_address(range_, number), PORT):
                if data == PING:
                    endpoint.sendto(PONG, sender)
                else:
                    self._answered.add(number)

    def _attach(self, network: NodeNetwork) -> socket.socket:
        try:
            with ThreadPoolExecutor(1) as pool:  # its thread stays in the namespace, and then ends
                endpoint, namespace = pool.submit(_socket_in_new_namespace).result()
        except OSError as error:
            raise Unavailable(f"cannot create a network namespace: {error.strerror}") from error
        path, gate = f"/proc/{os.getpid()}/fd/{namespace}", gateway(network.range, network.number)
        parent = Names(self.interface, network.number).parent
        try:
            link = f"link add link {parent} name eth0 address {self._mac_address()} netns {path}"
            run("ip", *link.split(), "type", "macvlan", "mode", "vepa")
            commands = (
                f"address add {probe_address(network.range, network.number)}/32 dev eth0\n"
                f"link set eth0 up\nroute add default via {gate} dev eth0 onlink\n"
            )
            run("nsenter", f"--net={path}", "ip", "-batch", "-", text=commands)
        except Unavailable:
            endpoint.close()
            raise
        finally:
            os.close(namespace)
        return endpoint


def _socket_in_new_namespace() -> tuple[socket.socket, int]:
    """Move this thread to a new network namespace, and return a socket in it and its descriptor."""
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    endpoint = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    endpoint.bind(("", PORT))
    return endpoint, os.open("/proc/thread-self/ns/net", os.O_RDONLY)
