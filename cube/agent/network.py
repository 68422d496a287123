"""This node's part in the network between tasks, from its configuration and its host."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable, Mapping

import msgspec

from cube.agent.base import Base
from cube.agent.node import Loops, Node
from cube.agent.sites import NodeSites
from cube.config import Config, Switch
from cube.model.cluster import port_key
from cube.model.errors import Unavailable
from cube.model.network.addressing import PORTS_TAKEN_MAX, Mesh, MeshKind, NetworkSettings
from cube.model.parsing.addresses import is_loopback
from cube.network.adapters.linux import ranges
from cube.network.adapters.linux.links import INBOUND_PORT
from cube.network.adapters.linux.names import Names
from cube.network.adapters.linux.network import MADE, PROBE_ID, LinuxNetwork
from cube.network.adapters.linux.probe import LinuxProbe
from cube.network.adapters.name_server import AsyncNameServer
from cube.network.core.host_interface import Network
from cube.network.network_loop import NetworkLoop
from cube.network.path_probes import PathProbes
from cube.network.resolver import Resolver
from cube.worker.adapters.held_ports import HeldPorts
from cube.worker.launch_networks import LaunchNetworks

ENGINE_SOCKET = "unix:///var/run/docker.sock"  # where an engine listens that was told nothing
INSPECTIONS_MAX = 5  # of up to 20 s each, before the node goes on without the network
INSPECTION_PAUSE_S = 1.0

_log = logging.getLogger(__name__)


class NodeNetworking:
    """`mesh` is what the cluster is told; look() finds it out."""

    def __init__(self, base: Base) -> None:
        self._base = base
        self._config = base.config
        self.mesh = Mesh()
        wanted = base.config.network
        self._names = AsyncNameServer()
        self._network = LinuxNetwork(
            base.disk,
            interface=wanted.interface,
            port=wanted.port,
            address=base.advertise,
            owner=str(base.data_dir.absolute()),
            mtu=wanted.mtu,
        )
        tunnel_ports = () if wanted.enabled is Switch.OFF else (wanted.port, INBOUND_PORT)
        self.held = HeldPorts(base.advertise, tunnel_ports=tunnel_ports)
        self._loop = NetworkLoop(
            base.node_id, self._network, base.feed, self.held, base.facts_changed.set
        )
        self._resolver = Resolver(self._loop, self._names, base.state, wanted.dns)
        self.identities = self._network.identities
        probe = LinuxProbe(wanted.interface, lambda: self.identities.mac_address(PROBE_ID))
        self._probes = PathProbes(
            probe, lambda: self._loop.real, base.state, base.facts_changed.set
        )
        self._sites = NodeSites(base, self._far_engine)
        self.launches = LaunchNetworks(
            base.node_id,
            base.feed,
            self._loop,
            lambda number: Names(wanted.interface, number).parent,
            self._sites.loop,
        )

    def _far_engine(self) -> str:
        engine = engine_of(self._config, os.environ)
        is_here = engine.startswith("unix://")
        return "" if is_here else f"this node's Docker Engine is at {engine}, not on its host"

    def facts(self) -> Mesh:
        """`mesh`, with the ports that this host's other programs have."""
        taken = self._loop.ports_taken.items()
        users = sorted((port_key(port, protocol), user) for (protocol, port), user in taken)
        users = users[:PORTS_TAKEN_MAX]
        return msgspec.structs.replace(
            self.mesh,
            ports_taken=tuple(key for key, _ in users),
            port_users=tuple(user for _, user in users),
            path=self._probes.report,
        )

    async def look(self) -> None:
        """`mesh` is true now. Raises Unavailable when there is none and the configuration insists."""
        if self.mesh.has_addresses:
            return  # tasks rely on it: a host that is too busy to tell has not lost it
        mesh = why_none(self._config, os.environ, self._has_made)
        if mesh is None:
            mesh = await inspect_host(self._network, had_network=self._has_made())
        mesh = await self._unless_taken(mesh)
        if self._config.network.enabled is Switch.ON and not mesh.has_addresses:
            raise Unavailable(f'[network] enabled = "true", but it is not available: {mesh.reason}')
        if mesh != self.mesh:
            _log.info("mesh kind=%s reason=%s", mesh.kind, mesh.reason)
        self.mesh = mesh

    def _has_made(self) -> bool:
        return self._base.disk.read(MADE) is not None

    def _ours(self) -> tuple[str, tuple[str, ...]]:
        return self._config.network.interface, self._names.upstreams()

    def founding(self) -> NetworkSettings:
        """Of a cluster that this node makes."""
        if self._config.network.enabled is Switch.OFF:
            return NetworkSettings()
        return NetworkSettings(enabled=True, range=ranges.free_range(*self._ours()))

    async def _begin(self) -> None:
        """Once the cluster's settings are known: what is made hides nothing from this host."""
        await self._base.feed.caught_up.wait()
        mesh = await self._unless_taken(self.mesh)
        if mesh != self.mesh:
            _log.warning("mesh kind=%s reason=%s", mesh.kind, mesh.reason)
            self.mesh = mesh
            self._base.facts_changed.set()
        self._loop.on_caught_up()
        self._sites.loop.on_caught_up()

    async def _unless_taken(self, mesh: Mesh) -> Mesh:
        """None where the host uses the cluster's range, once that is known: the host may be looked at
        before and after."""
        feed = self._base.feed
        known = feed.state.settings.network.range if feed.caught_up.is_set() else ""
        if not (mesh.has_addresses and known):
            return mesh
        there = await asyncio.to_thread(ranges.is_taken, known, *self._ours())
        if not there:
            return mesh
        reason = f"this host has {there}, which is in the cluster's {known}"
        return Mesh(MeshKind.NONE, reason=reason)

    @property
    def has_left(self) -> bool:
        return self._loop.has_left

    def on_removed(self) -> None:
        self._loop.on_removed()

    async def run(self, node: Node) -> None:
        """For ever. Nothing is done before the node has caught up, unless it hears that it was removed."""
        await self._loop.run(node.member_states)

    def loops(self, node: Node) -> Loops:
        own = {
            "network_begins": self._begin(),
            "names": self._resolver.run(),
            "path_probes": self._probes.run(),
        }
        return {**own, **self._sites.loops(node)}


