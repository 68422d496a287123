"""Handle HTTP requests from other nodes for joining, log replication, heartbeats and bootstrap."""

from collections.abc import Callable

import msgspec

from cube.agent.cluster_view import ClusterView
from cube.cluster.state_digests import StateDigests
from cube.model.autoscaling import CpuSample
from cube.model.errors import BadPacket, Unavailable
from cube.model.ids import NodeId
from cube.ports.cluster import BootstrapView, JoinGrant, JoinRequest, LogRequest
from cube.ports.log import LEARNERS_MAX, Log, Progress, RaftRole
from cube.ports.remote import NodeRemoved, Redirected
from cube.ports.trust import (
    CallBackReport,
    CallBackRequest,
    EnrolGrant,
    EnrolRefusal,
    EnrolRequest,
    RefusalCode,
    bootstrap_purpose,
)
from cube.statemachine.divergence import Judged, StateDigest
from cube.trust.joining.call_back import CallBackService
from cube.trust.joining.certificates import EnrolmentService


class PeerRequestHandler:
    """The handler for requests from other nodes, which implements ports.cluster.Peers.

    Requests that need cluster membership raise Unavailable until this node has joined.
    """

    def __init__(
        self,
        *,
        cluster: ClusterView,
        bootstrap_view: Callable[[], BootstrapView],
        gossip_address: str,
        enrolment: EnrolmentService,
        seal_shared: Callable[[str, bytes], bytes] | None,
        digests: StateDigests,
        take_key: Callable[[bytes], None],
        call_backs: CallBackService | None = None,
    ) -> None:
        """Create the handler.

        `seal_shared(purpose, secret)` encrypts data for hosts that have the same secret file. Pass
        None if this host has no secret file. `take_key` accepts a new cluster key from another node
        (see CaRotations.take). `call_backs` is None if hosts join without a token.
        """
        self._cluster = cluster
        self._bootstrap_view = bootstrap_view
        self._gossip_address = gossip_address
        self._enrolment = enrolment
        self._seal_shared = seal_shared
        self._digests = digests
        self._take_key = take_key
        self._call_backs = call_backs

    def _log_as_leader(self) -> Log:
        log = self._cluster.node.log
        if not log.status().leads:
            raise Unavailable("this node is not the leader")
        return log

    def _reject_taken_address(self, request: JoinRequest) -> None:
        """Raise Unavailable if the Raft address already belongs to another node.

        A node that has lost its disk counts as a new node. It lacks the old node's log, so it must
        not inherit the old node's vote.
        """
        for node in self._cluster.state().nodes.values():
            if node.facts.raft_address == request.raft_address and node.id != request.node_id:
                raise Unavailable(
                    f"Raft address {request.raft_address} belongs to node {node.name}; "
                    "give the new node another port, or remove the old one first"
                )

    async def join(self, request: JoinRequest) -> JoinGrant:
        log = self._log_as_leader()
        state = self._cluster.state()
        if not state.cluster_id:
            raise Unavailable("this cluster is still being created")
        self._reject_taken_address(request)
        voters = tuple(sorted(voter.address for voter in log.status().voters))
        name = self._name_for(request)
        if name in voters:
            # The address belongs to a voter that never registered. A joining node has no log, so
            # that voter must have lost its disk.
            raise Unavailable(
                f"Raft address {request.raft_address} already belongs to a voter; give the new node "
                "another port"
            )
        if len(state.nodes) - len(voters) >= LEARNERS_MAX:
            raise Unavailable(
                f"the cluster already has {LEARNERS_MAX} non-voting nodes, which is the limit"
            )
        return JoinGrant(
            cluster_id=state.cluster_id,
            cluster_name=state.cluster_name,
            voters=voters,
            gossip_seeds=self._gossip_seeds(),
            lineage=log.status().lineage,
            raft_name="" if name == request.raft_address else name,
            level=state.level,
        )

    def _gossip_seeds(self) -> tuple[str, ...]:
        """Return the gossip addresses of this node and all known nodes, for a new node to contact."""
        known = {node.facts.gossip_address for node in self._cluster.state().nodes.values()}
        return (self._gossip_address, *sorted(known - {self._gossip_address}))

    def _name_for(self, request: JoinRequest) -> str:
        """Return the joining node's Raft member name (NodeFacts.member).

        The name is normally the node's Raft address. If that name is taken, the node's id is
        appended.
        """
        nodes = self._cluster.state().nodes
        address = request.raft_address
        if request.node_id in nodes:
            return nodes[request.node_id].facts.member
        is_taken = any(node.facts.member == address for node in nodes.values())
        return f"{address}#{request.node_id}" if is_taken else address

    async def remove_vote(self, node_id: NodeId) -> None:
        self._log_as_leader()
        await self._cluster.node.voter_loop.remove_vote(node_id)

    async def transfer(self, node_id: NodeId | None) -> None:
        self._log_as_leader()
        await self._cluster.node.voter_loop.transfer(node_id)

    async def cpu_samples(self) -> tuple[CpuSample, ...]:
        return await self._cluster.node.cpu_samples()

    def progress(self) -> tuple[Progress, ...]:
        self._log_as_leader()
        return self._cluster.node.voter_loop.progress_here()

    def leader_http(self) -> str | None:
        return self._cluster.leader_http()

    def heartbeat(self, node_id: NodeId, log_index: int | None) -> bool:
        node = self._cluster.node
        # Record the sender's log index even if the leader loop keeps crashing, so that another node
        # can become a voter and take over as leader.
        if log_index is not None:
            node.voter_loop.note(node_id, log_index)
        return node.leader_loop.heartbeat(node_id)

    def clock_off_ms(self, node_id: NodeId, clock_ms: int) -> int | None:
        return self._cluster.node.leader_loop.clock.record_clock(node_id, clock_ms)

    def check_state_digest(self, node_id: NodeId, digest: StateDigest | None) -> Judged | None:
        return self._digests.record_digest(node_id, digest)

    async def lease(self, node_id: NodeId) -> int | None:
        return await self._cluster.node.leader_loop.lease(node_id)

    async def log(self, request: LogRequest) -> bytes:
        if request.node_id == self._cluster.node_id():
            # This node's own request was redirected back to it. Answering the request would falsely
            # confirm that this node is still a cluster member.
            raise Unavailable("this node's request was redirected back to itself")
        log = self._cluster.node.log
        state = self._cluster.state()
        is_known = request.node_id in state.nodes or state.index < request.position.index
        if state.trust.is_removed(request.node_id) or (request.was_member and not is_known):
            raise NodeRemoved(
                "this node was removed from this cluster; "
                "to join again, it needs an empty data directory"
            )
        if log.status().role is RaftRole.LEARNER:
            leader = self._cluster.leader_http()
            if leader is not None:
                raise Redirected(leader)
            raise Unavailable("this node is not a voter")
        return await log.feed(request.position, request.wait_ms)

    def bootstrap(self) -> BootstrapView:
        return self._bootstrap_view()

    def bootstrap_sealed(self, nonce: str) -> bytes:
        if self._seal_shared is None:
            raise Unavailable("this node has no [cluster] secret_file")
        view = msgspec.json.encode(self._bootstrap_view())
        return self._seal_shared(bootstrap_purpose(nonce), view)

    def ca(self) -> str:
        return self._enrolment.ca()

    async def enrol(self, host: str, request: EnrolRequest) -> EnrolGrant | EnrolRefusal:
        return await self._enrolment.enrol(host, request)

    async def call_back(self, host: str, request: CallBackRequest) -> CallBackReport | EnrolRefusal:
        if self._call_backs is None:
            return EnrolRefusal(RefusalCode.INVALID, "this cluster runs with --insecure")
        return await self._call_backs.call_back(host, request)

    def take_cluster_key(self, key: bytes) -> None:
        try:
            self._take_key(key)
        except BadPacket as error:
            raise Unavailable(
                f"the cluster key does not match the announced key: {error}"
            ) from None
