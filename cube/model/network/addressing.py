"""Addresses of the network between tasks, as arithmetic on the cluster's range. Design: docs/network.md.

A range is a /14, such as 10.212.0.0/14. Its first half has a /24 for each node's number: `.1` is the node's
gateway, `.2` to `.254` are its tasks', and `.0` is its path probe's. Its third quarter has an address
for each service, that is for each group of each job. The last quarter stays free.
"""

from __future__ import annotations

import enum
import functools
import ipaddress
import zlib

import msgspec

# The first one in which the founding node has no interface, route, peer or name server is the cluster's.
RANGES = ("10.212.0.0/14", "10.164.0.0/14", "10.116.0.0/14", "10.68.0.0/14")
NODE_NUMBER_MAX = 511  # /24s in half of a /14, less the one that begins with zero
TASK_NUMBER_MIN, TASK_NUMBER_MAX = 2, 254
SERVICE_NUMBER_MAX = 65_000  # a quarter of a /14, nearly
GATEWAY_NUMBER = 1
DOMAIN = "cube"  # of names between tasks: db.shop.cube
ALIASES_MAX = 16  # per group
NETWORKS_MAX = 16  # per group
UNREACHABLE_MAX = 8  # nodes in one PathReport
PORTS_TAKEN_MAX = 64  # told by a node


class MeshKind(enum.StrEnum):
    """How a node takes part. `engine`: its tasks find each other through networks of its own engine, and
    nothing of other nodes."""

    KERNEL = "kernel"
    USERSPACE = "userspace"
    ENGINE = "engine"
    NONE = "none"


class Transport(enum.StrEnum):
    """What carries packets of tasks to other hosts. `plain`: VXLAN, which everybody on the way can read."""

    WIREGUARD = "wireguard"
    PLAIN = "plain"


class Firewall(enum.StrEnum):
    """A firewall of a host that can drop packets although Cube's rules accept them."""

    NONE = "none"
    FIREWALLD = "firewalld"
    NFTABLES = "nftables"
    DOCKER_USER = "docker_user"


class PathReport(msgspec.Struct, frozen=True):
    """The failures that a node's probe of the path between tasks has found.

    `unreachable` has at most UNREACHABLE_MAX node numbers. `firewall` and `interface`, the prefix of the
    node's interface names, are set only while something fails.
    """

    resolver_fails: bool = False
    unreachable: tuple[int, ...] = ()
    firewall: Firewall = Firewall.NONE
    interface: str = ""


class Mesh(msgspec.Struct, frozen=True):
    """A node's part in the network between tasks, as it says itself. `public_key`: base64, of WireGuard.
    `ports_taken`: port_key of ports that lead to tasks elsewhere, and not here, because another program of
    the host has them; PORTS_TAKEN_MAX at most. `port_users`: their names, in the same order."""

    kind: MeshKind = MeshKind.NONE
    public_key: str = ""
    port: int = 0  # UDP, at its advertise address
    mtu: int = 0  # of tasks' interfaces
    reason: str = ""  # why there is none, or why it is slow
    ports_taken: tuple[int, ...] = ()
    port_users: tuple[str, ...] = ()
    path: PathReport | None = None  # None: the node neither sends nor answers probes

    def user_of(self, key: int) -> str:
        """` (nginx)`: the program that has this one of `ports_taken`; empty: its name is not known."""
        user = dict(zip(self.ports_taken, self.port_users, strict=False)).get(key, "")
        return f" ({user})" if user else ""

    @property
    def has_addresses(self) -> bool:
        """Its tasks have addresses of the cluster's range."""
        return self.kind in (MeshKind.KERNEL, MeshKind.USERSPACE)


class NetworkSettings(msgspec.Struct, frozen=True):
    """Agreed when the cluster is made. `range` empty: there is no network between tasks, as in clusters
    that are older than it; it never changes otherwise."""

    enabled: bool = False
    range: str = ""
    transport: Transport = Transport.WIREGUARD


def node_network(range_: str, node_number: int) -> str:
    """`10.212.3.0/24`."""
    return f"{_at(range_, node_number << 8)}/24"


def gateway(range_: str, node_number: int) -> str:
    return task_address(range_, node_number, GATEWAY_NUMBER)


def probe_address(range_: str, node_number: int) -> str:
    return task_address(range_, node_number, 0)


def task_address(range_: str, node_number: int, task_number: int) -> str:
    return _at(range_, (node_number << 8) + task_number)


def tasks_network(range_: str) -> str:
    """Of all tasks and gateways."""
    return f"{_at(range_, 0)}/15"


def service_address(range_: str, service_number: int) -> str:
    return _at(range_, (2 << 16) + service_number)


def services_network(range_: str) -> str:
    return f"{_at(range_, 2 << 16)}/16"


def first_service_number(job: str, group: str) -> int:
    """Where to begin looking for a free one: the same job has the same address again, as a rule."""
    return zlib.crc32(f"{job}/{group}".encode()) % SERVICE_NUMBER_MAX + 1


def _at(range_: str, offset: int) -> str:
    number = _first(range_) + offset
    return f"{number >> 24}.{number >> 16 & 255}.{number >> 8 & 255}.{number & 255}"


@functools.lru_cache(maxsize=len(RANGES))
def _first(range_: str) -> int:
    """Read once: a plan asks for ten thousand addresses."""
    return int(ipaddress.IPv4Address(range_.partition("/")[0]))
