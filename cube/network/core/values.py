"""Value types that describe one node's complete task network configuration.

`cube.network.core.plan` derives the configuration from the cluster's state, and
`cube.network.core.host_interface` applies it. The types do not refer to any specific interface,
rule or program.
"""

from typing import NamedTuple

import msgspec

from cube.model.ids import JobId, NodeId, TaskId
from cube.model.job import Protocol
from cube.model.network.addressing import Transport

# Sizes of the load-balancing maps. Both sizes can be divided evenly among 1, 2, 3, 4, 6 or 12
# endpoints.
SLOTS_FEW = 12
SLOTS_MANY = 240


class Peer(msgspec.Struct, frozen=True):
    """Another node in the task network.

    If `is_up` is False, the node was declared down and connections to it are reset. `address` is
    the IP address or host name of the node's tunnel endpoint. It is empty if the node runs on this
    host and therefore needs no tunnel.
    """

    node_id: NodeId
    number: int
    address: str
    port: int
    public_key: str
    is_up: bool


class DownHost(msgspec.Struct, frozen=True):
    """The host of a node that is down. It may still be running, if only its agent has died.

    `ports` are the host ports of the node's tasks.
    """

    address: str
    agent_port: int
    ports: frozenset[int] = frozenset()


class AgentPort(NamedTuple):
    """A node's Raft or gossip port. If `is_here`, it is closed on all addresses of this host."""

    address: str
    protocol: Protocol
    port: int
    is_here: bool = False


class Endpoint(msgspec.Struct, frozen=True, order=True, gc=False):
    """The address and port to which packets for a task are sent.

    A `port` of 0 leaves the destination port unchanged, which suits a container that listens on
    that port directly. A process task is reached at its node's gateway address and its own host
    port (see NodeNetwork.process_ports).
    """

    address: str
    port: int = 0


class PortEndpoints(msgspec.Struct, frozen=True):
    """A service port that maps to different port numbers on the service's tasks.

    If there are no endpoints, connections are rejected.
    """

    protocol: Protocol
    port: int
    endpoints: tuple[Endpoint, ...]


class ServicePort(msgspec.Struct, frozen=True):
    """A named service port, as published in a DNS SRV record.

    `slot` is None if the port is on the service's own address. Otherwise the port number applies
    only to the task in that slot.
    """

    name: str
    protocol: Protocol
    port: int
    slot: int | None = None


class Service(msgspec.Struct, frozen=True):
    """A group that clients reach at a single address.

    `address` is empty if no address was free. `names` starts with the group's own name. `endpoints`
    lists the group's healthy containers, or else those that are running; if there are none,
    connections are rejected immediately.
    `by_port` takes precedence for any port that a process task uses, and lists all tasks with that
    port. `endpoints` and `by_port` are in the order in which this node passes them to slots().
    """

    job_id: JobId
    job: str
    group: str
    address: str
    names: tuple[str, ...]
    networks: tuple[str, ...]
    endpoints: tuple[Endpoint, ...] = ()
    by_port: tuple[PortEndpoints, ...] = ()
    ports: tuple[ServicePort, ...] = ()
    healthy: tuple[
        str, ...
    ] = ()  # healthy tasks' addresses (the node's gateway address for a process task)
    # The (slot, address) pair of each task, healthy or not, sorted by slot. Within a slot, the task
    # that owns the slot's DNS name comes first.
    tasks: tuple[tuple[int, str], ...] = ()
    # The (host name, address) pair of each container, in the same order as `tasks`.
    hostnames: tuple[tuple[str, str], ...] = ()
    # (alias, network) pairs for the aliases that exist only on some of the networks
    scoped_names: tuple[tuple[str, str], ...] = ()
    own_addresses: tuple[str, ...] = ()  # if set, tasks resolve the names to these, not `address`
    # (address, target) pairs for the kept addresses that lead elsewhere, or nowhere if target is ""
    forwards: tuple[tuple[str, str], ...] = ()
    spreads_forwards: bool = False  # those addresses lead to all endpoints, as `address` does


