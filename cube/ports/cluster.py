"""The interfaces through which the API accesses its node.

The agent implements these interfaces, and tests replace them with fakes.
"""

from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Protocol

import msgspec

from cube.model.autoscaling import CpuSample
from cube.model.cluster import ClusterState
from cube.model.cluster_warnings import Topic, WarningText
from cube.model.commands import (
    BeginCaRotation,
    Body,
    InstallGossipKey,
    SetDrain,
    SubmitJob,
    TaskReport,
)
from cube.model.diagnostics.dry_run import DryRun
from cube.model.diagnostics.explain import Explanation
from cube.model.diagnostics.forecast import ExternalImage, Forecast, Surroundings
from cube.model.encoding.saved_state import SavedHeader
from cube.model.events import Event
from cube.model.ids import CommandId, NodeId, TaskId
from cube.model.launch import LogChunk, TaskStats
from cube.model.network.egress import Refused
from cube.model.outcome import Outcome
from cube.model.security.audit import AuditNote
from cube.model.security.trust import ApiToken, JoinToken
from cube.model.sessions import ExecCaller, ExecOrder
from cube.model.task import Task
from cube.ports.failures import LocalFailures
from cube.ports.log import LogPosition, LogStatus, Progress
from cube.ports.node_gc import NodeGc
from cube.ports.session import Session
from cube.ports.task_sockets import Endpoint
from cube.ports.trust import CallBackReport, CallBackRequest, EnrolGrant, EnrolRefusal, EnrolRequest
from cube.statemachine.divergence import Judged, StateDigest


class MemberStats(msgspec.Struct, frozen=True, kw_only=True):
    """Metrics that a node measures and shares through gossip.

    The values are a few seconds old. They cover the whole host, not just the resources that Cube
    uses.
    """

    cpu_percent: float = 0.0  # across all cores
    cpu_cores: int = 0
    load_1m: float = 0.0
    memory_total_bytes: int = 0
    memory_used_bytes: int = 0
    disk_total_bytes: int = 0
    disk_used_bytes: int = 0
    applied_index: int = 0
    clock_off_ms: int = 0  # how far the node's wall clock is ahead of most other nodes' clocks
    failing: str = ""  # the agent components that keep crashing, and why; empty if there are none
    backup_at_ms: int = 0  # time of the newest backup known to the node
    backup_fault: str = ""  # why the node cannot write backups, and how to fix the problem


class MemberView(msgspec.Struct, frozen=True, kw_only=True):
    """A gossip member, which may be this node. `state` is alive, suspect, dead or left."""

    node_id: NodeId
    name: str
    state: str
    incarnation: int
    gossip_address: str
    http_address: str
    raft_address: str
    last_seen_ms: int  # local wall clock; 0 if never seen
    stats: MemberStats | None
    lineage: str = ""  # identifies the log's history after a recovery or restore; see LogStatus
    # permanent Raft member name (NodeFacts.member); empty if it equals the Raft address
    raft_name: str = ""


def failing(members: Iterable[MemberView]) -> list[str]:
    """Return a warning for each live agent in which a component keeps crashing."""
    return [
        f"an agent component on {member.name} keeps failing: {member.stats.failing}"
        for member in members
        if member.state == "alive" and member.stats is not None and member.stats.failing
    ]


def silent_voters(
    status: LogStatus, members: Sequence[MemberView], own_name: str
) -> tuple[str, ...]:
    """Return the voters that gossip does not report as alive.

    `own_name` is this node's Raft member name (NodeFacts.member).
    """
    alive = (member for member in members if member.state == "alive")
    responding = {member.raft_name or member.raft_address for member in alive} | {own_name}
    return tuple(voter.address for voter in status.voters if voter.address not in responding)


class AppliedEvents(msgspec.Struct, frozen=True):
    """The events of one applied log entry, and the actor who issued its command.

    Events are numbered from 0 within an entry, and their SSE ids are `index.number`.
    """

    index: int
    at_ms: int
    events: tuple[Event, ...]
    actor: str = ""


class Proposed(msgspec.Struct, frozen=True):
    outcome: Outcome
    # commit index (for a retry, that of the original command); 0 if rejected before reaching the
    # log
    index: int


