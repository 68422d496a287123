"""Pure functions that turn the state into API views, with the same result on every node.

Values derived from more than one object are computed in cube.api.slots.
"""

import datetime
import functools
import heapq
from collections.abc import Collection, Mapping, Sequence

import msgspec

from cube.api.slots import JobSummary
from cube.cluster.core.voter_selection import LAG_ENTRIES_MAX
from cube.data.deploys.database_accounts import account_changes
from cube.data.deploys.image_choice import moved_tags, revived_builds
from cube.jobfile.render import render as render_spec
from cube.model import exposure
from cube.model.autoscaling import describe, describe_policy
from cube.model.cluster import ClusterState, Job, JobVersion, Node
from cube.model.cron_runs import RUNS_ACTIVE_MAX, RUNS_KEPT, Run, RunStatus
from cube.model.diagnostics.explain import Explanation, Reason
from cube.model.diagnostics.version_changes import describe_change
from cube.model.network.addressing import NetworkSettings, node_network
from cube.model.previews import is_preview
from cube.model.published_records import is_published
from cube.model.resources import NOTHING, Resources
from cube.model.restarts import restarting
from cube.model.storage.stored_values import FROM_FILES, StoredKind
from cube.model.views.cluster import (
    FloatingAddressView,
    GossipMemberView,
    LeaderView,
    MemberCounts,
    NodeIdentity,
    RaftMemberView,
    RaftView,
    StatusView,
    VoterView,
)
from cube.model.views.jobs import JobVersionView, JobView, RunView
from cube.model.views.nodes import DriverView, MeshView, NodeView, ResourcesView
from cube.model.views.why import (
    ExplanationView,
    NodeReasons,
    ReasonView,
    ScaleDecisionView,
    ScalingView,
)
from cube.ports.cluster import MemberStats, MemberView
from cube.ports.log import LogStatus, Progress, RaftRole
from cube.scheduler import cron, weakenings
from cube.sites.core.floating_status import holder_of

# the maximum number of runs that the state keeps for one job
RUNS_SHOWN_MAX = 2 * RUNS_KEPT + RUNS_ACTIVE_MAX


def rfc3339(at_ms: int | None) -> str | None:
    """Format a timestamp as RFC 3339.

    Return None if the timestamp is None or 0, both of which mean "never".
    """
    if at_ms is None or at_ms <= 0:
        return None
    minutes, rest_ms = divmod(at_ms, 60_000)
    digits = str(100_000 + rest_ms)  # three times as fast as formatting with leading zeros
    return f"{_minute(minutes)}:{digits[1:3]}.{digits[3:]}Z"


@functools.lru_cache(maxsize=64)  # every line of a log needs a timestamp
def _minute(minutes: int) -> str:
    return datetime.datetime.fromtimestamp(60 * minutes, datetime.UTC).isoformat()[:16]


# Jobs


def cluster_images(state: ClusterState, entry: JobVersion) -> tuple[str, ...]:
    known = entry.known_images()
    return tuple(sorted({image for image, digest in known if state.repository_of(image, digest)}))


def job_view(
    state: ClusterState, job: Job, slots: JobSummary, runs_max: int = RUNS_SHOWN_MAX
) -> JobView:
    moved = moved_tags(*job.versions[-2:]) if len(job.versions) > 1 else {}
    return JobView(
        name=job.name,
        type=job.spec.type.value,
        version=job.version,
        status=slots.status.value,
        spec=render_spec(job.spec),
        groups=slots.groups,
        created_at=rfc3339(job.created_at_ms),
        modified_index=job.modified_index,
        digests=job.versions[-1].digests,
        cluster_images=cluster_images(state, job.versions[-1]),
        replaced_digests={image: was for image, (was, _) in moved.items()},
        format=job.versions[-1].format,
        services=job.spelling.services,
        origin=job.versions[-1].origin,
        edits=job.versions[-1].edits,
        next_run_at=rfc3339(cron.next_run_ms(job)),
        preview=is_preview(state.apps, job.name),
        schedules={
            name: rfc3339(cron.next_run_ms(job, name))
            for name, group in job.spec.groups.items()
            if group.cron
        },
        runs=run_views(job, runs_max),
    )


