"""Handlers for /v1/status, this node's health checks, and the Raft and gossip routes for operators."""

import contextlib

import msgspec

from cube.api import query, render
from cube.api.bodies import read_json
from cube.api.call import Call, Reply
from cube.api.errors import Problem
from cube.api.handlers.jobs.jobs import summaries
from cube.api.handlers.notifications import finding_view, problems
from cube.api.lookup import find_node
from cube.api.security.auth import CallerKind
from cube.model.cluster import Node
from cube.model.errors import Unavailable
from cube.model.views import health
from cube.model.views.answers import Page
from cube.model.views.cluster import (
    CallerView,
    GossipMemberView,
    NodeIdentity,
    RaftView,
    ReadyView,
    StatusView,
)
from cube.ports.cluster import not_ready, silent_voters
from cube.ports.log import Progress


async def show_status(call: Call) -> Reply[StatusView]:
    """Show the cluster's leader, voters and members, as this node sees them."""
    cluster = call.api.cluster
    members = cluster.members()
    here = cluster.node_id()
    node = call.state.nodes.get(here)
    if node is not None:
        name = node.name
    else:  # the node has joined, but its registration has not been applied yet
        name = next((member.name for member in members if member.node_id == here), "")
    identity = NodeIdentity(here, name, call.api.version)
    nodes = call.api.nodes_by_member.of(call.state.nodes)
    status = cluster.log_status()
    silent = silent_voters(status, members, node.facts.member if node is not None else "")
    # hide warnings from application tokens, because they could reveal other applications' jobs and
    # sites
    warnings = () if call.identity.app else cluster.warnings()
    view = render.status_view(call.state, identity, nodes, status, members, warnings, silent)
    return call.json(msgspec.structs.replace(view, caller=_caller(call)))


# Nodes do not use tokens, and neither do clients of an insecure cluster. For these callers, report
# the token role with equivalent permissions.
_ROLES = {CallerKind.TRUSTED: CallerKind.OPERATOR, CallerKind.NODE: CallerKind.VIEWER}


def _caller(call: Call) -> CallerView:
    actor = call.actor
    kind = call.identity.kind
    role = _ROLES.get(kind, kind)
    return CallerView(render.name_of(call.state, actor), role.value, actor, call.identity.app)


async def livez(call: Call) -> Reply[ReadyView]:
    """Check that this node's agent is running."""
    return call.json(ReadyView("alive"))


async def readyz(call: Call) -> Reply[ReadyView]:
    """Check that this node is up to date and has a leader."""
    reason = not_ready(call.api.cluster)
    if reason is not None:
        raise Problem("not_ready", reason, hint=call.api.cluster.joined_hint())
    return call.json(ReadyView("ready"))


class TransferBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A leadership transfer request.

    `node` is an id, a unique id prefix or a name. If it is omitted, any up-to-date voter is chosen.
    """

    node: str | None = None


async def show_raft(call: Call) -> Reply[RaftView]:
    """Show the voters and learners, and how far each of them lags behind the log."""
    return call.json(await _raft_view(call))


async def _raft_view(call: Call) -> RaftView:
    cluster = call.api.cluster
    progress: tuple[Progress, ...] = ()  # stays empty if there is no leader to report the progress
    with contextlib.suppress(Unavailable):
        progress = await cluster.progress()
    nodes = call.api.nodes_by_member.of(call.state.nodes)
    return render.raft_view(cluster.node_id(), nodes, cluster.log_status(), progress)


async def check_health(call: Call) -> Reply[health.HealthView]:
    """Check whether the cluster is as healthy as it was. Nothing is changed.

    Ask before you work on a host. Afterwards, send that response's `baseline` until `waiting_for`
    stays empty for a few seconds.
    """
    body, _ = await read_json(call, health.HealthBody)
    state = call.state
    raft = await _raft_view(call)
    findings = [finding_view(finding) for finding in await problems(call)]
    jobs = await summaries(call, [job for job in call.api.slots.ordered(state) if job.listed])
    nodes = call.api.nodes_in_order.of(state.nodes)
    status = call.api.cluster.log_status()
    now_ms = call.api.now_ms()

    def check() -> health.HealthView:
        node_views = [render.node_view(state, node, status, None, now_ms) for node in nodes]
        job_views = [render.job_view(state, job, summary, runs_max=1) for job, summary in jobs]
        return health.check_health(body, raft, node_views, job_views, findings)

    return call.json(await call.in_thread(check))


async def transfer_leadership(call: Call) -> Reply[RaftView]:
    """Hand over leadership to the named node, or to any up-to-date voter.

    If the named node is already the leader, nothing changes.
    """
    to = await _transfer_target(call)
    status = call.api.cluster.log_status()
    voters = {voter.address for voter in status.voters}
    if to is not None and to.facts.member not in voters:
        raise Problem("refused", f"{to.name} is not a voter, so it cannot become leader")
    is_leader = to is not None and to.facts.member == status.leader
    if not is_leader:
        if len(voters) < 2:
            raise Problem("refused", "there is no other voter to take over")
        await call.api.cluster.transfer_leadership(None if to is None else to.id)
        call.state = call.api.cluster.state()
    return await show_raft(call)


async def _transfer_target(call: Call) -> Node | None:
    body, _ = await read_json(call, TransferBody)
    return None if body.node is None else await call.find(find_node, body.node)


async def show_gossip(call: Call) -> Reply[Page[GossipMemberView]]:
    """List the cluster's members, as this node sees them through gossip."""
    members = call.api.cluster.members()
    page, following = query.sorted_page(members, lambda member: member.node_id, call.query)
    views = tuple(render.gossip_view(member) for member in page)
    return call.json(Page(views, following, call.state.index))