class Cluster(Protocol):
    """One node's view of the cluster. Reads use the local replica and writes go through the log."""

    def state(self) -> ClusterState:
        """Return the newest state applied on this node. Its index never decreases."""
        ...

    async def propose(
        self,
        body: Body,
        *,
        actor: str,
        command_id: CommandId | None = None,
        digest: str = "",
        notes: tuple[AuditNote, ...] = (),
    ) -> Proposed:
        """Commit a command and wait until it is applied on this node.

        The command is retried with the same id until write_timeout expires. Raise Unavailable if
        the command was not committed, and OutcomeUnknown if it may have been. `command_id` defaults
        to a random id. See Command for `notes`.
        """
        ...

    async def wait_index(self, index: int, timeout_ms: int) -> bool:
        """Wait until this node has applied `index` and return True, or return False on timeout."""
        ...

    async def barrier(self, timeout_ms: int) -> int:
        """Wait for all committed entries, as Log.barrier does. Raise Unavailable on failure."""
        ...

    def log_status(self) -> LogStatus: ...

    async def transfer_leadership(self, to: NodeId | None) -> None:
        """Transfer leadership, and wait until this node knows the new leader.

        Unlike Peers.transfer, this method can be called on any node.
        """
        ...

    async def progress(self) -> tuple[Progress, ...]:
        """Return the replication progress that the leader reports (see Log.progress).

        This method can be called on any node. Raise Unavailable on failure.
        """
        ...

    async def remove_vote(self, node_id: NodeId) -> None:
        """Remove a node from the set of voters.

        Unlike Peers.remove_vote, this method can be called on any node.
        """
        ...

    def warnings(self) -> tuple[str, ...]:
        """Return warnings for the operator about the cluster problems that this node can detect."""
        ...

    def warnings_by_topic(self) -> Mapping[Topic, Sequence[WarningText]]:
        """Return the warnings that become findings, grouped by what they are about."""
        ...

    def own_reports(self) -> tuple[TaskReport, ...]:
        """Return the status of each of this node's tasks that the state does not reflect yet."""
        ...

    def node_id(self) -> NodeId:
        """Return this node's id."""
        ...

    def members(self) -> Sequence[MemberView]: ...

    @property
    def local_tasks(self) -> LocalTasks:
        """Return this node's tasks. Raise Unavailable until the node has joined a cluster."""
        ...

    @property
    def failures(self) -> LocalFailures:
        """Return this node's failed attempts. Raise Unavailable until the node has joined a cluster."""
        ...

    @property
    def node_gc(self) -> NodeGc:
        """Return this node's garbage collector. Raise Unavailable until the node has joined a cluster."""
        ...

    def joined(self) -> str | None:
        """Return the message for 503 responses, or None once this node has joined a cluster."""
        ...

    def joined_hint(self) -> str:
        """Return advice for the operator if this node cannot join without help, or "" otherwise."""
        ...

    def events_since(self, index: int, number: int) -> list[AppliedEvents] | None:
        """Return the retained log entries that have events after the given position, oldest first.

        The position is event `number` of the entry at `index`. That entry is included in full if it
        has later events. Return None if the position is too old or unknown to this node.
        """
        ...

    def events_kept(self) -> list[AppliedEvents]:
        """Return all retained entries that have events, oldest first."""
        ...

    def explain(self, state: ClusterState, job: str) -> list[Explanation]:
        """Explain why the job's tasks are not running as desired.

        Return an empty list if nothing is wrong. The result is computed locally from the given
        state.
        """
        ...

    async def why(self, state: ClusterState, job: str) -> list[Explanation]:
        """Return the result of `explain`, with suggested fixes for unplaced tasks.

        Each suggestion is a single change that was verified to allow placement. The work is done
        locally, off the event loop. Raise Unavailable on failure.
        """
        ...

    async def dry_run(self, state: ClusterState, body: SubmitJob | SetDrain) -> DryRun:
        """Predict the command's effect without changing the state.

        Dry runs are computed locally, one at a time and off the event loop. Raise Unavailable on
        failure.
        """
        ...

    async def forecast(
        self, state: ClusterState, surroundings: Surroundings, only: NodeId | None = None
    ) -> Forecast:
        """Predict the effects of losing each host, or `only` that one, off the event loop."""
        ...

    async def forecast_job(
        self, state: ClusterState, surroundings: Surroundings, name: str, submit: SubmitJob | None
    ) -> Forecast:
        """Predict one job's fate after its rollout, if one of the hosts that it needs is lost."""
        ...


def not_ready(cluster: Cluster) -> str | None:
    """Return the reason why this node is not ready, or None if it is ready."""
    message = cluster.joined()
    if message is not None:
        return message
    status = cluster.log_status()
    if not status.ready:
        return "this node is still applying its log"
    if status.leader is None:
        return "this node has no contact with a leader"
    own_id = cluster.node_id()
    return next(iter(failing(m for m in cluster.members() if m.node_id == own_id)), None)


class CheckAnswer(msgspec.Struct, frozen=True):
    """The result of a health check, with a message such as `200 OK in 4ms` or an error.

    `is_healthy` is None if the check could not be run. `at_ms` uses the node's wall clock.
    """

    is_healthy: bool | None
    message: str
    at_ms: int


class PastStats(msgspec.Struct, frozen=True):
    """A past sample of the resource usage of one task attempt."""

    attempt: int
    stats: TaskStats


