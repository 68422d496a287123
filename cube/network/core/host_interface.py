"""Protocols for managing one node's part of the task network.

tests/network runs the same contract tests against the fake and the real implementation.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Protocol

from cube.model.ids import TaskId
from cube.model.network.addressing import Firewall, Mesh
from cube.model.network.egress import Refused
from cube.network.core.values import AgentPort, NodeNetwork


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


class Egress(Protocol):
    """The egress rules for containers on the engine's bridges. Methods may raise Unavailable."""

    def mac_address(self, task_id: TaskId) -> str:
        """Return the MAC address by which the rules recognise the task's container."""
        ...

    async def apply(self, agents: Collection[AgentPort], metadata_users: Iterable[TaskId]) -> None:
        """Replace the rules. They outlive this process."""
        ...

    async def is_applied(self) -> bool: ...

    def watch(self, call: Callable[[], None]) -> AbstractContextManager[object]:
        """Return a context in which `call` runs whenever the rules may have been removed."""
        ...

    async def refusals(self, number: int, tasks: Iterable[TaskId]) -> set[tuple[TaskId, Refused]]:
        """Return the tasks' recent refusals, also in the network of the node with this number."""
        ...


class PathLimits(Protocol):
    """The MTUs of the routes to nodes that full-size packets do not reach, by node number."""

    def path_limits(self) -> Mapping[int, int]:
        """Return the limits. They outlive this process."""
        ...

    async def limit_paths(self, limits: Mapping[int, int]) -> None:
        """Replace the limits, which do not apply to probes. Raise Unavailable on failure."""
        ...


class PathProbe(Protocol):
    """An endpoint that sends probes as if it were a local task, and answers other nodes' probes."""

    interface: str  # the prefix of this node's interface names

    async def send(self, network: NodeNetwork, sizes: Mapping[int, Sequence[int]]) -> None:
        """Send IP packets of the given sizes to the nodes with the given numbers.

        This node's own number stands for the local resolver. A size of 0 asks for a probe without
        padding. Raise Unavailable if the probes cannot be sent.
        """
        ...

    def answered(self) -> Mapping[int, int]:
        """Return the size of the largest probe that each node has answered since the last send()."""
        ...

    async def suspected_firewall(self) -> Firewall:
        """Return the host firewall that may be dropping packets. Raise Unavailable on failure."""
        ...

    def close(self) -> None: ...
