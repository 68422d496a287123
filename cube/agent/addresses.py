"""Choose a node's bind and advertise addresses before anything is written to its data directory.

A joining node does not need an explicit address. Like `docker swarm join`, it defaults to the
source address of the route to the cluster. Explicit addresses are validated, because an unreachable
address would leave the node isolated.
"""

from __future__ import annotations

import ipaddress
import socket
from pathlib import Path
from typing import Protocol

import msgspec

from cube.config import Config
from cube.config.settings import LOOPBACK
from cube.host.machine import own_addresses
from cube.model.errors import BadConfig, ConfigError
from cube.model.parsing.addresses import is_loopback, is_unspecified, split_address
from cube.trust.joining.record import RECORD, NodeRecord

# This address is reserved for documentation (RFC 5737), so it matches only the default route.
DEFAULT_ROUTE_PROBE_ADDRESS = "192.0.2.1"
RECORD_BYTES_MAX = 1 << 20
# Private address ranges (RFC 1918, RFC 4193).
_PRIVATE = tuple(
    map(ipaddress.ip_network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7"))
)


class Host(Protocol):
    """Queries about the host's network configuration. Only DNS lookups send any packets."""

    def resolve(self, name: str) -> tuple[str, ...]:
        """Return the IP addresses of `name`, or an empty tuple if it is unknown."""
        ...

    def has(self, address: str) -> bool:
        """Return True if the address belongs to this host."""
        ...

    def source_towards(self, address: str) -> str:
        """Return the source address of the route to `address`, or "" if there is no route."""
        ...

    def address(self) -> str:
        """Return an address at which other hosts may reach this host, or "" if it has none."""
        ...


class SystemHost:
    """The `Host` implementation that queries the local operating system."""

    def resolve(self, name: str) -> tuple[str, ...]:
        try:
            found = socket.getaddrinfo(name, None, type=socket.SOCK_DGRAM)
        except (OSError, UnicodeError):
            return ()
        return tuple(dict.fromkeys(str(place[0]) for *_, place in found))

    def has(self, address: str) -> bool:
        with _datagram_socket(address) as probe:
            try:
                probe.bind((address, 0))
            except OSError:
                return False
        return True

    def source_towards(self, address: str) -> str:
        with _datagram_socket(address) as probe:
            try:
                probe.connect((address, 9))  # connecting a UDP socket sends no packets
            except OSError:
                return ""
            return str(probe.getsockname()[0])

    def address(self) -> str:
        return self.source_towards(DEFAULT_ROUTE_PROBE_ADDRESS) or next(iter(own_addresses()), "")


def _datagram_socket(address: str) -> socket.socket:
    return socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM)


def read_saved_address(data_dir: Path) -> str:
    """Return the node's last advertised address, or "" if it has not joined a cluster."""
    try:
        with (data_dir / RECORD).open("rb") as file:
            record = msgspec.json.decode(file.read(RECORD_BYTES_MAX), type=NodeRecord)
        return split_address(record.raft_address)[0] if record.cluster_id is not None else ""
    except (OSError, msgspec.MsgspecError, ValueError, RecursionError):
        return ""  # a damaged record is reported later, when it is loaded


def resolve_addresses(config: Config, saved_address: str, host: Host) -> Config:
    """Return `config` with the bind and advertise addresses filled in.

    `saved_address` is the result of `read_saved_address`. Raise BadConfig if other nodes could
    not reach the address.
    """
    bind, peers = config.bind, _Peers(config, saved_address, host)
    saved_address = (
        _address_after_move(saved_address, "" if config.finds_address else bind.address, host)
        or saved_address
    )
    if config.insecure:
        if peers.non_local:
            raise _config_error(
                "--insecure",
                f"is for agents on one host, and {peers.non_local[0]} is another one",
                "leave --insecure out, and set CUBE_JOIN_TOKEN: cube cluster join-token",
            )
        return config
    address, advertise = bind.address, bind.advertise
    if config.finds_address:
        advertise = saved_address or peers.own_address() or LOOPBACK
        address = ""
    elif not advertise:
        advertise = saved_address or peers.own_address() or _default_address(address, host)
    if not address or address == advertise:
        address = _bind_address_for(advertise, host)
    elif not saved_address:
        _check_explicit_addresses(address, advertise, host)
    if peers.non_local and is_loopback(advertise):
        raise _config_error(
            "--advertise",
            f"other hosts cannot reach {advertise}, and {peers.non_local[0]} is another host",
            "leave --advertise and --bind out: this host's address is found by itself",
        )
    placed = msgspec.structs.replace(bind, address=address, advertise=advertise)
    return msgspec.structs.replace(config, bind=placed)


