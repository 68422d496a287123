"""Ports of this host that its kernel leads to tasks. Nobody listens there; nobody else may either."""

from __future__ import annotations

import asyncio
import errno
import socket
from collections.abc import Mapping

from cube.model.job import Protocol
from cube.model.network.addressing import RANGES
from cube.network.adapters.linux.dns_fallback import NAMES_PORT
from cube.worker.adapters import port_users
from cube.worker.adapters.host_ports import port_free

Port = tuple[Protocol, int]
EVERYWHERE = "0.0.0.0"
LOOPBACK = "127.0.0.1"
# Where a host's own resolver listens: with systemd, or dnsmasq.
RESOLVERS_AT = (LOOPBACK, "127.0.0.53")


class HeldPorts:
    """Descriptors for each; they are free when this process ends, and are held again by the next.

    The agent itself answers for names at `names_port` of an address that only tasks reach. So that port is
    held where others would listen, `address` of this host among them, and not everywhere."""

    def __init__(
        self, address: str = "", names_port: int = NAMES_PORT, tunnel_ports: tuple[int, ...] = ()
    ) -> None:
        """Refuse the UDP `tunnel_ports` even while they are free: the tunnels may be created later."""
        self._tunnel_ports = {(Protocol.UDP, port) for port in tunnel_ports}
        self._held: dict[Port, list[socket.socket]] = {}
        self._at_loopback: Mapping[Port, frozenset[str]] = {}
        self._names_port = names_port
        is_one = address not in ("", EVERYWHERE) and ":" not in address
        self._own = [address] if is_one else []
        self._at = [*RESOLVERS_AT, *self._own]

    def hold(
        self, wanted: frozenset[Port], at_loopback: Mapping[Port, frozenset[str]] | None = None
    ) -> frozenset[Port]:
        """See cube.network.network_loop.PortHolder."""
        before, self._at_loopback = self._at_loopback, at_loopback or {}
        kept = {port for port in wanted if before.get(port) == self._at_loopback.get(port)}
        for port in self._held.keys() - kept:
            _close(self._held.pop(port))
        return frozenset(port for port in wanted if port not in self._held and not self._take(port))

    def port_free(self, host: str, port: int, protocol: Protocol) -> bool:
        """As of host_ports, for a task whose port this is."""
        if (protocol, port) in self._tunnel_ports:
            return False
        return (protocol, port) in self._held or port_free(host, port, protocol)

    def is_used_elsewhere(self, port: Port) -> bool:
        """See cube.network.network_loop.PortHolder."""
        own = [one for one in self._own if one.replace(".", "").isdecimal()]  # not a host name
        ours = (EVERYWHERE, *own, *RANGES)
        return port_users.is_used_outside(port[1], port[0], ours, connections=False)

    async def user_of(self, host: str, port: int, protocol: Protocol) -> str:
        """As cube.ports.host_ports.HostPorts has it."""
        return await asyncio.to_thread(port_users.user_of, host, port, protocol)

    def _take(self, port: Port) -> bool:
        if port in self._tunnel_ports:
            return False
        kind = socket.SOCK_STREAM if port[0] is Protocol.TCP else socket.SOCK_DGRAM
        if port in self._at_loopback:
            addresses = sorted(self._at_loopback[port])
        elif port[1] != self._names_port:
            addresses = [EVERYWHERE]
        elif port_users.is_used_outside(port[1], port[0], RANGES):
            return False  # the rule would take every address, not only those that are held below
        else:
            addresses = list(dict.fromkeys(self._at))
        held: list[socket.socket] = []
        for address in addresses:
            # Without SO_REUSEADDR, or somebody else who has it could bind and listen beside us.
            held.append(socket.socket(socket.AF_INET, kind))
            try:
                held[-1].bind((address, port[1]))
            except OSError as error:
                if error.errno == errno.EADDRNOTAVAIL:
                    continue  # the address is before a translation
                _close(held)
                return False
        self._held[port] = held
        return True


def _close(held: list[socket.socket]) -> None:
    for one in held:
        one.close()
