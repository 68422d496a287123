"""Periodically test connectivity between tasks, to detect a firewall that cuts off a node."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable

from cube.model.cluster import ClusterState
from cube.model.diagnostics.path_faults import answers_probes
from cube.model.errors import Unavailable
from cube.model.network.addressing import UNREACHABLE_MAX, Firewall, PathReport
from cube.network.core.host_interface import PathProbe
from cube.network.core.probing import broken_paths, count_misses, next_targets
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
        network: Callable[[], NodeNetwork | None],
        state: Callable[[], ClusterState],
        on_change: Callable[[], None],
    ) -> None:
        self._probe = probe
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

    async def _send(self) -> tuple[int, set[int]] | None:
        """Start a round of probes.

        Return this node's number and the node numbers of all targets. Among the targets, this
        node's own number stands for the local DNS resolver.
        """
        network, state = self._network(), self._state()
        if network is None:
            self._probe.close()
            return None
        nodes = [state.nodes.get(peer.node_id) for peer in network.peers]
        peers = [node.number for node in nodes if node is not None and answers_probes(state, node)]
        self._turn += 1
        targets = {network.number, *next_targets(peers, self._misses, self._turn)}
        try:
            await self._probe.send(network, targets)
        except Unavailable as error:
            if str(error) != self._error:
                _log.warning("path_not_probed cause=%s", error)
            self._error = str(error)
            return None
        return network.number, targets

    async def _evaluate(self, own: int, probed: set[int]) -> PathReport:
        self._misses = count_misses(self._misses, probed, self._probe.answered())
        broken = broken_paths(self._misses)
        if not broken:
            return PathReport()
        firewall = Firewall.NONE
        with contextlib.suppress(Unavailable):
            firewall = await self._probe.suspected_firewall()
        peers = tuple(number for number in broken if number != own)[:UNREACHABLE_MAX]
        return PathReport(own in broken, peers, firewall, self._probe.interface)
