"""The API's view of the local node. This module implements ports.cluster.Cluster."""

import asyncio
import contextlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Protocol

import immutables

from cube.cluster.core.clocks import wrong_clocks
from cube.cluster.core.voter_selection import ONE_VOTER
from cube.cluster.leader_clock import LeaderClock
from cube.cluster.proposer import Proposer
from cube.cluster.readiness import Readiness
from cube.cluster.silent_voters import without_quorum
from cube.cluster.state_feed import StateFeed
from cube.data.explain.backups import REPOSITORY_HINT, backup_warnings
from cube.data.explain.missing_data import emptied_warnings, missing_data_warnings
from cube.data.protection.leases import leaderless_warning
from cube.data.volumes.claims import lost_volume_warnings
from cube.images.core.blob_placement import disk_full_warning
from cube.manager.dry_run import Foreseeable, dry_run
from cube.manager.forecast import forecast, forecast_job
from cube.manager.leader_loop import LeaderLoop
from cube.manager.suggestions import why
from cube.manager.voter_loop import VoterLoop
from cube.model.autoscaling import CpuSample
from cube.model.cluster import ClusterSettings, ClusterState, Node
from cube.model.cluster_warnings import Topic, WarningText
from cube.model.commands import Body, SubmitJob, TaskReport
from cube.model.derived import Derived, once_per_change
from cube.model.diagnostics.dry_run import DryRun
from cube.model.diagnostics.explain import Explanation, ExplanationKind, Reason
from cube.model.diagnostics.forecast import Forecast, Surroundings
from cube.model.diagnostics.path_faults import path_warnings
from cube.model.errors import Unavailable
from cube.model.ids import CommandId, NodeId
from cube.model.levels import versions
from cube.model.network.drills import CLOSED
from cube.model.notifications import failing_targets
from cube.model.security.audit import AuditNote
from cube.model.security.join_tokens import endless_token_warnings, enrolment_warnings
from cube.model.units import listed
from cube.network.core.egress import without_egress
from cube.ports.cluster import AppliedEvents, LocalTasks, MemberView, Proposed, failing
from cube.ports.failures import LocalFailures
from cube.ports.log import Log, LogStatus, Progress, RaftRole
from cube.ports.node_gc import NodeGc
from cube.scheduler.liveness import brake_warning
from cube.scheduler.why.explain import explain
from cube.scheduler.why.nodes import explain_silent, restarts, silent_drivers
from cube.scheduler.why.standbys import standby_warnings
from cube.sites.core.certificate_status import explain_certificates
from cube.sites.core.proxy_job import explain_sites
from cube.statemachine.divergence import replica_warnings
from cube.statemachine.handlers.rotation import behind

# Time to wait for the new leader after a leadership transfer. A short wait is enough, because a new
# leader sends its first message immediately.
NAMED_MAX = 5  # maximum number of nodes named in a warning
SUCCESSOR_TIMEOUT_S = 2.0
SUCCESSOR_POLL_INTERVAL_S = 0.02


def lineage_warnings(lineage: str, members: Sequence[MemberView]) -> list[WarningText]:
    """Return a warning for each live node whose log history differs from this node's.

    Histories diverge when a cluster is recovered or restored while some nodes keep their old data.
    Only the operator can decide which history to keep.
    """
    return [
        WarningText(
            f"node {member.name} at {member.http_address} has a different history of this cluster, "
            "which was recovered or restored",
            "choose the history to keep, and restart the other nodes with empty data directories",
        )
        for member in members
        if member.state == "alive" and member.name and member.lineage != lineage
    ]


def explain_leader(
    state: ClusterState, members: Sequence[MemberView], leader: str | None, job_name: str
) -> list[Explanation]:
    """Return an explanation for `cube why` if the leader is failing and cannot place tasks.

    `leader` is the leader's Raft member name, as in LogStatus.
    """
    job = state.job_named(job_name)
    leading = {node.id for node in state.nodes.values() if node.facts.member == leader}
    failures = failing(member for member in members if member.node_id in leading)
    if job is None or not failures:
        return []
    summary = f"the leader cannot place or replace tasks; {failures[0]}"
    hint = (
        "check the leader's agent log; if a library fails to load, reinstall Cube and restart the "
        "agent"
    )
    return [
        Explanation(
            job=job.name,
            group=min(job.spec.groups),
            slots=(),
            kind=ExplanationKind.FAILING,
            summary=summary,
            reasons=(Reason("leader", failures[0]),),
            suggestions=(hint,),
        )
    ]


