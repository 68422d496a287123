"""From the cluster's state to this host's kernel: the network between tasks, as one node has it."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from typing import Protocol

import msgspec

from cube.asyncutil.timeouts import within
from cube.cluster.state_feed import States
from cube.model.cluster import ClusterState
from cube.model.errors import DriverFailed, Unavailable
from cube.model.ids import NodeId
from cube.model.job import Protocol as PortProtocol
from cube.network.core.host_interface import Network
from cube.network.core.plan import Planner
from cube.network.core.values import NodeNetwork

TOGETHER_S = 0.05  # after one change, the next ones wait so long and are one transaction
LOOK_S = 0.25  # how often gossip is asked whom it suspects
RETRY_S, RETRY_MAX_S = 0.5, 30.0  # after a failure; it doubles
STANDS_S = 20.0  # so long a task waits for its network; then it is tried again as after any failure
EVERYWHERE = "0.0.0.0"
SILENT = ("suspect", "dead")

Port = tuple[PortProtocol, int]

_log = logging.getLogger(__name__)


class PortHolder(Protocol):
    """Ports of this host that rules lead away from whoever listens there."""

    def hold(
        self, wanted: frozenset[Port], at_loopback: Mapping[Port, frozenset[str]] | None = None
    ) -> frozenset[Port]:
        """Reserve these ports, release all others, and return those that another program has.

        The ports of `wanted` that are also in `at_loopback` are reserved only at the addresses there.
        """
        ...

    def is_used_elsewhere(self, port: Port) -> bool:
        """Return whether a program has the port at one address that is not the node's own."""
        ...

    async def user_of(self, host: str, port: int, protocol: PortProtocol) -> str:
        """As cube.ports.host_ports.HostPorts has it."""
        ...


