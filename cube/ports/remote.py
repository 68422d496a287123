"""The interface for requests between nodes, other than gossip and Raft."""

from typing import Protocol

from cube.model.autoscaling import CpuSample
from cube.model.errors import Unavailable
from cube.model.ids import NodeId
from cube.ports.cluster import BootstrapView, JoinGrant, JoinRequest, LogRequest
from cube.ports.log import Progress
from cube.statemachine.divergence import Judged, StateDigest


class RemoteNodes(Protocol):
    """A client for other nodes, addressed by HTTP host:port.

    Every method has a timeout. Methods raise Unavailable if the peer is unreachable, is not ready
    or rejects the request. They raise `Redirected` if the request must go to another node.
    """

    async def join(self, address: str, request: JoinRequest) -> JoinGrant: ...

    async def remove_vote(self, address: str, node_id: NodeId) -> None:
        """Ask the leader to remove a voter.

        In addition to the usual errors, this may raise OutcomeUnknown.
        """
        ...

    async def transfer(self, address: str, node_id: NodeId | None) -> None:
        """Ask the leader to transfer leadership (see Peers.transfer).

        In addition to the usual errors, this may raise OutcomeUnknown.
        """
        ...

    async def progress(self, address: str) -> tuple[Progress, ...]: ...

    async def cpu_samples(self, address: str) -> tuple[CpuSample, ...]:
        """Return the CPU time of the peer's tasks in autoscaled groups."""
        ...

    async def heartbeat(
        self, address: str, node_id: NodeId, log_index: int, *, wants_lease: bool = False
    ) -> int | None:
        """Send a heartbeat, and also request a lease if `wants_lease` is True.

        Return the log index that this node must apply before using the lease, or None if no lease
        was requested or granted (see Peers.lease). `log_index` is the last entry that this node
        knows to be committed.
        """
        ...

    async def log(self, address: str, request: LogRequest) -> bytes:
        """Fetch committed log entries from the peer (see Log.feed), waiting up to `request.wait_ms`."""
        ...

    async def state(self, address: str) -> bytes:
        """Return the peer's state, including everything committed before this call.

        The format is that of cube.model.encoding.saved_state.
        """
        ...

    async def bootstrap(self, address: str) -> BootstrapView: ...

    async def close(self) -> None: ...


class NodeRemoved(Unavailable):
    """Raised when this node was permanently removed from the cluster.

    The host can rejoin only as a new node.
    """


class Redirected(Exception):
    """Raised when the request must be sent to the leader instead.

    `leader` is the leader's HTTP address as host:port.
    """

    def __init__(self, leader: str) -> None:
        super().__init__(f"ask {leader}")
        self.leader = leader


class ComparedState(Protocol):
    """This node's copy of the cluster state, whose digest the leader checks for divergence."""

    def own_digest(self) -> StateDigest | None: ...

    def record_verdict(self, leader: str, finding: Judged) -> None:
        """Record whether the leader found this node's state to differ from the other nodes' states.

        `leader` is the HTTP host:port of the leader that compared the digests.
        """
        ...
