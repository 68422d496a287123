"""Choose a node's addresses before anything is written to its data directory.

Other nodes connect to the advertised address, and users to the public one. Health checks and task
ports use the local address, which differs from the advertised one behind NAT.

A joining node does not need an explicit address. Like `docker swarm join`, it defaults to the
source address of the route to the cluster, which the cluster then tests (see
cube.trust.joining.call_back).
"""

import functools
import ipaddress
import socket
from pathlib import Path
from typing import Protocol

import msgspec

from cube.config import Config
from cube.config.settings import LOOPBACK
from cube.host.interfaces import floating_addresses
from cube.host.machine import own_addresses
from cube.model.errors import BadConfig, ConfigError
from cube.model.parsing.addresses import is_loopback, is_private, is_unspecified, split_address
from cube.trust.joining.record import RECORD, NodeRecord

# This address is reserved for documentation (RFC 5737), so it matches only the default route.
DEFAULT_ROUTE_PROBE_ADDRESS = "192.0.2.1"
RECORD_BYTES_MAX = 1 << 20


class Host(Protocol):
    """Queries about the host's network configuration. Only DNS lookups send any packets."""

    def resolve(self, name: str) -> tuple[str, ...]:
        """Return the IP addresses of `name`, or an empty tuple if it is unknown."""
        ...

    def has(self, address: str) -> bool:
        """Return True if the address belongs to this host."""
        ...

    def is_neighbour(self, address: str) -> bool:
        """Return True if the address is on a network that this host reaches without a router."""
        ...

    def source_towards(self, address: str) -> str:
        """Return the source address of the route to `address`, or "" if there is no route."""
        ...

    def address(self) -> str:
        """Return an address at which other hosts may reach this host, or "" if it has none."""
        ...


class SystemHost:
    """The `Host` implementation that queries the local operating system.

    The floating address does not count as the host's, because it may move at any time.
    """

    def __init__(self) -> None:
        # Without a name server, each lookup takes seconds to fail.
        self._resolve = functools.cache(self._look_up)

    def resolve(self, name: str) -> tuple[str, ...]:
        return self._resolve(name)

    def _look_up(self, name: str) -> tuple[str, ...]:
        try:
            found = socket.getaddrinfo(name, None, type=socket.SOCK_DGRAM)
        except OSError, UnicodeError:
            return ()
        return tuple(dict.fromkeys(str(place[0]) for *_, place in found))

    def has(self, address: str) -> bool:
        with _datagram_socket(address) as probe:
            try:
                probe.bind((address, 0))
            except OSError:
                return False
        return address not in floating_addresses()

    def is_neighbour(self, address: str) -> bool:
        # A default route over a point-to-point link makes every address look close.
        return _is_on_link(address) and not _is_on_link(DEFAULT_ROUTE_PROBE_ADDRESS)

    def source_towards(self, address: str) -> str:
        with _datagram_socket(address) as probe:
            try:
                probe.connect((address, 9))  # connecting a UDP socket sends no packets
            except OSError:
                return ""
            source = str(probe.getsockname()[0])
        return "" if source in floating_addresses() else source

    def address(self) -> str:
        own = filter(self.has, own_addresses())
        return self.source_towards(DEFAULT_ROUTE_PROBE_ADDRESS) or next(own, "")


def _datagram_socket(address: str) -> socket.socket:
    return socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM)


def _is_on_link(address: str) -> bool:
    if ":" in address:  # SO_DONTROUTE has no effect on IPv6
        return False
    with _datagram_socket(address) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_DONTROUTE, 1)
        return probe.connect_ex((address, 9)) == 0


class SavedAddresses(msgspec.Struct, frozen=True):
    """The addresses with which a node last started. See NodeRecord."""

    advertise: str = ""
    is_behind_nat: bool | None = None
    public: str = ""


def read_saved_addresses(data_dir: Path) -> SavedAddresses:
    """Return the node's last addresses, which are empty if it has not joined a cluster."""
    try:
        with (data_dir / RECORD).open("rb") as file:
            record = msgspec.json.decode(file.read(RECORD_BYTES_MAX), type=NodeRecord)
        advertise = split_address(record.raft_address)[0]
    except OSError, msgspec.MsgspecError, ValueError, RecursionError:
        return SavedAddresses()  # a damaged record is reported later, when it is loaded
    if record.cluster_id is None:
        return SavedAddresses()
    return SavedAddresses(advertise, record.is_behind_nat, record.public)


