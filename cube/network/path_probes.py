"""Periodically test connectivity between tasks, to detect firewalls and narrow paths."""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Mapping

from cube.model.broken_paths import answers_probes
from cube.model.cluster import ClusterState, Node
from cube.model.errors import Unavailable
from cube.model.network.addressing import UNREACHABLE_MAX, Firewall, PathReport
from cube.network.core.host_interface import PathLimits, PathProbe
from cube.network.core.probing import PathMtu, broken_paths, count_misses, next_targets
from cube.network.core.values import NodeNetwork

ROUND_S = 4.0

_log = logging.getLogger(__name__)


class PathProbes:
    """A loop that probes the network paths between tasks.

    `report` is None while probing is impossible.
    """

    def __init__(
        self,
        probe: PathProbe,
        limits: PathLimits,
        network: Callable[[], NodeNetwork | None],
        state: Callable[[], ClusterState],
        on_change: Callable[[], None],
    ) -> None:
        self._probe = probe
        self._limits = limits
        self._limited: Mapping[int, int] | None = None  # the limits that are in force
        self._mtus: dict[int, PathMtu] = {}
        self._network = network
        self._state = state
        self._on_change = on_change
        self._misses: dict[int, int] = {}
        self._turn = 0
        self._error = ""
        self.report: PathReport | None = None

    async def run(self) -> None:
        try:
            while True:
                probed = await self._send()
                await asyncio.sleep(ROUND_S)
                report = None if probed is None else await self._evaluate(*probed)
                if report != self.report:
                    self.report = report
                    self._on_change()
        finally:
            self._probe.close()

    async def _send(self) -> tuple[NodeNetwork, dict[int, int]] | None:
        """Start a round of probes.

        Return the network, and the size of a full packet for each target's node number. The size is
        0 for a target that answers only small probes. This node's own number stands for the local
        DNS resolver.
        """
        network = self._network()
        state = self._state()
        if network is None:
            self._probe.close()
            return None
        if self._limited is None:
            self._limited = self._limits.path_limits()
            self._mtus = {number: PathMtu(limit) for number, limit in self._limited.items()}
        nodes = [state.nodes.get(peer.node_id) for peer in network.peers]
        peers = {node.number: node for node in nodes if node and answers_probes(state, node)}
        self._turn += 1
        searching = {number for number, mtu in self._mtus.items() if mtu.is_searching}
        targets = {network.number: 0}
        for number in next_targets(list(peers), {*self._misses, *searching}, self._turn):
            targets[number] = _full_bytes(network, peers[number])
        sizes = {n: self._mtus.get(n, PathMtu()).sizes(full) for n, full in targets.items()}
        try:
            await self._probe.send(network, sizes)
        except Unavailable as error:
            self._warn(error)
            return None
        return network, targets

    def _warn(self, error: Unavailable) -> None:
        if str(error) != self._error:
            _log.warning("path_not_probed cause=%s", error)
        self._error = str(error)

    async def _evaluate(self, network: NodeNetwork, probed: Mapping[int, int]) -> PathReport:
        answered = dict(self._probe.answered())
        self._misses = count_misses(self._misses, probed, answered)
        for number, full in probed.items():
            mtu = self._mtus.get(number, PathMtu())
            self._mtus[number] = mtu.after(answered.get(number, 0), full)
        mtus = tuple(sorted((await self._limit_paths(network)).items()))[:UNREACHABLE_MAX]
        broken = broken_paths(self._misses)
        if not broken:
            return PathReport(mtus=mtus)
        firewall = Firewall.NONE
        with contextlib.suppress(Unavailable):
            firewall = await self._probe.suspected_firewall()
        own = network.number
        peers = tuple(number for number in broken if number != own)[:UNREACHABLE_MAX]
        return PathReport(own in broken, peers, firewall, self._probe.interface, mtus)

    async def _limit_paths(self, network: NodeNetwork) -> dict[int, int]:
        """Limit each route to what its path and its node can take. Return the narrow paths' MTUs."""
        limits = {}
        narrow = {}
        nodes = self._state().nodes
        for peer in network.peers:
            node = nodes.get(peer.node_id)
            mtu = network.mtu if node is None else _full_bytes(network, node)
            found = self._mtus.get(peer.number)
            if found is not None and 0 < found.limit_bytes < mtu:
                mtu = narrow[peer.number] = found.limit_bytes
            if mtu < network.mtu:
                limits[peer.number] = mtu
        if limits != self._limited:
            try:
                await self._limits.limit_paths(limits)
            except Unavailable as error:
                self._warn(error)
            else:
                _log.info("path_mtus by_node_number=%s", limits)
                self._limited = limits
        return narrow


def _full_bytes(network: NodeNetwork, peer: Node) -> int:
    return min(network.mtu, peer.facts.mesh.mtu or network.mtu)