def run_views(job: Job, runs_max: int = RUNS_SHOWN_MAX) -> tuple[RunView, ...]:
    """Return views of the newest runs of each of the job's schedules, newest first."""
    views = (
        [_run_view(run, history.group) for run in history.runs[::-1][:runs_max]]
        for history in job.crons
    )
    return tuple(heapq.merge(*views, key=lambda view: view.scheduled_at or "", reverse=True))


def _run_view(run: Run, group: str) -> RunView:
    is_pending = run.status is RunStatus.RUNNING and not run.started_at_ms
    return RunView(
        group=group,
        run=run.run or None,
        status="pending" if is_pending else run.status.value,
        trigger="hand" if run.by_hand else "schedule",
        version=run.version,
        scheduled_at=rfc3339(run.scheduled_at_ms),
        started_at=rfc3339(run.started_at_ms),
        finished_at=rfc3339(run.finished_at_ms),
        count=run.count,
        completed=run.completed,
        failed=run.failed,
        message=run.message,
    )


def name_of(state: ClusterState, actor: str) -> str:
    """Return the description of the actor's token, or "" if there is no such token or description."""
    kind, _, id_ = actor.partition(":")
    token = state.trust.tokens.get(id_) if kind == "token" else None
    return "" if token is None else token.description


def version_view(
    state: ClusterState, job: Job, version: JobVersion, data_advice: str
) -> JobVersionView:
    return JobVersionView(
        version.version,
        rfc3339(version.created_at_ms),
        version.actor,
        render_spec(version.spec),
        version.stable,
        version.uses,
        version.reason,
        version.digests,
        name_of(state, version.actor),
        tuple(exposure.notices(job.spec, version.spec, job.spelling)),
        reverts=rollback_losses(state, job, version),
        rollback_target=version is job.rollback_target,
        commit=version.commit,
        change=describe_change(job, version),
        data_advice=data_advice,
    )


def rollback_losses(state: ClusterState, job: Job, target: JobVersion) -> tuple[str, ...]:
    """Return the reasons to ask before the job is rolled back to `target`."""
    protection = weakenings.of_deploy(state, target.spec, job.spelling, is_rollback=True)
    return (*_reverted_logins(state, job, target), *protection, *revived_builds(job, target.pins))


def _reverted_logins(state: ClusterState, job: Job, target: JobVersion) -> tuple[str, ...]:
    """Warn about the manually set secrets and database accounts that a rollback would revert."""
    changed = (
        state.stored.get(key)
        for key, current in sorted(job.versions[-1].uses.items())
        if 0 < target.uses.get(key, 0) < current
    )
    return tuple(
        f"secret {stored.name} was changed manually since v{target.version}, and the rollback "
        "gives the tasks its old value"
        for stored in changed
        if stored and stored.kind is StoredKind.SECRET and stored.newest.origin != FROM_FILES
    ) + tuple(account_changes(state, target.spec, target.uses))


def scaling_views(job: Job) -> tuple[ScalingView, ...]:
    return tuple(
        ScalingView(
            group=name,
            count=group.count,
            min=policy.min,
            max=policy.max,
            summary=describe_policy(policy, group.resources.expected.cpu_milli),
            decisions=tuple(
                ScaleDecisionView(
                    at=rfc3339(decision.at_ms),
                    reason=decision.reason.value,
                    before=decision.before,
                    count=decision.count,
                    cpu=decision.cpu_permille / 1000 if decision.measured else None,
                    message=describe(decision, policy),
                )
                for decision in job.scaling.get(name, ())
            ),
        )
        for name, group in sorted(job.spec.groups.items())
        if (policy := group.autoscale) is not None
    )


def explanation_view(explanation: Explanation) -> ExplanationView:
    return ExplanationView(
        job=explanation.job,
        group=explanation.group,
        slots=explanation.slots,
        kind=explanation.kind,
        summary=explanation.summary,
        reasons=_reasons(explanation.reasons),
        nodes=tuple(
            NodeReasons(node.node_id, node.node, _reasons(node.reasons))
            for node in explanation.nodes
        ),
        suggestions=explanation.suggestions,
        since=rfc3339(explanation.since_ms),
        cause=explanation.cause,
    )