def resolve_addresses(config: Config, saved: SavedAddresses, host: Host) -> Config:
    """Return `config` with all addresses filled in.

    Raise BadConfig if other nodes could not reach this one.
    """
    bind = config.bind
    peers = _Peers(config, saved.advertise, host)
    if config.insecure:
        if peers.non_local:
            raise _config_error(
                "--insecure",
                f"works only for agents on the same host, but {peers.non_local[0]} is another host",
                "remove --insecure, and set CUBE_JOIN_TOKEN to a token from `cube cluster join-token`",
            )
        return config
    has_bind = "address" in config.given_addresses
    advertise = _advertised_address(config, saved, peers, host)
    address = bind.address if has_bind else ""
    if not address or address == advertise:
        address = _bind_address_for(advertise, None if has_bind else saved, host)
    elif not saved.advertise:
        _check_explicit_addresses(address, advertise, host)
    if peers.non_local and is_loopback(advertise):
        raise _config_error(
            "--advertise",
            f"{advertise} is a loopback address, which {peers.non_local[0]} cannot reach",
            "remove --advertise and --bind to detect this host's address automatically",
        )
    is_unchanged = not config.given_addresses and advertise == saved.advertise
    public = saved.public if is_unchanged else bind.public
    if public and is_loopback(advertise) and not is_loopback(public):
        raise _config_error(
            "--public",
            f"this node advertises the loopback address {advertise}, so it cannot be reached at {public}",
            f"add --advertise {host.address() or 'ADDRESS'}",
        )
    ips = host.resolve(advertise)
    local = _own_address(advertise, host) or (
        _arrival_address(advertise, host) if is_unspecified(address) else address
    )
    if not local:
        raise _config_error(
            "--advertise", "this host has no address yet", "connect this host to a network"
        )
    users = ""
    if public and not has_bind and not is_unspecified(address):
        users = _own_address(public, host) or _arrival_address(public, host)
    return msgspec.structs.replace(
        config,
        bind=msgspec.structs.replace(bind, address=address, advertise=advertise, public=public),
        local_address=local,
        is_behind_nat=bool(ips) and not any(map(host.has, ips)),
        users_address="" if users == address else users,
    )


def with_learned_address(config: Config, address: str, host: Host) -> Config:
    """Return the loaded `config` as resolved for a node that its cluster has reached at `address`."""
    found = resolve_addresses(config, SavedAddresses(address, is_behind_nat=True), host)
    return msgspec.structs.replace(found, given_addresses=config.given_addresses | {"advertise"})


def nat_notice(config: Config) -> str:
    """Return the sentence that tells the operator of a host behind NAT what its router must do."""
    return f"{config.bind.advertise} must forward {cluster_ports(config)} to {config.local_address}"


def cluster_ports(config: Config) -> str:
    """Return the ports at which other nodes connect to this one, in words."""
    bind = config.bind
    return (
        f"TCP {bind.http}, {bind.raft}, {bind.gossip} and UDP {bind.gossip}, {config.network.port}"
    )


def _advertised_address(config: Config, saved: SavedAddresses, peers: _Peers, host: Host) -> str:
    bind = config.bind
    if "advertise" in config.given_addresses:
        return bind.advertise
    if saved.is_behind_nat:
        return saved.advertise
    if bind.advertise and not config.finds_address:  # it has defaulted to --bind
        return bind.advertise
    listens_at = "" if config.finds_address else bind.address
    home = _address_after_move(saved.advertise, listens_at, host) or saved.advertise
    if found := home or peers.own_address():
        return found
    if config.finds_address:
        return (host.address() if bind.public and not is_loopback(bind.public) else "") or LOOPBACK
    return _default_address(bind.address, host)