class PublishedPort(msgspec.Struct, frozen=True):
    """A port on this node that routes to tasks on any node, preferring tasks on this host.

    Every endpoint has an explicit port. If there are no endpoints, connections are rejected.
    `address` is set only in `NodeNetwork.published_at_loopback`.
    """

    protocol: Protocol
    port: int
    endpoints: tuple[Endpoint, ...]
    address: str = ""


class PortRange(msgspec.Struct, frozen=True):
    """Consecutive ports on this node that all route to one task.

    `endpoint` is the destination of the first port. If it is None, connections are rejected.
    """

    protocol: Protocol
    port: int
    count: int
    endpoint: Endpoint | None

    @property
    def numbers(self) -> range:
        return range(self.port, self.port + self.count)


class HostPort(msgspec.Struct, frozen=True):
    """A host port that routes to one task (`host` in a job file).

    `address` is set for ports at one address. Only a loopback range can lead to another node. A
    private port is open only to programs on this host.
    """

    protocol: Protocol
    port: int
    endpoint: Endpoint
    address: str = ""
    is_private: bool = False


class TaskAddress(msgspec.Struct, frozen=True):
    """A local task's address, and the networks whose members may connect to it."""

    address: str
    networks: tuple[str, ...]
    task_id: TaskId
    may_use_metadata: bool = False


class DnsClient(msgspec.Struct, frozen=True):
    """The job, group and networks of a task that may send DNS queries from its own address.

    All tasks of a group share one instance.
    """

    job_id: JobId  # matches the `job_id` of the services in the task's own job
    group: str
    networks: tuple[str, ...]
    is_internal: bool = False  # the task may reach nothing outside the cluster
    is_sealed: bool = False  # it may not reach process tasks either, which have no networks
    links: tuple[tuple[str, str], ...] = ()  # (alias, name) pairs that only this group can use


class NodeNetwork(msgspec.Struct, frozen=True, kw_only=True):
    """A node's complete network plan.

    The contents are in a stable order, so that equal cluster states produce equal plans. `clients`
    maps the address of every task in the cluster that has not been released to that task's
    DnsClient.
    """

    range: str
    number: int
    transport: Transport
    mtu: int
    ready_since_ms: int = 0  # 0 while this node is not ready
    peers: tuple[Peer, ...] = ()
    down_hosts: tuple[DownHost, ...] = ()
    abandoned: frozenset[str] = frozenset()  # the addresses of such tasks; see Task.is_abandoned
    agent_ports: tuple[AgentPort, ...] = ()
    # The proxies that serve the dashboard, each with the port of this node's API. The host's
    # firewall may open that port only to other hosts.
    dashboard_proxies: tuple[tuple[str, int], ...] = ()
    services: tuple[Service, ...] = ()
    published: tuple[PublishedPort, ...] = ()
    published_at_loopback: tuple[PublishedPort, ...] = ()  # only for programs on this host
    port_ranges: tuple[PortRange, ...] = ()  # these never overlap each other or `published`
    host_ports: tuple[HostPort, ...] = ()
    # The advertised addresses of the nodes outside this network. Proxies on those nodes need access
    # to the private host ports.
    outside_nodes: tuple[str, ...] = ()
    loopback_ports: tuple[HostPort, ...] = ()  # ports at one address, usually a loopback address
    # Host ports of this node's process tasks. Tasks on any node may reach these ports at this
    # node's gateway address.
    process_ports: tuple[tuple[Protocol, int], ...] = ()
    # Host ports of process tasks that are not currently running. Another program may be using these
    # ports.
    awaited_ports: tuple[tuple[Protocol, int], ...] = ()
    local_tasks: tuple[TaskAddress, ...] = ()
    clients: dict[str, DnsClient] = {}


def slots(endpoints: tuple[Endpoint, ...]) -> tuple[Endpoint, ...]:
    """Assign an endpoint to each slot of a load-balancing map.

    The kernel picks a slot at random. Slot counts per endpoint differ by at most one. There are 12
    slots, or 240 if there are more than 12 endpoints. Endpoints beyond the first 240 get no slot.
    """
    count = len(endpoints)
    if not count:
        return ()
    return tuple([endpoints[slot % count] for slot in range(slot_count(count))])


def slot_count(endpoint_count: int) -> int:
    return SLOTS_FEW if endpoint_count <= SLOTS_FEW else SLOTS_MANY