class NetworkLoop:
    """Owner of the node's Network. `wanted` is the newest plan, from which names are answered too."""

    def __init__(
        self,
        node_id: NodeId,
        network: Network,
        states: States,
        holder: PortHolder,
        on_ports_taken: Callable[[], None] = lambda: None,
    ) -> None:
        """`on_ports_taken`: `ports_taken` are others."""
        self._node_id = node_id
        self._network = network
        self._states = states
        self._holder = holder
        self._planner = Planner(node_id)
        self._suspects: frozenset[NodeId] = frozenset()
        self._may_begin = asyncio.Event()
        self._disturbed = asyncio.Event()
        self._is_first = True
        self._is_removed = False
        self._is_sure = False  # that `real` is so: the last attempt came to its end
        self._came = asyncio.Event()  # replaced whenever `real` changes
        self._refusal = ""
        self.wanted: NodeNetwork | None = None
        self.real: NodeNetwork | None = None
        # Somebody else's, so left out here: with the program's name, or nothing.
        self.ports_taken: dict[Port, str] = {}
        self._on_ports_taken = on_ports_taken

    def on_caught_up(self) -> None:
        """The state is to be relied on: until then everything stays as the last agent left it."""
        self._may_begin.set()

    def on_removed(self) -> None:
        """The cluster has this node no more: nothing of its network stays, whatever the last state said."""
        self._is_removed = True
        self._may_begin.set()

    @property
    def has_left(self) -> bool:
        """Nothing of the network is on this host, as far as this agent has looked."""
        return self.real is None and not self._is_first

    async def run(self, gossip: Callable[[], Mapping[NodeId, str]]) -> None:
        """Whatever the state says is real soon after; and again after others have undone it. `gossip`: what
        it finds of each node (MemberList.states)."""
        await self._may_begin.wait()
        pause_s = RETRY_S
        while True:
            state = self._states.state
            try:
                await self._follow(state, gossip())
            except Unavailable as error:
                if str(error) != self._refusal:
                    _log.warning("network_failed cause=%s", error)
                self._refusal = str(error)
                await asyncio.sleep(pause_s)
                pause_s = min(pause_s * 2, RETRY_MAX_S)
                continue
            if self._refusal:
                _log.info("network_restored")
            self._refusal = ""
            pause_s = RETRY_S
            await asyncio.sleep(TOGETHER_S)
            await self._news(state)

    async def _news(self, state: ClusterState) -> None:
        """There may be something to do."""
        if self._disturbed.is_set():
            return
        disturbed = asyncio.create_task(self._disturbed.wait())
        changed = asyncio.create_task(within(LOOK_S, self._states.changed(state.index)))
        try:
            await asyncio.wait({disturbed, changed}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            disturbed.cancel()
            changed.cancel()

    async def _follow(self, state: ClusterState, found: Mapping[NodeId, str]) -> None:
        """Raises Unavailable."""
        silent = frozenset(
            id_ for id_, word in found.items() if word in SILENT and not _is_restarting(state, id_)
        )
        if silent != self._suspects:  # the planner compares by identity
            self._suspects = silent
        wanted = None if self._is_removed else self._planner.plan(state, self._suspects)
        if wanted is None:
            await self._leave(state)
            return
        self.wanted = wanted
        wanted = await self._without_taken(wanted)
        if self._disturbed.is_set():
            self._disturbed.clear()  # before: what others undo meanwhile is mended next time
            self._is_sure = False
            _log.info("network_disturbed")
        if wanted == self.real and self._is_sure:
            return
        self._is_sure = False
        await self._network.apply(wanted)
        if self.real is None:
            self._network.on_disturbed(self._disturbed.set)
        self._is_sure = True
        self._set_real(wanted)

    async def _leave(self, state: ClusterState) -> None:
        """This node takes no part, or no longer. Tasks that have addresses keep their network."""
        if self.has_left or (state.task_numbers.get(self._node_id) and not self._is_removed):
            return
        await self._network.take_down()  # an agent before this one may have made it
        self._is_first = False
        if self.real is not None:
            _log.info("network_left")
        _ = self._holder.hold(frozenset())
        self.wanted = None
        self._set_real(None)

    def _set_real(self, real: NodeNetwork | None) -> None:
        self.real = real
        event, self._came = self._came, asyncio.Event()
        event.set()

    async def _without_taken(self, wanted: NodeNetwork) -> NodeNetwork:
        """Where sshd has port 22, a rule for it would lock people out: it is left out."""
        ports = {(one.protocol, one.port) for one in wanted.published}
        ports |= {(one.protocol, one.port) for one in wanted.host_ports}
        shared = ports.intersection(wanted.process_ports)  # a task of ours listens there itself
        awaited = ports.intersection(
            wanted.awaited_ports
        )  # holding them would fail the task's start
        ports -= shared | awaited
        loopback: dict[Port, frozenset[str]] = {}
        for one in wanted.loopback_ports:
            if (key := (one.protocol, one.port)) not in ports:
                loopback[key] = loopback.get(key, frozenset()) | {one.address}
        taken = self._holder.hold(frozenset(ports | loopback.keys()), loopback)
        # The task's port was tested at the node's address, but a rule takes it at every address.
        taken |= {port for port in shared if self._holder.is_used_elsewhere(port)}
        taken |= {port for port in sorted(awaited) if await self._program_at(port)}
        if taken != self.ports_taken.keys():
            for protocol, port in sorted(taken - self.ports_taken.keys()):
                _log.warning("port_taken protocol=%s port=%d: not published here", protocol, port)
            self.ports_taken = {port: await self._program_at(port) for port in sorted(taken)}
            self._on_ports_taken()
        if not taken:
            return wanted
        return msgspec.structs.replace(
            wanted,
            published=tuple(p for p in wanted.published if (p.protocol, p.port) not in taken),
            host_ports=tuple(p for p in wanted.host_ports if (p.protocol, p.port) not in taken),
            loopback_ports=tuple(
                p for p in wanted.loopback_ports if (p.protocol, p.port) not in taken
            ),
        )

    async def _program_at(self, port: Port) -> str:
        """Its name alone: it may be started again, with another pid."""
        user = await self._holder.user_of(EVERYWHERE, port[1], port[0])
        return user.partition(" (pid ")[0]

    async def changed(self, real: NodeNetwork | None) -> NodeNetwork | None:
        """What is real, as soon as it is another than this."""
        while self.real is real:
            await self._came.wait()
        return self.real

    async def stands_for(self, address: str) -> None:
        """The task that has this address can reach others, and they it. Raises DriverFailed."""
        try:
            async with asyncio.timeout(STANDS_S):
                while self.real is None or address not in self.real.clients:
                    await self._came.wait()
        except TimeoutError:
            cause = f": {self._refusal}" if self._refusal else ""
            raise DriverFailed(
                "network_not_ready",
                f"the network between tasks is not ready{cause}",
                transient=True,
            ) from None


def _is_restarting(state: ClusterState, node_id: NodeId) -> bool:
    """Its tasks go on without its agent."""
    node = state.nodes.get(node_id)
    return node is not None and node.restarting_until_ms != 0