def _own_address(name: str, host: Host) -> str:
    """Return the IP address of `name` that this host has, or "" if it has none."""
    own = [ip for ip in host.resolve(name) if host.has(ip) and is_loopback(ip) == is_loopback(name)]
    return own[0] if own else ""


def _arrival_address(name: str, host: Host) -> str:
    """Return the address of this host to which a router presumably forwards `name`."""
    sources = (host.source_towards(ip) for ip in host.resolve(name) if not is_loopback(ip))
    return next(filter(None, sources), "") or host.address()


def _address_after_move(saved_address: str, listens_at: str, host: Host) -> str:
    """Return the node's new address if the address has changed since the node last started.

    Return "" if the node has not moved, or if a move cannot be detected automatically. `listens_at`
    is the explicitly configured bind address. When it is set, a public `saved_address` may belong
    to a NAT router, so its absence from this host does not count as a move.
    """
    try:
        ipaddress.ip_address(saved_address)
    except ValueError:  # a DNS name is expected to resolve to the host's new address
        return ""
    if host.has(saved_address):
        return "" if is_unspecified(listens_at) else listens_at
    if listens_at and not is_private(saved_address):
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
                "--join", f"cannot resolve {names}", "use the IP address of a node in the cluster"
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
                "--join",
                problem,
                "add --advertise ADDRESS, using an address that the other nodes can reach",
            )
        return ""


def _default_address(listens_at: str, host: Host) -> str:
    address = host.address()
    if not address:
        raise _config_error(
            "--advertise", f"is required with --bind {listens_at}", "use an address of this host"
        )
    return address


def _bind_address_for(advertise: str, saved: SavedAddresses | None, host: Host) -> str:
    """Return the IP address to bind for `advertise`, which is a wildcard behind NAT.

    `saved` is None if the user has asked to bind this very address. Raise BadConfig if this host
    cannot receive connections at that address.
    """
    ips = _resolved(advertise, host)
    own = [ip for ip in ips if host.has(ip)]
    here = host.address()
    if not own:
        if saved is not None and _may_be_forwarded(advertise, ips[0], saved, host):
            return "::" if all(":" in ip for ip in ips) else "0.0.0.0"
        what = advertise if advertise in ips else f"{advertise} ({ips[0]})"
        raise _config_error(
            "--advertise",
            f"{what} is not an address of this host",
            (f"--advertise {here}; " if here else "")
            + f"if a router forwards {advertise} to this host, add --bind 0.0.0.0",
        )
    if all(map(is_loopback, own)) and not is_loopback(advertise):
        raise _config_error(
            "--advertise",
            f"{advertise} resolves to {own[0]} on this host, which other hosts cannot reach",
            f"--advertise {here or 'ADDRESS'}, or add --bind {here or 'ADDRESS'}",
        )
    return next((ip for ip in own if not is_loopback(ip)), own[0])


def _may_be_forwarded(advertise: str, ip: str, saved: SavedAddresses, host: Host) -> bool:
    """Return True if an address that this host lacks may be that of its NAT router.

    An address that the host had at its last start is outdated, or its interface is not up yet. An
    address on the host's own network is a typing error.
    """
    if advertise == saved.advertise and saved.is_behind_nat is not None:
        return saved.is_behind_nat
    return not host.is_neighbour(ip)


def _check_explicit_addresses(address: str, advertise: str, host: Host) -> None:
    """Validate explicit bind and advertise addresses, which may differ behind a NAT router."""
    _ = _resolved(advertise, host)
    if is_loopback(address) and not is_loopback(advertise) and not is_unspecified(address):
        raise _config_error(
            "--bind",
            f"the agent would listen only on {address}, so it could not be reached at {advertise}",
            "remove --bind, or use --bind 0.0.0.0",
        )


def _resolved(advertise: str, host: Host) -> tuple[str, ...]:
    ips = host.resolve(advertise)
    if not ips:
        here = host.address()
        hint = (
            f"use an address of this host: --advertise {here}"
            if here
            else "use an address of this host"
        )
        raise _config_error("--advertise", f"cannot resolve {advertise}", hint)
    return ips


def _config_error(where: str, problem: str, hint: str) -> BadConfig:
    return BadConfig([ConfigError(where, problem, hint)])
