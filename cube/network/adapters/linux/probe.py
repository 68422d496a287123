"""A probe that attaches to the network like a container, to test the path that tasks use.

It consists of UDP sockets in their own network namespace. Only these sockets keep the namespace and
its interface alive, so nothing is left behind when the agent exits.
"""

import asyncio
import contextlib
import ctypes
import os
import socket
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor

from cube.model.errors import Unavailable
from cube.model.network.addressing import Firewall, gateway, probe_address
from cube.network.adapters.linux import host
from cube.network.adapters.linux.dns_fallback import NAMES_PORT
from cube.network.adapters.linux.names import Names
from cube.network.adapters.linux.tools import run
from cube.network.core.values import NodeNetwork

PORT = 7706
PING = b"ping"
PONG = b"pong"
# DNS query for the A record of `cube` (RFC 1035, 4.1)
QUERY = b"\0\1\1\0\0\1\0\0\0\0\0\0\4cube\0\0\1\0\1"
# Firewalls let established flows through, so each round uses a different source port. The kernel
# forgets a UDP flow after 30 s, and each socket is reused only after that.
SENDERS = 12
PACKET_BYTES_MAX = 512  # the rest of a probe is padding
HEADER_BYTES = 28  # IP and UDP
# Socket option and value that forbid fragments, and ignore what ICMP says about the path (ip(7)).
IP_MTU_DISCOVER = 10
IP_PMTUDISC_PROBE = 3
_CLONE_NEWNET = 0x40000000


class LinuxProbe:
    """The Linux implementation of cube.network.core.host_interface.PathProbe."""

    def __init__(self, interface: str, mac_address: Callable[[], str]) -> None:
        self.interface = interface
        self._mac_address = mac_address
        # the first socket replies to pings; the others take turns sending
        self._sockets: list[socket.socket] = []
        self._turn = 0
        self._place = ("", 0)  # network range and node number
        self._answered: dict[int, int] = {}

    async def send(self, network: NodeNetwork, sizes: Mapping[int, Sequence[int]]) -> None:
        if not self._sockets or self._place != (network.range, network.number):
            self.close()
            self._sockets = await asyncio.to_thread(self._attach, network)
            self._place = (network.range, network.number)
            for endpoint in self._sockets:
                asyncio.get_running_loop().add_reader(endpoint, self._receive, endpoint)
        self._answered = {}
        self._turn = self._turn % SENDERS + 1
        sender = self._sockets[self._turn]
        try:
            for number, wanted in sizes.items():
                if number == network.number:
                    sender.sendto(QUERY, (gateway(network.range, number), NAMES_PORT))
                    continue
                for size in wanted:
                    ping = (PING + size.to_bytes(2)).ljust(size - HEADER_BYTES) if size else PING
                    sender.sendto(ping, (probe_address(network.range, number), PORT))
        except BlockingIOError:
            return  # the buffer is full, so the remaining probes count as lost
        except OSError as error:  # deleting the parent interface also deleted the probe's interface
            self.close()
            raise Unavailable(f"cannot send a probe: {error.strerror}") from error

    def answered(self) -> Mapping[int, int]:
        return self._answered

    async def suspected_firewall(self) -> Firewall:
        return await asyncio.to_thread(host.suspected_firewall)

    def close(self) -> None:
        for endpoint in self._sockets:
            asyncio.get_running_loop().remove_reader(endpoint)
            endpoint.close()
        self._sockets = []

    def _receive(self, endpoint: socket.socket) -> None:
        range_, own = self._place
        with contextlib.suppress(OSError):
            data, sender = endpoint.recvfrom(PACKET_BYTES_MAX)
            octets = socket.inet_aton(sender[0])
            number = (octets[1] & 1) << 8 | octets[2]
            if sender == (gateway(range_, own), NAMES_PORT):
                self._answered[own] = 0
            elif sender[0] == probe_address(range_, number):
                size = data[len(PING) :][:2]
                if data.startswith(PING):
                    endpoint.sendto(PONG + size, sender)
                else:
                    known = self._answered.get(number, 0)
                    self._answered[number] = max(known, int.from_bytes(size))

    def _attach(self, network: NodeNetwork) -> list[socket.socket]:
        try:
            # use a throwaway thread, because the thread stays in the new namespace
            with ThreadPoolExecutor(1) as pool:
                endpoints, namespace = pool.submit(_sockets_in_new_namespace).result()
        except OSError as error:
            raise Unavailable(f"cannot create a network namespace: {error.strerror}") from error
        path = f"/proc/{os.getpid()}/fd/{namespace}"
        gate = gateway(network.range, network.number)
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
            for endpoint in endpoints:
                endpoint.close()
            raise
        finally:
            os.close(namespace)
        return endpoints


def _sockets_in_new_namespace() -> tuple[list[socket.socket], int]:
    """Move this thread to a new network namespace and open the probe's sockets there.

    Return the sockets and the namespace's file descriptor.
    """
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    kind = socket.SOCK_DGRAM | socket.SOCK_NONBLOCK
    endpoints = [socket.socket(socket.AF_INET, kind) for _ in range(1 + SENDERS)]
    for endpoint in endpoints:
        endpoint.setsockopt(socket.IPPROTO_IP, IP_MTU_DISCOVER, IP_PMTUDISC_PROBE)
    endpoints[0].bind(("", PORT))
    return endpoints, os.open("/proc/thread-self/ns/net", os.O_RDONLY)