class LocalTasks(Protocol):
    """Access to this node's own tasks, for requests that only a task's own node can serve."""

    def logs(
        self, task: Task, *, streams: tuple[str, ...], tail: int | None, since_ms: int, follow: bool
    ) -> AsyncIterator[LogChunk]:
        """Stream the task's output, as Driver.logs does. Raise DriverFailed on failure."""
        ...

    async def stats(self, task: Task) -> TaskStats:
        """Return the task's resource usage, as Driver.stats does."""
        ...

    def past_stats(self, task: Task) -> tuple[PastStats, ...]:
        """Return this node's resource usage samples from the last ten minutes, oldest first."""
        ...

    async def refusals(self, tasks: Sequence[TaskId]) -> set[tuple[TaskId, Refused]]:
        """Return the destinations that the egress rules refused these tasks in the last hour."""
        ...

    def last_answer(self, task: Task, check: str) -> CheckAnswer | None:
        """Return the health check's latest result for the running attempt.

        Return None if there is no result yet.
        """
        ...

    async def signal(self, task: Task, name: str, actor: str) -> None:
        """Send a signal to the task, as Driver.signal does, and log the action on behalf of `actor`."""
        ...

    def exec(
        self, task: Task, order: ExecOrder, caller: ExecCaller
    ) -> AbstractAsyncContextManager[Session]:
        """Open an exec session in the task, log the session immediately and report it to the cluster.

        Raise DriverFailed on failure, for example with the code "too_many_sessions".
        """
        ...

    async def connect(self, task: Task, port: int) -> Endpoint:
        """Return an endpoint that is connected to a TCP port of the task.

        It never leads to another program of the host. Raise DriverFailed on failure, for example
        with the code "port_closed".
        """
        ...

    async def image_digest(self, image: str, secret: str, *, is_anonymous: bool = False) -> str:
        """Return the digest that the image's tag currently points to in its registry.

        `secret` names the secret that holds the registry credentials; if it is empty, the host's
        credentials are used. If `is_anonymous` is True, no credentials are used. Raise DriverFailed
        on failure.
        """
        ...

    async def image_platforms(
        self, image: str, secret: str, *, is_anonymous: bool = False
    ) -> tuple[str, ...]:
        """Return the platforms that the image's registry has for it. See image_digest()."""
        ...

    async def absent(self, needs: Collection[str]) -> list[str]:
        """Return those of the images and absolute paths that this node does not have.

        Raise DriverFailed on failure.
        """
        ...

    async def unavailable(self, images: Collection[ExternalImage], *, is_fresh: bool) -> set[str]:
        """Return the references of the images that their registries do not offer to this node.

        Earlier answers are used unless `is_fresh` is True.
        """
        ...

    async def volume_names(self) -> list[str]:
        """Return the names of this node's volumes, as VolumeStore.volume_names does.

        The result is empty if no driver supports volumes. Raise DriverFailed on failure.
        """
        ...

    async def remove_volume(self, name: str, app: str = "") -> bool:
        """Remove a volume, as VolumeStore.remove_volume does. Raise DriverFailed on failure."""
        ...


class JoinRequest(msgspec.Struct, frozen=True, kw_only=True):
    node_id: NodeId
    name: str
    raft_address: str
    gossip_address: str
    http_address: str
    version: str


class JoinGrant(msgspec.Struct, frozen=True, kw_only=True):
    """The information that a joining node needs to start.

    `voters` and `gossip_seeds` are host:port addresses. See LogStatus for `lineage`. `raft_name` is
    the new node's NodeFacts.member if another member already has its Raft address.
    """

    cluster_id: str
    cluster_name: str
    voters: tuple[str, ...]
    gossip_seeds: tuple[str, ...]
    lineage: str = ""
    raft_name: str = ""
    level: int = 1  # the cluster's feature level


class BootstrapView(msgspec.Struct, frozen=True, kw_only=True):
    """The status that a node reports to other nodes that are waiting for bootstrap_expect."""

    node_id: NodeId
    cluster_id: str | None
    expect: int
    vouches_for: NodeId | None
    ca_fingerprint: str = ""  # fingerprint of the cluster's CA, for hosts with the shared secret
    gossip_address: str = ""  # lets members reconnect after they have lost contact


class TokenIssuer(Protocol):
    """A source of new tokens and keys.

    Secrets are derived from the `seed` argument. The same seed yields the same secret on every node
    of this cluster, and a different secret in any other cluster. Every method raises Unavailable
    while this node has no keys.
    """

    def api_token(self, seed: str | None) -> ApiToken: ...

    def token_key(self, secret: bytes) -> bytes:
        """Return the key that verifies tickets signed with this secret (TokenRecord.key)."""
        ...

    def join_token(self, seed: str | None) -> JoinToken:
        """Create a join token, which becomes valid once its hash is in the log."""
        ...

    def sign_saved(self, header: SavedHeader) -> SavedHeader:
        """Sign the header of a saved cluster state, and return the header with its MAC added."""
        ...

    def new_gossip_key(self, seed: str | None) -> InstallGossipKey: ...

    def new_ca(self, reason: str = "", replaces: str = "") -> BeginCaRotation:
        """Return a command that starts a rotation to a new CA and cluster key.

        This node keeps the new cluster key and distributes it once the command is committed.
        """
        ...


