"""The network between tasks, of one node. tests/network holds fake and real to the same."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Protocol

from cube.model.network.addressing import Firewall, Mesh
from cube.network.core.values import NodeNetwork


class Network(Protocol):
    """The interfaces, routes and rules of one node."""

    async def look(self) -> Mesh:
        """What this host can do, and this node's public key; nothing is changed. Raises Unavailable if
        the host is too slow to tell."""
        ...

    async def apply(self, wanted: NodeNetwork) -> None:
        """Interfaces, routes, tunnels and rules are as wanted, and stay so when this process ends. What is
        open goes on where it may. Called again with the same value it mends what others have undone. Raises
        Unavailable."""
        ...

    async def take_down(self) -> None:
        """Nothing of it is left on this host: the node was removed, or the network switched off."""
        ...

    def on_disturbed(self, call: Callable[[], None]) -> None:
        """`call` is called, on the event loop, after others have changed what apply() made."""
        ...


class PathProbe(Protocol):
    """An endpoint that sends like a task of this node, and answers the probes of other nodes."""

    interface: str  # the prefix of this node's interface names

    async def send(self, network: NodeNetwork, numbers: Collection[int]) -> None:
        """Probe these nodes. This node's own number stands for its resolver. Raises Unavailable."""
        ...

    def answered(self) -> set[int]:
        """Return the numbers that have replied since the last send()."""
        ...

    async def suspected_firewall(self) -> Firewall:
        """Return the firewall of this host that may be dropping packets. Raises Unavailable."""
        ...

    def close(self) -> None: ...
