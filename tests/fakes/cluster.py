"""In-memory implementations of the cube.ports.cluster interfaces that the API depends on.

The real state machine applies each command immediately. The state machine is wrapped in a Machine
test helper (such as a World), through which tests play the roles of the scheduler and the workers.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Collection, Sequence

from cube.drivers.listeners import SocketEndpoint
from cube.manager.dry_run import Foreseeable, dry_run
from cube.manager.forecast import forecast, forecast_job
from cube.model import commands as c
from cube.model.autoscaling import CpuSample
from cube.model.cluster import ClusterState
from cube.model.cluster_warnings import Topic, WarningText
from cube.model.diagnostics.dry_run import DryRun
from cube.model.diagnostics.explain import Explanation
from cube.model.diagnostics.forecast import ExternalImage, Forecast, Surroundings
from cube.model.diagnostics.node_gc import Cleaned, Waste
from cube.model.errors import CubeError, DriverFailed, Unavailable
from cube.model.ids import CommandId, NodeId, TaskId
from cube.model.launch import END_OF_PAST, LogChunk, TaskStats
from cube.model.levels import LEVEL
from cube.model.lifecycle import NodeStatus
from cube.model.network.egress import Refused
from cube.model.security.audit import AuditNote
from cube.model.sessions import ExecCaller, ExecOrder
from cube.model.task import Task
from cube.ports.cluster import (
    AppliedEvents,
    BootstrapView,
    CheckAnswer,
    JoinGrant,
    JoinRequest,
    LogRequest,
    MemberStats,
    MemberView,
    PastStats,
    Proposed,
)
from cube.ports.log import LogStatus, Progress, RaftRole, Voter
from cube.ports.session import Session
from cube.ports.trust import CallBackRequest, EnrolGrant, EnrolRefusal, EnrolRequest, RefusalCode
from cube.statemachine.divergence import Judged, StateDigest
from tests.fakes.failures import FakeFailures
from tests.fakes.sessions import FakeSession
from tests.support.builders import START_MS, Machine


class FakeNodeGc:
    """A fake cube.ports.node_gc.NodeGc.

    clean() returns the items of `answers` in order, and then empty results.
    """

    def __init__(self) -> None:
        self.found = Waste()
        self.answers: list[Cleaned] = []
        self.asked: list[str] = []  # the user who made each clean() call

    async def waste(self) -> Waste:
        return self.found

    async def clean(self, actor: str) -> Cleaned:
        self.asked.append(actor)
        return self.answers.pop(0) if self.answers else Cleaned()


class FakeCluster:
    """A fake of one node's access to the cluster state. Tests control it through these attributes:

    - `injected_error` is an error that proposals raise. Unavailable is raised before the command is
      applied, and OutcomeUnknown afterwards. Barriers also raise Unavailable.
    - `behind` is a stale state that the node sees until it contacts the leader.
    - `responding` holds nodes that are marked down but that gossip considers alive.
    - `forgotten_index` is the index up to which events have been discarded.
    - `not_joined` is the return value of joined().
    """

    def __init__(self, world: Machine, node: str = "n1", leader: str | None = "n1") -> None:
        self.world = world
        self.node = node
        self.id = world.state.node_names[node]
        self.leader = leader
        self.injected_error: CubeError | None = None
        self.behind: ClusterState | None = None
        self.forgotten_index = 0
        self.responding: set[NodeId] = set()
        self.not_joined: str | None = None
        self.not_joined_hint = ""
        self.ready = True
        self.proposed: list[c.Body] = []
        self.explanations: list[Explanation] = []
        self.barriers = 0
        self.transfers: list[NodeId | None] = []
        self.seen: tuple[Progress, ...] = ()  # replication progress, as the leader sees it
        # names of the voters, or None if every node is a voter
        self.voters: tuple[str, ...] | None = None
        self.votes_removed: list[NodeId] = []
        self.warning_messages: tuple[WarningText, ...] = ()  # the messages that warnings() returns
        # the crashing agent components that this node reports (MemberStats.failing)
        self.failing = ""
        self.reports: tuple[c.TaskReport, ...] = ()  # the result of own_reports()
        self.silent: set[NodeId] = set()  # nodes that only gossip knows to be dead
        self.local_tasks = FakeLocalTasks()
        self.node_gc = FakeNodeGc()
        self.failures = FakeFailures()

    def state(self) -> ClusterState:
        return self.behind or self.world.state

    async def propose(
        self,
        body: c.Body,
        *,
        actor: str = "",
        command_id: CommandId | None = None,
        digest: str = "",
        notes: tuple[AuditNote, ...] = (),
        timeout_ms: int | None = None,
    ) -> Proposed:
        await asyncio.sleep(0)
        self.proposed.append(body)
        if isinstance(self.injected_error, Unavailable):
            raise self.injected_error
        outcome = self.world.do(body, command_id or "", digest, actor, notes)
        if self.injected_error is not None:
            raise self.injected_error
        self.behind = None
        return Proposed(outcome, self.world.steps[-1].index)

    async def wait_index(self, index: int, timeout_ms: int) -> bool:
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                await self.world.changed(index - 1)
        except TimeoutError:
            return False
        return True

    async def barrier(self, timeout_ms: int) -> int:
        self.barriers += 1
        if isinstance(self.injected_error, Unavailable):
            raise self.injected_error
        self.behind = None
        return self.world.state.index

    def log_status(self) -> LogStatus:
        nodes = self.world.state.nodes.values()
        addresses = {node.name: node.facts.raft_address for node in nodes}
        index = self.world.state.index
        return LogStatus(
            role=RaftRole.LEADER if self.node == self.leader else RaftRole.VOTER,
            term=self.world.term,
            leader=None if self.leader is None else addresses.get(self.leader),
            commit_index=index,
            applied_index=index,
            voters=tuple(
                Voter(address)
                for name, address in sorted(addresses.items())
                if self.voters is None or name in self.voters
            ),
            quorum=self.leader is not None,
            ready=self.ready,
        )

    async def transfer_leadership(self, to: NodeId | None) -> None:
        if self.injected_error is not None:
            raise self.injected_error
        self.transfers.append(to)
        if to is not None:
            self.leader = self.world.state.nodes[to].name

    async def progress(self) -> tuple[Progress, ...]:
        if self.leader is None:
            raise Unavailable("no leader")
        return self.seen

    async def remove_vote(self, node_id: NodeId) -> None:
        if self.injected_error is not None:
            raise self.injected_error
        self.votes_removed.append(node_id)

    def warnings(self) -> tuple[str, ...]:
        return tuple(map(str, self.warning_messages))

    def warnings_by_topic(self) -> dict[Topic, tuple[WarningText, ...]]:
        return {Topic.AGENTS: self.warning_messages}

    def own_reports(self) -> tuple[c.TaskReport, ...]:
        return self.reports

    def node_id(self) -> NodeId:
        return self.id

    def members(self) -> Sequence[MemberView]:
        return [
            MemberView(
                node_id=node.id,
                name=node.name,
                state="alive"
                if node.id in self.responding
                or (node.status is not NodeStatus.DOWN and node.id not in self.silent)
                else "dead",
                incarnation=1,
                gossip_address=node.facts.gossip_address,
                http_address=node.facts.http_address,
                raft_address=node.facts.raft_address,
                last_seen_ms=START_MS,
                stats=MemberStats(
                    cpu_percent=25.0,
                    cpu_cores=4,
                    load_1m=0.5,
                    memory_total_bytes=8 << 30,
                    memory_used_bytes=2 << 30,
                    disk_total_bytes=100 << 30,
                    disk_used_bytes=10 << 30,
                    failing=self.failing if node.id == self.id else "",
                ),
            )
            for node in self.world.state.nodes.values()
        ]

    def joined(self) -> str | None:
        return self.not_joined

    def joined_hint(self) -> str:
        return self.not_joined_hint

    def events_since(self, index: int, number: int) -> list[AppliedEvents] | None:
        if index < self.forgotten_index or index > self.world.state.index:
            return None
        return [
            entry
            for entry in self.world.published
            if entry.index > index or (entry.index == index and len(entry.events) > number + 1)
        ]

    def events_kept(self) -> list[AppliedEvents]:
        return [entry for entry in self.world.published if entry.index > self.forgotten_index]

    def explain(self, state: ClusterState, job: str) -> list[Explanation]:
        return [found for found in self.explanations if found.job == job]

    async def why(self, state: ClusterState, job: str) -> list[Explanation]:
        return self.explain(state, job)

    async def dry_run(self, state: ClusterState, body: Foreseeable) -> DryRun:
        return dry_run(state, state.now_ms, body)

    async def forecast(
        self, state: ClusterState, surroundings: Surroundings, only: NodeId | None = None
    ) -> Forecast:
        return forecast(state, state.now_ms, surroundings, only)

    async def forecast_job(
        self, state: ClusterState, surroundings: Surroundings, name: str, submit: c.SubmitJob | None
    ) -> Forecast:
        return forecast_job(state, state.now_ms, surroundings, name, submit)


class FakeLocalTasks:
    """A fake of a node's local tasks, with scripted output.

    A task's existing output is its entry in `chunks_by_task`, or `chunks` if it has no entry. After
    that output, a client that follows the logs receives each chunk passed to emit(). Passing None
    ends the stream.
    """

    def __init__(self) -> None:
        self.chunks: list[LogChunk] = []
        self.chunks_by_task: dict[str, list[LogChunk]] = {}
        self.asked: list[tuple[str, tuple[str, ...], int | None, int, bool]] = []
        self.failure: CubeError | None = None
        self.followers = 0
        self.volumes: dict[str, bool] = {}
        self.volume_apps: dict[str, str] = {}  # the application for which each was created
        self.lacks: set[str] = set()  # images and host paths
        # Maps each image name to its registry digest. Images that are not listed fail to resolve.
        self.tags: dict[str, str] = {}
        self.tags_asked: list[tuple[str, str, bool]] = []
        self.sessions: list[tuple[ExecOrder, str, FakeSession]] = []
        self.callers: list[ExecCaller] = []
        self.platforms: dict[str, tuple[str, ...]] = {}
        self.platforms_asked: list[tuple[str, str, bool]] = []
        self.stats_asked = 0
        self.past: list[PastStats] = []
        self.answers: dict[tuple[str, str], CheckAnswer] = {}
        self.signals: list[tuple[str, str, str]] = []
        self.task_over = asyncio.Event()
        self._more: asyncio.Queue[LogChunk | None] = asyncio.Queue()

    async def image_digest(self, image: str, secret: str, *, is_anonymous: bool = False) -> str:
        self.tags_asked.append((image, secret, is_anonymous))
        if image not in self.tags:
            raise DriverFailed("pull_failed", "its registry is not responding", transient=True)
        return self.tags[image]

    async def image_platforms(
        self, image: str, secret: str, *, is_anonymous: bool = False
    ) -> tuple[str, ...]:
        self.platforms_asked.append((image, secret, is_anonymous))
        if image not in self.platforms:
            raise DriverFailed("pull_failed", "its registry is not responding", transient=True)
        return self.platforms[image]

    async def absent(self, needs: Collection[str]) -> list[str]:
        return sorted(self.lacks.intersection(needs))

    async def unavailable(self, images: Collection[ExternalImage], *, is_fresh: bool) -> set[str]:
        return {image.reference for image in images if image.reference not in self.tags}

    async def volume_names(self) -> list[str]:
        if self.failure is not None:
            raise self.failure
        return sorted(self.volumes)

    async def remove_volume(self, name: str, app: str = "") -> bool:
        if self.failure is not None:
            raise self.failure
        return app in ("", self.volume_apps.get(name)) and self.volumes.pop(name, False)

    def emit(self, chunk: LogChunk | None) -> None:
        self._more.put_nowait(chunk)

    async def logs(
        self, task: Task, *, streams: tuple[str, ...], tail: int | None, since_ms: int, follow: bool
    ) -> AsyncIterator[LogChunk]:
        self.asked.append((task.id, streams, tail, since_ms, follow))
        if self.failure is not None:
            raise self.failure
        for chunk in self.chunks_by_task.get(task.id, self.chunks):
            if chunk.stream in streams and (chunk.at_ms >= since_ms or not chunk.at_ms):
                yield chunk
        if not follow:
            return
        if tail is not None:
            yield END_OF_PAST
        self.followers += 1
        try:
            while (new_chunk := await self._more.get()) is not None:
                yield new_chunk
        finally:
            self.followers -= 1

    async def stats(self, task: Task) -> TaskStats:
        if self.failure is not None:
            raise self.failure
        self.stats_asked += 1
        return TaskStats(
            at_ms=START_MS + 1_000 * self.stats_asked,
            cpu_ms=250 * self.stats_asked,
            memory_bytes=3 << 20,
            memory_limit_bytes=64 << 20,
            pids=2,
        )

    def past_stats(self, task: Task) -> tuple[PastStats, ...]:
        return tuple(self.past)

    async def refusals(self, tasks: Sequence[TaskId]) -> set[tuple[TaskId, Refused]]:
        return set()

    def last_answer(self, task: Task, check: str) -> CheckAnswer | None:
        return self.answers.get((task.id, check))

    async def signal(self, task: Task, name: str, actor: str) -> None:
        if self.failure is not None:
            raise self.failure
        self.signals.append((task.id, name, actor))

    @contextlib.asynccontextmanager
    async def exec(
        self, task: Task, order: ExecOrder, caller: ExecCaller
    ) -> AsyncIterator[Session]:
        if self.failure is not None:
            raise self.failure
        session = FakeSession(order, self.task_over, 0)
        self.sessions.append((order, caller.actor, session))
        self.callers.append(caller)
        try:
            yield session
        finally:
            await session.close()

    async def connect(self, task: Task, port: int) -> SocketEndpoint:
        """Connect to that port of the loopback address."""
        if self.failure is not None:
            raise self.failure
        endpoint = SocketEndpoint("127.0.0.1")
        await endpoint.connect(port)
        return endpoint


class FakePeers:
    def __init__(self, leader_http: str | None = None, *, leads: bool = True) -> None:
        self.leader = leader_http
        self.leads = leads
        self.transfers: list[NodeId | None] = []
        self.heartbeats: list[tuple[NodeId, int | None]] = []
        self.leases: list[NodeId] = []
        self.digests: list[tuple[NodeId, StateDigest | None]] = []
        self.asked: list[LogRequest] = []
        self.answer: bytes | Exception = b"entries"
        self.votes_removed: list[NodeId] = []

    async def cpu_samples(self) -> tuple[CpuSample, ...]:
        return ()

    async def join(self, request: JoinRequest) -> JoinGrant:
        self._check()
        return JoinGrant(
            cluster_id="cluster-1",
            cluster_name="test",
            voters=("127.0.0.1:8701",),
            gossip_seeds=("127.0.0.1:9701",),
            level=LEVEL,
        )

    async def remove_vote(self, node_id: NodeId) -> None:
        self._check()
        self.votes_removed.append(node_id)

    async def transfer(self, node_id: NodeId | None) -> None:
        self._check()
        self.transfers.append(node_id)

    def progress(self) -> tuple[Progress, ...]:
        self._check()
        return (Progress("127.0.0.1:8702", 7, 3, 40),)

    def _check(self) -> None:
        if not self.leads:
            raise Unavailable("this node is not the leader")

    def leader_http(self) -> str | None:
        return self.leader

    def heartbeat(self, node_id: NodeId, log_index: int | None) -> bool:
        if self.leads:
            self.heartbeats.append((node_id, log_index))
        return self.leads

    def clock_off_ms(self, node_id: NodeId, clock_ms: int) -> int | None:
        return clock_ms - START_MS if self.leads else None

    def check_state_digest(self, node_id: NodeId, digest: StateDigest | None) -> Judged | None:
        self.digests.append((node_id, digest))
        return Judged(7, "same") if self.leads else None

    async def lease(self, node_id: NodeId) -> int | None:
        self.leases.append(node_id)
        return 41

    async def log(self, request: LogRequest) -> bytes:
        self.asked.append(request)
        if isinstance(self.answer, Exception):
            raise self.answer
        return self.answer

    def bootstrap(self) -> BootstrapView:
        return BootstrapView(
            node_id=NodeId("n"), cluster_id="cluster-1", expect=0, vouches_for=None
        )

    def bootstrap_sealed(self, nonce: str) -> bytes:
        return f"sealed {nonce}".encode()

    def ca(self) -> str:
        return "ca pem"

    def take_cluster_key(self, key: bytes) -> None:
        raise Unavailable("no rotation")

    async def call_back(self, host: str, request: CallBackRequest) -> EnrolRefusal:
        return EnrolRefusal(RefusalCode.WRONG_SECRET, "no")

    async def enrol(self, host: str, request: EnrolRequest) -> EnrolGrant | EnrolRefusal:
        return EnrolRefusal(RefusalCode.WRONG_SECRET, "no")