def ahead_of_leader(status: LogStatus, members: Sequence[MemberView]) -> list[WarningText]:
    """Return a warning for each node that has applied entries missing from this leader's log.

    Only committed entries are applied, so the leader's disk must have reverted to older data.
    """
    return [
        WarningText(
            f"{member.name} has log entries that the leader has lost",
            f"to restore them, stop all other agents and run cube cluster recover on {member.name}",
        )
        for member in members
        if status.role is RaftRole.LEADER
        and (member.state, member.lineage) == ("alive", status.lineage)
        and member.stats is not None
        and member.stats.applied_index > status.commit_index
    ]


def failed_backups(members: Sequence[MemberView]) -> list[str]:
    """Return one warning for each distinct reason why nodes cannot write backups."""
    names: dict[str, list[str]] = {}
    for member in members:
        if member.state == "alive" and member.stats is not None and member.stats.backup_fault:
            names.setdefault(member.stats.backup_fault, []).append(member.name)
    return [
        f"no new backups from {listed(sorted(nodes), NAMED_MAX)}: {fault}"
        for fault, nodes in sorted(names.items())
    ]


def _rotation_warning(state: ClusterState) -> WarningText | None:
    rotation = state.trust.rotation
    if rotation is None:
        return None
    lagging = behind(state.nodes.values(), rotation)
    waits = f", waiting for {', '.join(node.name for node in lagging)}" if lagging else ""
    return WarningText(
        f"the cluster's CA is being replaced{waits}", "cube cluster rotate-ca shows the progress"
    )


def _network_warnings(
    nodes: immutables.Map[NodeId, Node], settings: ClusterSettings
) -> list[WarningText]:
    """Return the warnings about the tasks' network, which depend on no other part of the state."""
    state = ClusterState(nodes=nodes, settings=settings)
    faults = _summaries(*without_egress(state)) or path_warnings(state)
    return [CLOSED, *faults] if settings.network.is_closed else faults


def _summaries(*texts: str | None) -> list[WarningText]:
    """Return a warning without details for each text that is not empty."""
    return [WarningText(text) for text in texts if text]


def _versions_of(nodes: Mapping[NodeId, Node]) -> str:
    return versions((node.name, node.facts.version) for node in nodes.values())


class JoinedNode(Protocol):
    """The interface of a node that has joined a cluster, implemented by cube.agent.node.Node."""

    @property
    def log(self) -> Log: ...
    @property
    def leader_clock(self) -> LeaderClock: ...
    @property
    def proposer(self) -> Proposer: ...
    @property
    def leader_loop(self) -> LeaderLoop: ...
    @property
    def voter_loop(self) -> VoterLoop: ...
    @property
    def local_tasks(self) -> LocalTasks: ...
    @property
    def node_gc(self) -> NodeGc: ...
    @property
    def failures(self) -> LocalFailures: ...
    def members(self) -> Sequence[MemberView]: ...
    def leader_http(self) -> str | None: ...
    def own_reports(self) -> tuple[TaskReport, ...]: ...
    async def cpu_samples(self) -> tuple[CpuSample, ...]: ...