async def inspect_host(network: Network, *, had_network: bool) -> Mesh:
    """Return what the host can do, and retry while the answer is in doubt.

    A timeout is always retried, because tasks placed meanwhile would stay outside the cluster's network.
    Other failures are retried if the host had the network, because leaving it would cut connections.
    """
    mesh = Mesh()
    for attempt in range(INSPECTIONS_MAX):
        if attempt:
            await asyncio.sleep(INSPECTION_PAUSE_S)
        try:
            mesh = await network.look()
        except Unavailable as error:
            _log.warning("mesh_unknown cause=%s", error)
            mesh = Mesh(MeshKind.ENGINE, reason=str(error))
            continue
        if mesh.has_addresses or not had_network:
            break
    return mesh


def engine_of(config: Config, env: Mapping[str, str]) -> str:
    return config.drivers.docker.host or env.get("DOCKER_HOST") or ENGINE_SOCKET


def why_none(config: Config, env: Mapping[str, str], has_made: Callable[[], bool]) -> Mesh | None:
    """Why this host's kernel is not even asked. `has_made`: it was in the network before, so that an engine
    that is away for a moment is no reason to leave. None: nothing is against it."""
    if config.network.enabled is Switch.OFF:
        return Mesh(MeshKind.NONE, reason='[network] enabled = "false" in its configuration')
    if config.drivers.docker.enabled is Switch.OFF:
        return Mesh(MeshKind.NONE, reason="it runs no containers")
    if config.insecure:
        return Mesh(MeshKind.ENGINE, reason="the cluster was made with --insecure")
    if is_loopback(config.bind.advertise or config.bind.address):
        return Mesh(
            MeshKind.ENGINE, reason="other hosts cannot reach it: it has a loopback address"
        )
    engine = engine_of(config, env)
    if not engine.startswith("unix://"):
        return Mesh(MeshKind.ENGINE, reason=f"its Docker Engine is at {engine}, not on this host")
    if not has_made() and not os.path.exists(engine.removeprefix("unix://")):
        return Mesh(MeshKind.NONE, reason=f"there is no Docker Engine at {engine}")
    return None