def _reasons(reasons: Sequence[Reason]) -> tuple[ReasonView, ...]:
    return tuple(ReasonView(r.code, r.message, r.need, r.have) for r in reasons)


# Nodes


def node_view(
    state: ClusterState, node: Node, status: LogStatus, member: MemberView | None, now_ms: int
) -> NodeView:
    """Return the view of a node. `member` is None if this node has not seen it through gossip."""
    until_ms = node.restarting_until_ms
    task_ids = state.tasks_by_node.get(node.id) or ()
    return NodeView(
        id=node.id,
        name=node.name,
        http_address=node.facts.http_address,
        public=node.facts.public_host,
        status=node.status.value,
        status_reason=restarting(until_ms, now_ms) if until_ms else node.display_reason,
        back_within=max(0, until_ms - now_ms) / 1000 if until_ms else None,
        engine_down_at=rfc3339(node.engine_down_at_ms) if node.engine_down_at_ms else None,
        eligible=node.eligible,
        draining=node.drain_deadline_ms is not None,
        in_dns=is_published(state, node),
        dns_wait=max(0, node.dns_until_ms - now_ms) / 1000,
        role=role_of(node, status),
        version=node.facts.version,
        labels=node.all_labels(),
        attributes=node.facts.attributes,
        drivers={
            name: DriverView(driver.healthy, driver.reason, driver.attributes)
            for name, driver in sorted(node.facts.drivers.items())
        },
        capacity=resources_view(node.facts.capacity),
        reserved=resources_view(state.reserved.get(node.id, NOTHING)),
        used=None if member is None or member.stats is None else _used(member.stats),
        host=None if member is None or member.stats is None else _host(member.stats),
        tasks=sum(not state.tasks[task_id].ended for task_id in task_ids),
        mesh=_mesh_view(state.settings.network, node),
        images_full=node.facts.images_full,
        level=node.facts.level,
        joined_at=rfc3339(node.joined_at_ms),
        last_seen_at=None if member is None else rfc3339(member.last_seen_ms),
    )


def _mesh_view(settings: NetworkSettings, node: Node) -> MeshView | None:
    if not settings.enabled:
        return None
    mesh = node.facts.mesh
    has_network = mesh.has_addresses and node.number
    network = node_network(settings.range, node.number) if has_network else ""
    return MeshView(mesh.kind.value, mesh.reason, network)


def role_of(node: Node, status: LogStatus) -> str:
    address = node.facts.member
    if address == status.leader:
        return RaftRole.LEADER.value
    if any(voter.address == address for voter in status.voters):
        return RaftRole.VOTER.value
    return RaftRole.LEARNER.value


def resources_view(resources: Resources) -> ResourcesView:
    return ResourcesView(resources.cpu_milli / 1000, resources.memory_bytes, resources.disk_bytes)


def _used(stats: MemberStats) -> ResourcesView:
    cores = round(stats.cpu_percent / 100 * stats.cpu_cores, 3)
    return ResourcesView(cores, stats.memory_used_bytes, stats.disk_used_bytes)


def _host(stats: MemberStats) -> ResourcesView:
    return ResourcesView(stats.cpu_cores, stats.memory_total_bytes, stats.disk_total_bytes)


# The cluster


def status_view(
    state: ClusterState,
    here: NodeIdentity,
    nodes: Mapping[str, Node],
    status: LogStatus,
    members: Sequence[MemberView],
    warnings: tuple[str, ...],
    silent: Collection[str] = (),
) -> StatusView:
    """Return the cluster's status view.

    `nodes` is keyed by NodeFacts.member, and `silent` holds the member names of unresponsive
    voters.
    """
    return StatusView(
        cluster_id=state.cluster_id,
        cluster_name=state.cluster_name,
        node=here,
        leader=leader_view(status, nodes),
        role=status.role.value,
        term=status.term,
        commit_index=status.commit_index,
        applied_index=status.applied_index,
        voters=tuple(
            _voter_view(voter.address, nodes, voter.address not in silent)
            for voter in status.voters
        ),
        members=member_counts(members),
        quorum=status.quorum,
        warnings=warnings,
        last_backup_at=rfc3339(
            max(
                (member.stats.backup_at_ms for member in members if member.stats is not None),
                default=0,
            )
        ),
        floating_address=_floating_address_view(state, status),
    )


