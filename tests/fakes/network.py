"""An in-memory task network for one node, and a test harness for the node's network loop."""

import asyncio
from collections.abc import Callable, Mapping

import msgspec

from cube.model import commands as c
from cube.model.cluster import NodeFacts
from cube.model.errors import Unavailable
from cube.model.ids import NodeId
from cube.model.job import Protocol
from cube.model.network.addressing import Mesh, MeshKind, NetworkSettings
from cube.network.core.values import Endpoint, NodeNetwork
from cube.network.network_loop import NetworkLoop
from cube.ports.host_ports import PortUser
from tests.fakes.mesh_cluster import ON, MeshCluster, container
from tests.support.builders import Machine, facts, job


class FakeNetwork:
    """A fake cube.network.core.host_interface.Network.

    `wanted` is the configuration in effect, or None. If `refusal` is set, apply() fails with that
    message.
    """

    def __init__(self, mesh: Mesh | None = None) -> None:
        self.mesh = mesh or Mesh(kind=MeshKind.KERNEL, public_key="key", port=7703, mtu=1420)
        self.wanted: NodeNetwork | None = None
        self.applied: list[NodeNetwork] = []
        self.downs = 0
        self.refusal = ""
        self._call: Callable[[], None] | None = None

    async def detect_capabilities(self) -> Mesh:
        return self.mesh

    async def apply(self, wanted: NodeNetwork) -> None:
        if self.refusal:
            raise Unavailable(self.refusal)
        self.wanted = wanted
        self.applied.append(wanted)

    async def take_down(self) -> None:
        self.downs += 1
        self.wanted = None

    def on_external_change(self, call: Callable[[], None]) -> None:
        self._call = call

    def disturb(self) -> None:
        """Simulate another program flushing the host's firewall rules."""
        self.wanted = None
        if self._call is not None:
            self._call()

    def where(
        self, source: str, address: str, port: int, protocol: Protocol = Protocol.TCP
    ) -> set[str]:
        """Return the addresses that a new connection may reach, or an empty set if it is rejected.

        `source` is the address of a task or of an external client. `address` belongs to a service
        or a task.
        """
        if self.wanted is None:
            return set()
        found, is_from_task = self._route(address, port, protocol), source in self.wanted.clients
        if is_from_task:
            return {
                endpoint.address for endpoint in found if self._may_talk(source, endpoint.address)
            }
        return {endpoint.address for endpoint in found}

    def _route(self, address: str, port: int, protocol: Protocol) -> tuple[Endpoint, ...]:
        assert self.wanted is not None
        for service in self.wanted.services:
            if service.address == address:
                for each in service.by_port:
                    if (each.protocol, each.port) == (protocol, port) and each.endpoints:
                        return each.endpoints
                return service.endpoints
        return (Endpoint(address),) if address in self.wanted.clients else ()

    def _may_talk(self, source: str, target: str) -> bool:
        """Return True if `source` may connect to `target`.

        Process tasks use their host's address and accept connections from all tasks.
        """
        assert self.wanted is not None
        there = self.wanted.clients.get(target)
        mine = self.wanted.clients[source].networks
        return there is None or not set(mine).isdisjoint(there.networks)


class FakePorts:
    """A fake cube.ports.host_ports.HostPorts that also reserves published ports.

    `taken` maps each busy port to its owner.
    """

    def __init__(self) -> None:
        self.taken: dict[int, PortUser] = {}
        self.held: frozenset[tuple[Protocol, int]] = frozenset()
        self.at_loopback: Mapping[tuple[Protocol, int], frozenset[str]] | None = None
        self.error: OSError | None = None

    def port_free(self, host: str, port: int, protocol: Protocol) -> bool:
        if self.error is not None:
            raise self.error
        return port not in self.taken

    async def user_of(self, host: str, port: int, protocol: Protocol) -> PortUser:
        return self.taken.get(port, PortUser())

    def is_used_elsewhere(self, port: tuple[Protocol, int]) -> bool:
        return port[1] in self.taken

    def relay(self, ports: frozenset[tuple[Protocol, int]]) -> None:
        self.relayed = ports

    def hold(
        self,
        wanted: frozenset[tuple[Protocol, int]],
        at_loopback: Mapping[tuple[Protocol, int], frozenset[str]] | None = None,
    ) -> frozenset[tuple[Protocol, int]]:
        self.at_loopback = at_loopback
        refused = frozenset(one for one in wanted if one[1] in self.taken)
        self.held = wanted - refused
        return refused


ME = NodeId("id-a")
MESH = Mesh(MeshKind.KERNEL, public_key="key", port=7703, mtu=1420)


def in_mesh(name: str) -> NodeFacts:
    return facts(name, mesh=MESH, advertise=f"10.0.0.{ord(name) - 96}")


def networked(*nodes: str, settings: NetworkSettings = ON) -> MeshCluster:
    """Return a cluster with one shop.db task scheduled on each node.

    Each node is named with a single letter.
    """
    cluster = MeshCluster(*map(in_mesh, nodes), settings=settings)
    cluster.submit(job("shop", {"db": container(count=len(nodes))}))
    cluster.run("shop", "db", *nodes, state="scheduled")
    return cluster


class World:
    """A test harness that runs the network maintenance loop of node `a`.

    The node has not yet caught up with the replicated log.
    """

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.host = FakeNetwork(MESH)
        self.gossip: dict[NodeId, str] = {}
        self.ports = FakePorts()
        self.loop = NetworkLoop(node_id=ME, network=self.host, states=machine, holder=self.ports)
        self._running = asyncio.get_running_loop().create_task(self.loop.run(lambda: self.gossip))


def switched(settings: NetworkSettings, *, on: bool) -> c.ChangeSettings:
    return c.ChangeSettings(network=msgspec.structs.replace(settings, enabled=on))
