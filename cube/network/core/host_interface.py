"""Protocols for managing one node's part of the task network.

tests/network runs the same contract tests against the fake and the real implementation.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Protocol

from cube.model.network.addressing import Firewall, Mesh
from cube.network.core.values import NodeNetwork


class Network(Protocol):
    """The interfaces, routes and rules of one node."""

    async def detect_capabilities(self) -> Mesh:
        """Return this host's network capabilities and the node's public key.

        This method changes nothing on the host. Raise Unavailable if the host is too slow to
        answer.
        """
        ...

    async def apply(self, wanted: NodeNetwork) -> None:
        """Configure interfaces, routes, tunnels and rules to match `wanted`.

        The configuration outlives this process, and open connections survive where they are still
        allowed. Calling this again with the same value repairs external changes. Raise Unavailable
        on failure.
        """
        ...

    async def take_down(self) -> None:
        """Remove the network from this host, after the node is removed or the network is disabled."""
        ...

    def on_external_change(self, call: Callable[[], None]) -> None:
        """Register a callback that runs on the event loop when other programs change the network."""
        ...


class PathProbe(Protocol):
    """An endpoint that sends probes as if it were a local task, and answers other nodes' probes."""

    interface: str  # the prefix of this node's interface names

    async def send(self, network: NodeNetwork, numbers: Collection[int]) -> None:
        """Send a probe to each of the nodes with the given numbers.

        This node's own number stands for the local resolver. Raise Unavailable if the probes cannot
        be sent.
        """
        ...

    def answered(self) -> set[int]:
        """Return the numbers of the nodes that have replied since the last send()."""
        ...

    async def suspected_firewall(self) -> Firewall:
        """Return the host firewall that may be dropping packets. Raise Unavailable on failure."""
        ...

    def close(self) -> None: ...