# A function that takes a secret's name and value, and returns the encrypted value for the log and a
# fingerprint. The same name and value always give the same fingerprint, but the fingerprint cannot
# be used to guess the value. Raises Unavailable while this node has no keys.
SealSecret = Callable[
    [str, bytes], tuple[bytes, bytes]
]  # raises BadPacket if the value is invalid for that name


class LogRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A node's request for the next log entries.

    `was_member` is True if the node's own copy of the state lists it as registered. If it is True
    and the cluster does not know the node, the node must have been removed.
    """

    node_id: NodeId
    was_member: bool
    position: LogPosition
    wait_ms: int


class Peers(Protocol):
    """Handlers for the node-to-node requests that arrive over HTTP (/v1/internal/…)."""

    async def join(self, request: JoinRequest) -> JoinGrant:
        """Return the information that a joining node needs to follow the log.

        Raise Unavailable if this node is not the leader. `leader_http()` returns the leader's
        address.
        """
        ...

    async def remove_vote(self, node_id: NodeId) -> None:
        """Remove a node that is down or has left from the set of voters, and wait for the commit.

        This is idempotent and works only on the leader. Raise Unavailable on failure, for example
        if the node's vote is still needed. Raise OutcomeUnknown if the change may still be
        committed.
        """
        ...

    async def transfer(self, node_id: NodeId | None) -> None:
        """Transfer leadership to the node, or to the most up-to-date voter if `node_id` is None.

        This works only on the leader. Raise Unavailable on failure, for example if the node cannot
        become the leader. Raise OutcomeUnknown if the result is unknown.
        """
        ...

    def progress(self) -> tuple[Progress, ...]:
        """Return the replication progress (see Log.progress).

        Raise Unavailable if this node is not the leader.
        """
        ...

    async def cpu_samples(self) -> tuple[CpuSample, ...]:
        """Return the CPU time of this node's tasks in autoscaled groups."""
        ...

    def leader_http(self) -> str | None:
        """Return the leader's HTTP address as host:port, or None if it is unknown."""
        ...

    def heartbeat(self, node_id: NodeId, log_index: int | None) -> bool:
        """Record a node's heartbeat. Return False if this node is not the leader.

        `log_index` is the last entry that the sender knows to be committed, or None if the
        heartbeat omits it.
        """
        ...

    def clock_off_ms(self, node_id: NodeId, clock_ms: int) -> int | None:
        """Return how far a node's wall clock is ahead of most other nodes' clocks.

        `clock_ms` is the time on that node's clock. Return None if this node is not the leader or
        does not know the offset yet.
        """
        ...

    def check_state_digest(self, node_id: NodeId, digest: StateDigest | None) -> Judged | None:
        """Report whether a node's state digest matches the digest held by a majority of the voters.

        Return None if this node is not the leader.
        """
        ...

    async def lease(self, node_id: NodeId) -> int | None:
        """Grant a lease and return the log index that the node must apply before using the lease.

        The lease starts at the time the node sent its heartbeat. Return None if no lease can be
        granted now.
        """
        ...

    async def log(self, request: LogRequest) -> bytes:
        """Return the next committed entries, or a piece of the snapshot, for a node that follows the log.

        See Log.feed. Raise Unavailable on failure, including when the requester was removed or this
        node is not a voter. A non-voter that knows the leader raises Redirected.
        """
        ...

    def bootstrap(self) -> BootstrapView: ...

    def bootstrap_sealed(self, nonce: str) -> bytes:
        """Return the BootstrapView, encrypted so that only hosts with the shared secret can read it.

        The envelope's purpose is `bootstrap_purpose(nonce)`. Raise Unavailable if this node has no
        shared secret.
        """
        ...

    def ca(self) -> str:
        """Return the cluster's CA certificate as PEM, or raise Unavailable if there is none yet."""
        ...

    async def enrol(self, host: str, request: EnrolRequest) -> EnrolGrant | EnrolRefusal:
        """Issue a certificate to a new node. `host` is the request's source address."""
        ...

    async def call_back(self, host: str, request: CallBackRequest) -> CallBackReport | EnrolRefusal:
        """Test the ports of a host that is about to join. `host` is the request's source address."""
        ...

    def take_cluster_key(self, key: bytes) -> None:
        """Accept the next cluster key from another node.

        Raise Unavailable if this node is not yet expecting a new key.
        """
        ...