class ClusterView:
    """A thin facade that forwards each API query to the responsible service.

    The API also uses the facade before the node has joined a cluster. Until enter() is called,
    `node` raises an error that explains why the node is not ready.
    """

    def __init__(self, node_id: NodeId, feed: StateFeed, readiness: Readiness) -> None:
        self._node_id = node_id
        self._feed = feed
        self._readiness = readiness
        self._node: JoinedNode | None = None
        self._brake = Derived(brake_warning)
        self._full = Derived(disk_full_warning)
        self._replicas = Derived(replica_warnings)
        self._versions = Derived(_versions_of)
        self._network_warnings = once_per_change(_network_warnings)
        # allows only one dry run at a time, because each uses a whole CPU core
        self._planning_lock = asyncio.Lock()

    def enter(self, node: JoinedNode) -> None:
        """Attach the node once it has joined the cluster."""
        self._node = node

    @property
    def node(self) -> JoinedNode:
        """Return the joined node. Raise Unavailable if enter() has not been called yet."""
        if self._node is None:
            raise Unavailable(self._readiness.why or "this node is starting")
        return self._node

    def state(self) -> ClusterState:
        return self._feed.state

    async def propose(
        self,
        body: Body,
        *,
        actor: str,
        command_id: CommandId | None = None,
        digest: str = "",
        timeout_ms: int | None = None,
        notes: tuple[AuditNote, ...] = (),
    ) -> Proposed:
        """Propose a command to the log. `timeout_ms` defaults to the configured write timeout."""
        if self._readiness.why is not None:
            raise Unavailable(self._readiness.why)
        with self._naming_silent_voters():
            return await self.node.proposer.propose(
                body,
                actor=actor,
                command_id=command_id,
                digest=digest,
                timeout_ms=timeout_ms,
                notes=notes,
            )

    async def wait_index(self, index: int, timeout_ms: int) -> bool:
        return await self._feed.wait_index(index, timeout_ms)

    async def barrier(self, timeout_ms: int) -> int:
        with self._naming_silent_voters():
            return await self.node.log.barrier(timeout_ms)

    @contextlib.contextmanager
    def _naming_silent_voters(self) -> Iterator[None]:
        """Add the names of the unresponsive voters to an Unavailable error caused by a lost quorum."""
        try:
            yield
        except Unavailable as error:
            me = self._feed.state.nodes.get(self._node_id)
            own_name = me.facts.member if me is not None else ""
            status = self.node.log.status()
            members = self.node.members()
            why = without_quorum(status, own_name, members, self._feed.state)
            if not why:
                raise
            raise Unavailable(why) from error

    def log_status(self) -> LogStatus:
        return self.node.log.status()

    async def transfer_leadership(self, to: NodeId | None) -> None:
        log = self.node.log
        before = log.status()
        await self.node.voter_loop.transfer(to)
        # The old leader may learn of its successor before this node does.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(SUCCESSOR_TIMEOUT_S):
                while (now := log.status()).leader is None or now.term == before.term:  # noqa: ASYNC110
                    await asyncio.sleep(SUCCESSOR_POLL_INTERVAL_S)

    async def progress(self) -> tuple[Progress, ...]:
        return await self.node.voter_loop.progress()

    async def remove_vote(self, node_id: NodeId) -> None:
        await self.node.voter_loop.remove_vote(node_id)

    def warnings(self) -> tuple[str, ...]:
        state = self._feed.state
        texts = [
            *(str(text) for texts in self.warnings_by_topic().values() for text in texts),
            # These have no topic, because more precise findings cover them.
            self._full.of(state.nodes),
            *standby_warnings(state, self.node.leader_clock.now_ms()),
            *silent_drivers(state),
        ]
        return tuple(filter(None, texts))

    def warnings_by_topic(self) -> dict[Topic, list[WarningText]]:
        node = self.node
        state = self._feed.state
        status = node.log.status()
        members = node.members()
        now_ms = node.leader_clock.now_ms()
        clocks = wrong_clocks(
            (member.name, member.stats.clock_off_ms)
            for member in members
            if member.state == "alive" and member.stats is not None
        )
        by_topic: dict[Topic, Sequence[WarningText | None]] = {
            Topic.LOG: _summaries(
                status.fault and f"this node cannot write its log: {status.fault}"
            ),
            # Any node can see that the cluster has only one voter, but only the leader knows the
            # reason.
            Topic.VOTERS: [
                node.voter_loop.why or (ONE_VOTER if len(status.voters) == 1 else None),
                None if status.leader else leaderless_warning(state, self._node_id),
            ],
            Topic.MASS_FAILURE: [self._brake.of(state.nodes)],
            Topic.RESTARTS: _summaries(*restarts(state, now_ms)),
            Topic.STATE_COPIES: self._replicas.of(state.nodes),
            Topic.LOST_VOLUMES: [
                *lost_volume_warnings(state.volumes, state.apps),
                *missing_data_warnings(state),
                *emptied_warnings(state, now_ms, is_suspicious=True),
            ],
            Topic.EMPTIED_VOLUMES: emptied_warnings(state, now_ms, is_suspicious=False),
            Topic.VOLUME_BACKUPS: backup_warnings(state, now_ms),
            Topic.NETWORK: self._network_warnings(state.nodes, state.settings),
            Topic.CA_ROTATION: [_rotation_warning(state)],
            Topic.JOIN_TOKENS: endless_token_warnings(state.trust.join_tokens),
            Topic.ENROLMENTS: enrolment_warnings(state.trust.join_tokens, now_ms),
            Topic.CLOCKS: [clocks],
            Topic.RELEASES: _summaries(self._versions.of(state.nodes)),
            Topic.AGENTS: _summaries(*failing(members)),
            Topic.CLUSTER_BACKUPS: [
                WarningText(text, REPOSITORY_HINT) for text in failed_backups(members)
            ],
            Topic.HISTORY: [
                *lineage_warnings(status.lineage, members),
                *ahead_of_leader(status, members),
            ],
            Topic.NOTIFICATIONS: failing_targets(state.notifications),
        }
        return {topic: [text for text in texts if text] for topic, texts in by_topic.items()}

    def own_reports(self) -> tuple[TaskReport, ...]:
        return self.node.own_reports()

    def node_id(self) -> NodeId:
        return self._node_id

    def members(self) -> Sequence[MemberView]:
        return self.node.members()

    def joined(self) -> str | None:
        return self._readiness.why

    def joined_hint(self) -> str:
        return self._readiness.hint

    def events_since(self, index: int, number: int) -> list[AppliedEvents] | None:
        return self._feed.events_since(index, number)

    def events_kept(self) -> list[AppliedEvents]:
        return self._feed.events_kept()

    def explain(self, state: ClusterState, job: str) -> list[Explanation]:
        found = explain(state, self.node.leader_clock.now_ms(), job)
        return self._with_leader(state, job, found)

    def _with_leader(
        self, state: ClusterState, job: str, found: list[Explanation]
    ) -> list[Explanation]:
        """Prepend the leader's own failure, if any, to a job's explanations.

        A failing leader cannot fix the job's problems.
        """
        if not found:
            return found
        leader = self.node.log.status().leader
        return [*explain_leader(state, self.members(), leader, job), *found]

    async def why(self, state: ClusterState, job: str) -> list[Explanation]:
        now_ms = self.node.leader_clock.now_ms()
        async with self._planning_lock:
            explanations = self._with_leader(
                state, job, await asyncio.to_thread(why, state, now_ms, job)
            )
        known = state.job_named(job)
        if known is not None:
            explanations += [
                *explain_silent(state, known),
                *explain_certificates(state, now_ms, known),
            ]
        # An application token cannot see the proxy's job, so use the full state to decide whether
        # the proxy has a problem.
        if explain_sites(self._feed.state, job):
            explanations += explain_sites(state, job)
        return explanations

    async def dry_run(self, state: ClusterState, body: Foreseeable) -> DryRun:
        now_ms = self.node.leader_clock.now_ms()
        async with self._planning_lock:
            return await asyncio.to_thread(dry_run, state, now_ms, body)

    async def forecast(
        self, state: ClusterState, surroundings: Surroundings, only: NodeId | None = None
    ) -> Forecast:
        # The API limits how many run at once. With the lock, a long one would delay deploys.
        now_ms = self.node.leader_clock.now_ms()
        return await asyncio.to_thread(forecast, state, now_ms, surroundings, only)

    async def forecast_job(
        self, state: ClusterState, surroundings: Surroundings, name: str, submit: SubmitJob | None
    ) -> Forecast:
        now_ms = self.node.leader_clock.now_ms()
        return await asyncio.to_thread(forecast_job, state, now_ms, surroundings, name, submit)

    def leader_http(self) -> str | None:
        return None if self._node is None else self._node.leader_http()

    @property
    def local_tasks(self) -> LocalTasks:
        return self.node.local_tasks

    @property
    def node_gc(self) -> NodeGc:
        return self.node.node_gc

    @property
    def failures(self) -> LocalFailures:
        return self.node.failures