def _floating_address_view(state: ClusterState, status: LogStatus) -> FloatingAddressView | None:
    address = state.settings.ingress.address
    holder = holder_of(state) if status.quorum else None  # without one, no lease is renewed
    return FloatingAddressView(address, holder.name if holder else None) if address else None


def leader_view(status: LogStatus, nodes: Mapping[str, Node]) -> LeaderView | None:
    if status.leader is None:
        return None
    node = nodes.get(status.leader)
    if node is None:
        return LeaderView(None, status.leader, None)
    return LeaderView(node.id, node.name, node.facts.http_address)


def _voter_view(address: str, nodes: Mapping[str, Node], responding: bool = True) -> VoterView:
    node = nodes.get(address)
    id_, name = (None, address) if node is None else (node.id, node.name)
    return VoterView(id_, name, responding)


def member_counts(members: Sequence[MemberView]) -> MemberCounts:
    found = {"alive": 0, "suspect": 0, "dead": 0, "left": 0}
    for member in members:
        found[member.state] = found.get(member.state, 0) + 1
    return MemberCounts(found["alive"], found["suspect"], found["dead"], found["left"])


def raft_view(
    here: str, nodes: Mapping[str, Node], status: LogStatus, progress: Sequence[Progress] = ()
) -> RaftView:
    """Return the view of the Raft membership. `nodes` is keyed by NodeFacts.member."""
    progress_by_address = {entry.address: entry for entry in progress}
    voters = [voter.address for voter in status.voters]
    learners = [
        node.facts.member
        for node in sorted(nodes.values(), key=lambda node: node.name)
        if role_of(node, status) == RaftRole.LEARNER.value
    ]
    return RaftView(
        node_id=here,
        role=status.role.value,
        term=status.term,
        leader=leader_view(status, nodes),
        commit_index=status.commit_index,
        applied_index=status.applied_index,
        voters=tuple(
            _raft_member(address, RaftRole.VOTER, nodes, status, progress_by_address)
            for address in voters
        ),
        learners=tuple(
            _raft_member(address, RaftRole.LEARNER, nodes, status, progress_by_address)
            for address in learners
        ),
        quorum=status.quorum,
        ready=status.ready,
    )


def _raft_member(
    address: str,
    role: RaftRole,
    nodes: Mapping[str, Node],
    status: LogStatus,
    progress_by_address: Mapping[str, Progress],
) -> RaftMemberView:
    known = _voter_view(address, nodes)
    is_leader = address == status.leader
    progress = progress_by_address.get(address)
    lag = progress.lag if progress is not None and progress.match_index else None
    if is_leader and (progress_by_address or len(status.voters) == 1):
        lag = 0
    return RaftMemberView(
        id=known.id,
        name=known.name,
        address=nodes[address].facts.raft_address if address in nodes else address,
        leader=is_leader,
        role=(RaftRole.LEADER if is_leader else role).value,
        lag=lag,
        caught_up=None if lag is None else lag <= LAG_ENTRIES_MAX,
        silent_s=progress.silent_ms / 1000 if progress is not None else None,
    )


def _numbers(stats: MemberStats) -> dict[str, float]:
    fields = msgspec.structs.asdict(stats).items()
    return {field: float(value) for field, value in fields if not isinstance(value, str)}


def gossip_view(member: MemberView) -> GossipMemberView:
    stats = member.stats
    return GossipMemberView(
        id=member.node_id,
        name=member.name,
        state=member.state,
        incarnation=member.incarnation,
        gossip_address=member.gossip_address,
        http_address=member.http_address,
        raft_address=member.raft_address,
        last_seen_at=rfc3339(member.last_seen_ms),
        stats=None if stats is None else _numbers(stats),
    )