def _address_after_move(saved_address: str, listens_at: str, host: Host) -> str:
    """Return the node's new address if the address has changed since the node last started.

    Return "" if the node has not moved, or if a move cannot be detected automatically. `listens_at`
    is the explicitly configured bind address. When it is set, a public `saved_address` may belong
    to a NAT router, so its absence from this host does not count as a move.
    """
    try:
        address = ipaddress.ip_address(saved_address)
    except ValueError:  # a DNS name is expected to resolve to the host's new address
        return ""
    if host.has(saved_address):
        return "" if is_unspecified(listens_at) else listens_at
    if listens_at and not any(address in network for network in _PRIVATE):
        return ""
    return host.source_towards(saved_address) or host.address()


class _Peers:
    """The resolved join addresses of a node that is not in a cluster yet."""

    def __init__(self, config: Config, home: str, host: Host) -> None:
        """Resolve the join addresses. Raise BadConfig if none of them resolves."""
        self._host = host
        self._http = config.bind.http
        self._is_bootstrap = bool(config.cluster.bootstrap_expect)
        join = () if home else config.cluster.join
        self._found = [(split_address(peer), host.resolve(split_address(peer)[0])) for peer in join]
        ips = [ip for _, found in self._found for ip in found]
        self.non_local = [ip for ip in ips if not host.has(ip)]
        if join and not ips and not self._is_bootstrap:  # bootstrap peers may not be in DNS yet
            names = ", ".join(split_address(peer)[0] for peer in join)
            raise _config_error(
                "--join", f"cannot find the address of {names}", "the cluster's IP address"
            )

    def own_address(self) -> str:
        """Return this host's entry in the bootstrap list, or else its source address.

        The source address is the local address of the route to the peers. Return "" if no peers are
        configured.
        """
        for (name, port), ips in self._found:
            is_here = any(self._host.has(ip) and not is_loopback(ip) for ip in ips)
            if self._is_bootstrap and is_here and port == self._http:
                return name
        for ip in (*self.non_local, *(ip for _, ips in self._found for ip in ips)):
            if source := self._host.source_towards(ip):
                return source
        if self._found:
            problem = f"this host has no route to {self._found[0][0][0]}"
            raise _config_error(
                "--join", problem, "--advertise ADDRESS, if the others find this host there"
            )
        return ""


def _default_address(listens_at: str, host: Host) -> str:
    address = host.address()
    if not address:
        raise _config_error(
            "--advertise", f"is required with --bind {listens_at}", "an address of this host"
        )
    return address


def _bind_address_for(advertise: str, host: Host) -> str:
    """Return the local IP address to bind for `advertise`.

    Raise BadConfig if this host cannot receive connections at that address.
    """
    ips = _resolved(advertise, host)
    own = [ip for ip in ips if host.has(ip)]
    here = host.address()
    if not own:
        what = advertise if advertise in ips else f"{advertise} ({ips[0]})"
        raise _config_error(
            "--advertise",
            f"{what} is not an address of this host",
            (f"--advertise {here}; " if here else "")
            + f"where a router forwards {advertise} to this host, add --bind 0.0.0.0",
        )
    if all(map(is_loopback, own)) and not is_loopback(advertise):
        raise _config_error(
            "--advertise",
            f"{advertise} is {own[0]} on this host, where no other host reaches it",
            f"--advertise {here or 'ADDRESS'}, or add --bind {here or 'ADDRESS'}",
        )
    return next((ip for ip in own if not is_loopback(ip)), own[0])


def _check_explicit_addresses(address: str, advertise: str, host: Host) -> None:
    """Validate explicit bind and advertise addresses, which may differ behind a NAT router."""
    _ = _resolved(advertise, host)
    if is_loopback(address) and not is_loopback(advertise) and not is_unspecified(address):
        raise _config_error(
            "--bind",
            f"the agent would listen on {address} only, where nobody reaches {advertise}",
            "leave --bind out, or --bind 0.0.0.0",
        )


def _resolved(advertise: str, host: Host) -> tuple[str, ...]:
    ips = host.resolve(advertise)
    if not ips:
        here = host.address()
        hint = f"an address of this host: --advertise {here}" if here else "an address of this host"
        raise _config_error("--advertise", f"cannot find the address of {advertise}", hint)
    return ips


def _config_error(where: str, problem: str, hint: str) -> BadConfig:
    return BadConfig([ConfigError(where, problem, hint)])
