"""Where a node listens, and where others reach it, before anything is written in its data directory.

Nobody has to say it to join: it is the address from which the host reaches the cluster, as `docker swarm
join` has it. What is said is checked: an address that no other host reaches makes a node that nobody hears.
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

# An address that is nobody's (RFC 5737): the way there is the way to everybody else.
ELSEWHERE = "192.0.2.1"
RECORD_BYTES_MAX = 1 << 20
# RFC 1918, RFC 4193.
_PRIVATE = tuple(
    map(ipaddress.ip_network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7"))
)


class Host(Protocol):
    """What the host's own network says. Sends nothing to anybody but its name servers."""

    def resolve(self, name: str) -> tuple[str, ...]:
        """IP addresses; none for a name that is unknown."""
        ...

    def has(self, address: str) -> bool:
        """One of this host's own."""
        ...

    def source_towards(self, address: str) -> str:
        """The address from which this host reaches that one; empty: it does not."""
        ...

    def address(self) -> str:
        """One at which others may reach this host; empty: it has none."""
        ...


class SystemHost:
    """This one."""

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
                probe.connect((address, 9))  # UDP: nothing is sent
            except OSError:
                return ""
            return str(probe.getsockname()[0])

    def address(self) -> str:
        return self.source_towards(ELSEWHERE) or next(iter(own_addresses()), "")


def _datagram_socket(address: str) -> socket.socket:
    return socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM)


def read_home(data_dir: Path) -> str:
    """Where the node of this data directory is reached, if it is one of a cluster; else empty."""
    try:
        with (data_dir / RECORD).open("rb") as file:
            record = msgspec.json.decode(file.read(RECORD_BYTES_MAX), type=NodeRecord)
        return split_address(record.raft_address)[0] if record.cluster_id is not None else ""
    except (OSError, msgspec.MsgspecError, ValueError, RecursionError):
        return ""  # a damaged one is told of by whoever needs it


def find_place(config: Config, home: str, host: Host) -> Config:
    """`bind` names where the agent listens, and where others reach it. `home`: read_home(). Raises
    BadConfig for what no other node could reach."""
    bind, peers = config.bind, _Peers(config, home, host)
    home = _moved(home, "" if config.finds_address else bind.address, host) or home
    if config.insecure:
        if peers.far:
            raise _wrong(
                "--insecure", f"is for agents on one host, and {peers.far[0]} is another one",
                "leave --insecure out, and set CUBE_JOIN_TOKEN: cube cluster join-token",
            )  # fmt: skip
        return config
    address, advertise = bind.address, bind.advertise
    if config.finds_address:
        advertise = home or peers.own_address() or LOOPBACK
        address = ""
    elif not advertise:
        advertise = home or peers.own_address() or _only_address(address, host)
    if not address or address == advertise:
        address = _to_listen_on(advertise, host)
    elif not home:
        _check_said(address, advertise, host)
    if peers.far and is_loopback(advertise):
        raise _wrong(
            "--advertise", f"other hosts cannot reach {advertise}, and {peers.far[0]} is another host",
            "leave --advertise and --bind out: this host's address is found by itself",
        )  # fmt: skip
    placed = msgspec.structs.replace(bind, address=address, advertise=advertise)
    return msgspec.structs.replace(config, bind=placed)


def _moved(home: str, listens_at: str, host: Host) -> str:
    """Where a node is now that has another address than at its last start: it is still the same node.
    Empty: it has not moved, or only a person knows. `listens_at`: as it was said; then an address that is
    not the host's may be a router's, unless no router would have it."""
    try:
        address = ipaddress.ip_address(home)
    except ValueError:  # a name moves with its host
        return ""
    if host.has(home):
        return "" if is_unspecified(listens_at) else listens_at
    if listens_at and not any(address in network for network in _PRIVATE):
        return ""
    return host.source_towards(home) or host.address()


class _Peers:
    """Whom a node joins that is in no cluster yet."""

    def __init__(self, config: Config, home: str, host: Host) -> None:
        """Raises BadConfig when none of them can be found."""
        self._host = host
        self._http = config.bind.http
        self._is_bootstrap = bool(config.cluster.bootstrap_expect)
        join = () if home else config.cluster.join
        self._found = [(split_address(one), host.resolve(split_address(one)[0])) for one in join]
        ips = [ip for _, found in self._found for ip in found]
        self.far = [ip for ip in ips if not host.has(ip)]
        if join and not ips and not self._is_bootstrap:  # those hosts may have no names yet
            names = ", ".join(split_address(one)[0] for one in join)
            raise _wrong(
                "--join", f"cannot find the address of {names}", "the cluster's IP address"
            )

    def own_address(self) -> str:
        """From which this host reaches the others, or by which their list names it; empty without any."""
        for (name, port), ips in self._found:
            is_here = any(self._host.has(ip) and not is_loopback(ip) for ip in ips)
            if self._is_bootstrap and is_here and port == self._http:
                return name
        for ip in (*self.far, *(ip for _, ips in self._found for ip in ips)):
            if source := self._host.source_towards(ip):
                return source
        if self._found:
            problem = f"this host has no route to {self._found[0][0][0]}"
            raise _wrong(
                "--join", problem, "--advertise ADDRESS, if the others find this host there"
            )
        return ""


def _only_address(listens_at: str, host: Host) -> str:
    found = host.address()
    if not found:
        raise _wrong(
            "--advertise", f"is required with --bind {listens_at}", "an address of this host"
        )
    return found


def _to_listen_on(advertise: str, host: Host) -> str:
    """Raises BadConfig for an address at which this host does not hear anybody."""
    ips = _resolved(advertise, host)
    own = [ip for ip in ips if host.has(ip)]
    here = host.address()
    if not own:
        what = advertise if advertise in ips else f"{advertise} ({ips[0]})"
        raise _wrong(
            "--advertise", f"{what} is not an address of this host",
            (f"--advertise {here}; " if here else "")
            + f"where a router forwards {advertise} to this host, add --bind 0.0.0.0",
        )  # fmt: skip
    if all(map(is_loopback, own)) and not is_loopback(advertise):
        raise _wrong(
            "--advertise", f"{advertise} is {own[0]} on this host, where no other host reaches it",
            f"--advertise {here or 'ADDRESS'}, or add --bind {here or 'ADDRESS'}",
        )  # fmt: skip
    return next((ip for ip in own if not is_loopback(ip)), own[0])


def _check_said(address: str, advertise: str, host: Host) -> None:
    """Both were said: behind a router, they differ."""
    _ = _resolved(advertise, host)
    if is_loopback(address) and not is_loopback(advertise) and not is_unspecified(address):
        raise _wrong(
            "--bind", f"the agent would listen on {address} only, where nobody reaches {advertise}",
            "leave --bind out, or --bind 0.0.0.0",
        )  # fmt: skip


def _resolved(advertise: str, host: Host) -> tuple[str, ...]:
    ips = host.resolve(advertise)
    if not ips:
        here = host.address()
        hint = f"an address of this host: --advertise {here}" if here else "an address of this host"
        raise _wrong("--advertise", f"cannot find the address of {advertise}", hint)
    return ips


def _wrong(where: str, problem: str, hint: str) -> BadConfig:
    return BadConfig([ConfigError(where, problem, hint)])
