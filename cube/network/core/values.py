"""What one node's kernel is to do for the network between tasks: the whole of it, as one value.

`cube.network.core.plan` makes it from the cluster's state; `cube.network.core.host_interface`
makes it real. It names no
interface, rule or program.
"""

from __future__ import annotations

import msgspec

from cube.model.ids import JobId, NodeId, TaskId
from cube.model.job import Protocol
from cube.model.network.addressing import Transport

SLOTS_FEW, SLOTS_MANY = 12, 240  # each divides by 1, 2, 3, 4, 6 and 12


class Peer(msgspec.Struct, frozen=True):
    """Another node in the network. `is_up` False: it was declared down, and what is sent there is answered
    with resets. `address`: where its tunnel listens, an IP address or a name; empty: it shares this node's
    host, and needs none."""

    node_id: NodeId
    number: int
    address: str
    port: int
    public_key: str
    is_up: bool


class Endpoint(msgspec.Struct, frozen=True, order=True, gc=False):
    """Where packets for a task go. `port` 0: the port that was asked for (a container listens on it
    itself); else that port of this address. A process has the address of its node's gateway, and its own
    port of the host there (NodeNetwork.process_ports)."""

    address: str
    port: int = 0


class PortEndpoints(msgspec.Struct, frozen=True):
    """A port of a service whose tasks each listen elsewhere. None: refused."""

    protocol: Protocol
    port: int
    endpoints: tuple[Endpoint, ...]


class ServicePort(msgspec.Struct, frozen=True):
    """A named port, for SRV. `slot` None: of the service's address; else of this task's, for it has a
    number of its own there."""

    name: str
    protocol: Protocol
    port: int
    slot: int | None = None


class Service(msgspec.Struct, frozen=True):
    """A group that others reach at one address (empty: none was free). `names`: its own first.

    `endpoints`: of its healthy containers; none: whoever asks is refused at once. `by_port` counts before
    them: of ports that its processes have, with all tasks that have the port. Both are in the order in
    which this node fills slots() with them.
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
    ] = ()  # addresses of tasks, as `endpoints` and with the gateways of processes
    # Slot, address: healthy or not; by slot, and the one that has the slot's name first.
    tasks: tuple[tuple[int, str], ...] = ()


class PublishedPort(msgspec.Struct, frozen=True):
    """A port of this node that leads to tasks anywhere: to those of this host alone while there are any.
    Every endpoint has its port. None: refused."""

    protocol: Protocol
    port: int
    endpoints: tuple[Endpoint, ...]


class HostPort(msgspec.Struct, frozen=True):
    """A port of this host that leads to one task on it (`host` in a job file).

    `address` is set for loopback ports. A private port is open only to programs of this host.
    """

    protocol: Protocol
    port: int
    endpoint: Endpoint
    address: str = ""
    is_private: bool = False


class TaskAddress(msgspec.Struct, frozen=True):
    """A task of this node: who may send to it is told by `networks`."""

    address: str
    networks: tuple[str, ...]
    task_id: TaskId


class DnsClient(msgspec.Struct, frozen=True):
    """Whose task has an address. Tasks of a group share one of these."""

    job_id: JobId  # Service.job_id
    group: str
    networks: tuple[str, ...]


class NodeNetwork(msgspec.Struct, frozen=True, kw_only=True):
    """All of it, in a stable order: equal states give equal values. `clients`: by address, every task of
    the cluster that has one, until its node has said that nothing is left of it."""

    range: str
    number: int
    transport: Transport
    mtu: int
    address: str = ""  # this node's advertise address
    peers: tuple[Peer, ...] = ()
    services: tuple[Service, ...] = ()
    published: tuple[PublishedPort, ...] = ()
    host_ports: tuple[HostPort, ...] = ()
    # Advertise addresses of nodes without this network. Their proxies need the private host ports.
    outside_nodes: tuple[str, ...] = ()
    loopback_ports: tuple[HostPort, ...] = ()  # for this host's own programs alone
    # Host ports of this node's processes: at the gateway's address, tasks of all nodes may reach them.
    process_ports: tuple[tuple[Protocol, int], ...] = ()
    # Host ports of such tasks that do not run at present. Another program may have them.
    awaited_ports: tuple[tuple[Protocol, int], ...] = ()
    local_tasks: tuple[TaskAddress, ...] = ()
    clients: dict[str, DnsClient] = {}


def slots(endpoints: tuple[Endpoint, ...]) -> tuple[Endpoint, ...]:
    """Which one each slot of a map is, for a choice by random number: each gets as many as any other, or
    one more. 12 slots, or 240 for more endpoints than that; of more than 240, the first ones."""
    count = len(endpoints)
    if not count:
        return ()
    return tuple([endpoints[slot % count] for slot in range(slot_count(count))])


def slot_count(endpoint_count: int) -> int:
    return SLOTS_FEW if endpoint_count <= SLOTS_FEW else SLOTS_MANY
