"""Simulates cube.ports.remote.RemoteNodes by calling other agents as the internal API does."""

from collections.abc import Awaitable, Callable
from typing import Protocol

import cube
from cube.agent.cluster_view import ClusterView
from cube.agent.peers import PeerRequestHandler
from cube.api.handlers.cluster.raft_snapshot import encoded
from cube.cluster.adapters.http_peers import (
    CPU_SAMPLES_TIMEOUT_S,
    HEARTBEAT_TIMEOUT_S,
    JOIN_TIMEOUT_S,
    LOG_LATE_S,
    PROGRESS_TIMEOUT_S,
    STATE_IDLE_TIMEOUT_S,
    VOTE_TIMEOUT_S,
)
from cube.cluster.cluster_clock import ClusterClock
from cube.cluster.state_digests import StateDigests
from cube.model.autoscaling import CpuSample
from cube.model.encoding.saved_state import encode_head
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.ids import NodeId
from cube.ports.cluster import BootstrapView, JoinGrant, JoinRequest, LogRequest
from cube.ports.log import Progress, RaftRole
from cube.ports.remote import Redirected
from tests.simulation.network import Network, host_of


class PeerAgent(Protocol):
    """The interface that an agent exposes to other agents."""

    peer_handler: PeerRequestHandler
    view: ClusterView


class Peers:
    """A simulated client for calling other nodes. `agents` holds the running agents, by host."""

    def __init__(
        self,
        network: Network,
        agents: dict[str, PeerAgent],
        host: str,
        clock: ClusterClock,
        digests: StateDigests,
    ) -> None:
        self._network = network
        self._agents = agents
        self._host = host
        self._clock = clock
        self._digests = digests

    async def _ask[T](
        self,
        address: str,
        answer: Callable[[PeerRequestHandler], Awaitable[T]],
        timeout_s: float,
        late: type[Unavailable | OutcomeUnknown] = Unavailable,
        *,
        is_for_leader: bool = True,
    ) -> T:
        async def serve() -> T:
            agent = self._agents[host_of(address)]
            try:
                return await answer(agent.peer_handler)
            except Unavailable:
                leader = agent.peer_handler.leader_http()
                if (
                    not is_for_leader
                    or leader is None
                    or agent.view.log_status().role is RaftRole.LEADER
                ):
                    raise
                raise Redirected(leader) from None

        return await self._network.ask(self._host, address, serve, timeout_s, late)

    async def join(self, address: str, request: JoinRequest) -> JoinGrant:
        return await self._ask(address, lambda handler: handler.join(request), JOIN_TIMEOUT_S)

    async def remove_vote(self, address: str, node_id: NodeId) -> None:
        await self._ask(
            address, lambda handler: handler.remove_vote(node_id), VOTE_TIMEOUT_S, OutcomeUnknown
        )

    async def transfer(self, address: str, node_id: NodeId | None) -> None:
        await self._ask(
            address, lambda handler: handler.transfer(node_id), VOTE_TIMEOUT_S, OutcomeUnknown
        )

    async def progress(self, address: str) -> tuple[Progress, ...]:
        async def answer(handler: PeerRequestHandler) -> tuple[Progress, ...]:
            return handler.progress()

        return await self._ask(address, answer, PROGRESS_TIMEOUT_S)

    async def cpu_samples(self, address: str) -> tuple[CpuSample, ...]:
        return await self._ask(
            address,
            lambda handler: handler.cpu_samples(),
            CPU_SAMPLES_TIMEOUT_S,
            is_for_leader=False,
        )

    async def heartbeat(
        self, address: str, node_id: NodeId, log_index: int, *, wants_lease: bool = False
    ) -> int | None:
        clock_ms, digest = self._clock.own_ms(), self._digests.own_digest()

        async def answer(handler: PeerRequestHandler) -> tuple[int | None, object, int | None]:
            if not handler.heartbeat(node_id, log_index):
                raise Unavailable("this node is not the leader")
            off_ms = handler.clock_off_ms(node_id, clock_ms)
            finding = handler.check_state_digest(node_id, digest)
            return off_ms, finding, await handler.lease(node_id) if wants_lease else None

        off_ms, finding, lease = await self._ask(address, answer, HEARTBEAT_TIMEOUT_S)
        if finding is not None:
            self._digests.record_verdict(address, finding)  # type: ignore[arg-type]
        if off_ms is not None:
            self._clock.set_offset(off_ms)
        return lease

    async def log(self, address: str, request: LogRequest) -> bytes:
        silence_s = request.wait_ms / 1000 + LOG_LATE_S
        return await self._ask(
            address, lambda handler: handler.log(request), silence_s, is_for_leader=False
        )

    async def state(self, address: str) -> bytes:
        async def serve() -> bytes:
            view = self._agents[host_of(address)].view
            await view.barrier(5_000)
            header, pieces = encoded(view.state(), 0, cube.__version__)
            return encode_head(header) + b"".join(pieces)

        return await self._network.ask(self._host, address, serve, STATE_IDLE_TIMEOUT_S)

    async def bootstrap(self, address: str) -> BootstrapView:
        async def answer(handler: PeerRequestHandler) -> BootstrapView:
            return handler.bootstrap()

        return await self._ask(address, answer, JOIN_TIMEOUT_S, is_for_leader=False)

    async def close(self) -> None:
        pass
