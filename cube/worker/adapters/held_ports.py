"""Reserve the host ports that the kernel forwards to tasks, so that no other program binds them."""

import asyncio
import contextlib
import socket
from collections.abc import Callable, Mapping

from cube.host import descriptors
from cube.host.ipv6_relay import Ipv6Relay
from cube.host.reserving import IPV6_TWINS, reserve
from cube.model.errors import Unavailable
from cube.model.job import Protocol
from cube.model.network.addressing import RANGES
from cube.network.adapters.linux.dns_fallback import NAMES_PORT
from cube.ports.host_ports import PortUser
from cube.worker.adapters import port_users
from cube.worker.adapters.host_ports import ipv6_port_free, port_free

Port = tuple[Protocol, int]
EVERYWHERE = "0.0.0.0"
LOOPBACK = "127.0.0.1"
FIREWALL_INTERVAL_S = 10.0  # how often to look for new restrictions in the host's firewall
# Addresses where the host's own DNS resolver (dnsmasq or systemd) listens.
RESOLVERS_AT = (LOOPBACK, "127.0.0.53")


class HeldPorts:
    """A set of host ports reserved by binding sockets to them.

    The ports are freed when this process exits, and the next agent reserves them again.

    Tasks have no IPv6, but their ports are reserved over IPv6 too. While relay_ipv6() runs, the
    clients of these sockets are relayed to IPv4.

    The agent serves DNS on `names_port` at an address that only tasks can reach. That port
    therefore cannot be reserved on all addresses. It is reserved only on the addresses where other
    programs would listen, including the host's `address`.
    """

    def __init__(
        self, address: str = "", names_port: int = NAMES_PORT, tunnel_ports: tuple[int, ...] = ()
    ) -> None:
        """Create an empty set of reservations.

        The UDP `tunnel_ports` always count as taken, because tunnels may be created later.
        """
        self._tunnel_ports = {(Protocol.UDP, port) for port in tunnel_ports}
        self._held: dict[Port, list[socket.socket]] = {}
        self._at_loopback: Mapping[Port, frozenset[str]] = {}
        self._wanted: frozenset[Port] = frozenset()
        self._relay: Ipv6Relay | None = None
        self._to_relay: frozenset[Port] = frozenset()
        self.relayed: set[Port] = set()
        self._has_ports = asyncio.Event()  # set while `_to_relay` is not empty
        self._is_restricted = False
        self._is_relay_stale = False
        self._names_port = names_port
        is_single_ipv4 = address not in ("", EVERYWHERE) and ":" not in address
        self._own = [address] if is_single_ipv4 else []
        self._at = [*RESOLVERS_AT, *self._own]

    def hold(
        self, wanted: frozenset[Port], at_loopback: Mapping[Port, frozenset[str]] | None = None
    ) -> frozenset[Port]:
        """Reserve the wanted ports and release all others. Return the ports that could not be reserved.

        See cube.network.network_loop.PortHolder.
        """
        before, self._at_loopback = self._at_loopback, at_loopback or {}
        if wanted is not self._wanted or before != self._at_loopback:
            self._wanted = wanted
            moved = {port for port, _ in before.items() ^ self._at_loopback.items()}
            for port in self._held.keys() - (wanted - moved):
                self._stop_relaying(port)
                _close(self._held.pop(port))
        if len(self._held) == len(wanted):
            return frozenset()
        return frozenset(
            port for port in sorted(wanted - self._held.keys()) if not self._reserve(port)
        )

    def relay(self, ports: frozenset[Port]) -> None:
        """Choose the ports whose IPv6 clients are served. See cube.network.network_loop.PortHolder."""
        if ports is self._to_relay and not self._is_relay_stale:
            return
        self._to_relay = ports
        self._is_relay_stale = False
        (self._has_ports.set if ports else self._has_ports.clear)()
        if self._relay is None:
            return
        wanted = self._held.keys() & ports
        if self._is_restricted:
            wanted &= self._at_loopback.keys()
        for port in self.relayed - wanted:
            self._stop_relaying(port)
        for port in wanted - self.relayed:
            with contextlib.suppress(OSError):  # the port's clients are refused and try IPv4
                for sock in self._held[port]:
                    if sock.family == socket.AF_INET6:
                        self._relay.add(sock)
                self.relayed.add(port)

    async def relay_ipv6(self, is_restricted: Callable[[], bool]) -> None:
        """Relay IPv6 clients until cancelled.

        `is_restricted` blocks and tells whether the host's firewall limits who may reach published
        ports over IPv4. If it does, they are not relayed, because IPv6 would be a way around it.
        """
        try:
            while True:
                if self._to_relay:
                    try:
                        restricted = await asyncio.to_thread(is_restricted)
                    except Unavailable:
                        restricted = self._is_restricted or self._relay is None
                    if self._relay is None or restricted != self._is_restricted:
                        self._relay = self._relay or Ipv6Relay()
                        self._is_restricted = restricted
                        self._is_relay_stale = True
                        self.relay(self._to_relay)
                    await asyncio.sleep(FIREWALL_INTERVAL_S)
                else:
                    await self._has_ports.wait()
        finally:
            for port in list(self.relayed):
                self._stop_relaying(port)
            if self._relay is not None:
                self._relay.close()
                self._relay = None

    def _stop_relaying(self, port: Port) -> None:
        if port in self.relayed and self._relay is not None:
            self.relayed.remove(port)
            for sock in self._held[port]:
                self._relay.remove(sock)

    def port_free(self, host: str, port: int, protocol: Protocol) -> bool:
        """Return True if a task can use the port. Ports reserved here count as free."""
        if (protocol, port) in self._tunnel_ports:
            return False
        if (protocol, port) not in self._held:
            return port_free(host, port, protocol) and ipv6_port_free(host, port, protocol)
        # A port that is reserved on loopback addresses may still be in use on other addresses.
        held_at = tuple(self._at_loopback.get((protocol, port), ()))
        return not held_at or not port_users.is_used_outside(
            port, protocol, held_at, connections=False, host=host
        )

    def is_used_elsewhere(self, port: Port) -> bool:
        """Return True if a program uses the port on an address that Cube does not forward.

        See cube.network.network_loop.PortHolder.
        """
        own = [ip for ip in self._own if ip.replace(".", "").isdecimal()]  # skip host names
        own_networks = (EVERYWHERE, *own, *RANGES)
        return port_users.is_used_outside(port[1], port[0], own_networks, connections=False)

    async def user_of(self, host: str, port: int, protocol: Protocol) -> PortUser:
        """Describe the program that uses the port. See cube.ports.host_ports.HostPorts."""
        return await asyncio.to_thread(port_users.user_of, host, port, protocol)

    def _reserve(self, port: Port) -> bool:
        if port in self._tunnel_ports:
            return False
        kind = socket.SOCK_STREAM if port[0] is Protocol.TCP else socket.SOCK_DGRAM
        held: list[socket.socket] = []
        try:
            if port in self._at_loopback:
                addresses = sorted(self._at_loopback[port])
                addresses += [IPV6_TWINS[at] for at in addresses if at in IPV6_TWINS]
            elif port[1] != self._names_port:
                # One socket covers both families, which saves a file descriptor for each port.
                both = reserve("::", port[1], kind, with_ipv4=True)
                held, addresses = ([], [EVERYWHERE]) if both is None else ([both], [])
            elif port_users.is_used_outside(port[1], port[0], RANGES):
                # The forwarding rule would capture this port's traffic on every address, not only
                # on the addresses reserved below.
                return False
            else:
                addresses = [*dict.fromkeys(self._at), "::"]
            for address in addresses:
                # An address is missing if the host is behind NAT or has no IPv6.
                if (sock := reserve(address, port[1], kind)) is not None:
                    held.append(sock)
        except OSError as error:
            _close(held)
            if descriptors.is_resource_exhaustion(error):
                raise
            return False
        if len(self._held) >= descriptors.limit() // 2:
            # A large range must not use up a low limit. The port was free, and is forwarded
            # without a reservation.
            _close(held)
            held = []
        self._held[port] = held
        self._is_relay_stale = True
        return True


def _close(held: list[socket.socket]) -> None:
    for sock in held:
        sock.close()
