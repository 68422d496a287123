"""Compute addresses on the task network from the cluster's range. See docs/reference/network.md.

The range is a /14, such as 10.212.0.0/14. Its first half has one /24 per node number. In each /24,
`.0` is for the path probe, `.1` is the gateway and `.2` to `.254` are for tasks. The third quarter
of the range has one address per service (a service is one group of a job). The last quarter is
unused.
"""

import enum
import functools
import ipaddress
import zlib

import msgspec

# Candidate address ranges. The cluster uses the first range that does not overlap any interface,
# route, peer or name server of the node that creates the cluster.
RANGES = ("10.212.0.0/14", "10.164.0.0/14", "10.116.0.0/14", "10.68.0.0/14")
NODE_NUMBER_MAX = 511  # the number of /24 subnets in half of a /14 range, excluding subnet 0
TASK_NUMBER_MIN = 2
TASK_NUMBER_MAX = 254
SERVICE_NUMBER_MAX = 65_000  # just under a quarter of the addresses in a /14 range
GATEWAY_NUMBER = 1
DOMAIN = "cube"  # DNS suffix of the names that tasks use to reach each other, as in db.shop.cube
ALIASES_MAX = 16  # maximum number of aliases per group
NETWORKS_MAX = 16  # maximum number of networks per group
UNREACHABLE_MAX = 8  # maximum number of nodes in a PathReport
PORTS_TAKEN_MAX = 64  # maximum number of port conflicts that a node reports


class MeshKind(enum.StrEnum):
    """The way in which a node takes part in the task network.

    If the kind is `engine`, the node's tasks use the local container engine's networks and cannot
    reach other nodes.
    """

    KERNEL = "kernel"
    USERSPACE = "userspace"
    ENGINE = "engine"
    NONE = "none"


class Transport(enum.StrEnum):
    """The tunnel protocol for task traffic between hosts. `plain` is unencrypted VXLAN."""

    WIREGUARD = "wireguard"
    PLAIN = "plain"


class Firewall(enum.StrEnum):
    """A host firewall that can drop packets even though Cube's rules accept them."""

    NONE = "none"
    FIREWALLD = "firewalld"
    NFTABLES = "nftables"
    DOCKER_USER = "docker_user"


class PathReport(msgspec.Struct, frozen=True):
    """The failures that a node found by probing the task network.

    `unreachable` has at most UNREACHABLE_MAX node numbers. `firewall` and `interface` (the prefix
    of the node's interface names) are set only while there is a failure. `mtus` has up to as
    many (node number, MTU) pairs, for the nodes that only smaller packets than usual reach.
    """

    resolver_fails: bool = False
    unreachable: tuple[int, ...] = ()
    firewall: Firewall = Firewall.NONE
    interface: str = ""
    mtus: tuple[tuple[int, int], ...] = ()


class Mesh(msgspec.Struct, frozen=True):
    """A node's self-reported status in the task network.

    `public_key` is the node's WireGuard key in base64. `ports_taken` lists the published ports that
    the node cannot serve because other programs use them. It has at most PORTS_TAKEN_MAX entries,
    each a port_key. `port_users` names those programs, in the same order.
    """

    kind: MeshKind = MeshKind.NONE
    public_key: str = ""
    port: int = 0  # UDP port at the node's advertise address
    mtu: int = 0  # MTU of the tasks' interfaces
    reason: str = ""  # why the network is unavailable or slow on this node
    ports_taken: tuple[int, ...] = ()
    port_users: tuple[str, ...] = ()
    path: PathReport | None = None  # None if the node neither sends nor answers probes

    def user_of(self, key: int) -> str:
        """Return a suffix such as ` (nginx)` naming the program that uses a port, or "" if unknown."""
        user = dict(zip(self.ports_taken, self.port_users, strict=False)).get(key, "")
        return f" ({user})" if user else ""

    @property
    def has_addresses(self) -> bool:
        """Return True if the node's tasks get addresses from the cluster's range."""
        return self.kind in (MeshKind.KERNEL, MeshKind.USERSPACE)


class NetworkSettings(msgspec.Struct, frozen=True):
    """The settings of the task network, chosen when the cluster is created.

    `range` is empty if there is no task network. Once set, it never changes.
    """

    enabled: bool = False
    range: str = ""
    transport: Transport = Transport.WIREGUARD
    is_closed: bool = False  # True in a drill; see cube.model.network.drills


class KeptAddress(msgspec.Struct, frozen=True, gc=False):
    """A task's address that stays with its slot. See cube.statemachine.handlers.task_addresses."""

    node_number: int
    number: int
    job: str  # the name, so that a job gets its addresses back after it was removed
    group: str
    slot: int
    index: int  # the log entry that last gave the address to a task

    @property
    def owner(self) -> tuple[str, str, int]:
        return self.job, self.group, self.slot


def node_network(range_: str, node_number: int) -> str:
    """Return a node's subnet, such as `10.212.3.0/24`."""
    return f"{_address_at(range_, node_number << 8)}/24"


def gateway(range_: str, node_number: int) -> str:
    return task_address(range_, node_number, GATEWAY_NUMBER)


def probe_address(range_: str, node_number: int) -> str:
    return task_address(range_, node_number, 0)


def task_address(range_: str, node_number: int, task_number: int) -> str:
    return _address_at(range_, (node_number << 8) + task_number)


def node_number_of(range_: str, address: str) -> int:
    """Return the number of the node whose subnet contains an IPv4 address, or 0 if there is none."""
    number = (int.from_bytes(bytes(map(int, address.split(".")))) - _base_address(range_)) >> 8
    return number if 0 < number <= NODE_NUMBER_MAX else 0


def tasks_network(range_: str) -> str:
    """Return the subnet that contains all tasks and gateways."""
    return f"{_address_at(range_, 0)}/15"


def service_address(range_: str, service_number: int) -> str:
    return _address_at(range_, (2 << 16) + service_number)


def services_network(range_: str) -> str:
    return f"{_address_at(range_, 2 << 16)}/16"


def first_service_number(job: str, group: str) -> int:
    """Return the first service number to try when allocating a service's virtual IP address.

    The number is derived from a hash, so a job usually gets the same address each time.
    """
    return zlib.crc32(f"{job}/{group}".encode()) % SERVICE_NUMBER_MAX + 1


def _address_at(range_: str, offset: int) -> str:
    number = _base_address(range_) + offset
    return f"{number >> 24}.{number >> 16 & 255}.{number >> 8 & 255}.{number & 255}"


@functools.lru_cache(maxsize=len(RANGES))
def _base_address(range_: str) -> int:
    """Return the range's first address as an integer.

    The result is cached, because a single plan can compute thousands of addresses.
    """
    return int(ipaddress.IPv4Address(range_.partition("/")[0]))
