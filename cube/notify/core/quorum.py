"""Report a lost quorum, when there is no leader to do so and no log in which to record it."""

from collections.abc import Sequence

from cube.model.cluster import ClusterState, Node
from cube.model.findings import Finding, NoQuorum
from cube.model.ids import NodeId
from cube.model.notifications import NO_NOTIFICATIONS, NOTICES_MAX, Notice, Notifications
from cube.model.units import listed
from cube.notify.core.damping import Damper
from cube.ports.cluster import MemberView, silent_voters
from cube.ports.log import LogStatus

RESTART_MS = 30_000  # how long a planned restart of an agent may take before it counts as silence
NAMED_MAX = 10


def is_restarting(node: Node, now_ms: int) -> bool:
    """Return True if the node's agent is in a planned restart that has not taken too long."""
    return now_ms < min(node.restarting_until_ms, node.status_at_ms + RESTART_MS)


def lost_quorum(
    state: ClusterState,
    own_id: NodeId,
    status: LogStatus,
    members: Sequence[MemberView],
    now_ms: int,
) -> Finding | None:
    """Return a finding if this node has no contact with a majority of the voters."""
    if status.quorum:
        return None
    own = state.nodes.get(own_id)
    own_name = state.name_of_node(own_id)
    nodes = {node.facts.member: node for node in state.nodes.values()}
    voters = silent_voters(status, members, "" if own is None else own.facts.member)
    silent = {nodes[address].name if address in nodes else address for address in voters}
    silent |= {
        state.nodes[one.node_id].name
        for one in members
        if one.state != "alive" and one.node_id in state.nodes
    }
    leased = sorted(
        job.name
        for job in state.jobs.values()
        if job.listed and not job.stopped
        if any(group.is_leased for group in job.spec.groups.values())
        or any(task.live and task.has_project_lease for task in state.tasks_of_job(job.id))
    )
    parts = [
        status.fault and f"{own_name} cannot write its log: {status.fault}",
        silent and f"not responding: {listed(sorted(silent), NAMED_MAX)}",
        silent and f"start their agents again, or check the network of {own_name}",
        leased and f"tasks of {listed(leased, NAMED_MAX)} will stop when their leases expire",
        f"{'other' if leased else 'running'} tasks keep running, but nothing can be changed or replaced",
        f"{own_name}'s information about other nodes may be out of date",
    ]
    away = [node for node in nodes.values() if is_restarting(node, now_ms)]
    is_planned = bool(away) and set(voters) <= {node.facts.member for node in away}
    detail = "; ".join(str(part) for part in parts if part)
    return NoQuorum(own_name, detail=detail, is_expected=is_planned)


def is_reporter(state: ClusterState, own_id: NodeId, members: Sequence[MemberView]) -> bool:
    """Return True if this node is the survivor that reports a lost quorum.

    Survivors that can reach each other agree on the one that joined first.
    """
    alive = {own_id, *(member.node_id for member in members if member.state == "alive")}
    survivors = [(node.joined_at_ms, node.id) for node in state.nodes.values() if node.id in alive]
    return bool(survivors) and min(survivors)[1] == own_id


class QuorumWatch:
    """This node's own notices about the quorum. The node that reports a loss also reports its end."""

    def __init__(self) -> None:
        self.known = NO_NOTIFICATIONS
        self._damper = Damper()

    def step(self, lost: Finding | None, now_ms: int, monotonic_ms: int, *, reports: bool) -> None:
        """Add a notice to `known` if one is due."""
        known = self.known
        change = self._damper.step(known, [] if lost is None else [lost], now_ms, monotonic_ms, {})
        if change is None or (change.opened and not reports):
            return
        closed = tuple(known.open[key] for key in change.closed)
        notice = Notice(known.newest + 1, now_ms, change.opened, closed)
        self.known = Notifications(
            open={finding.key: finding for finding in change.opened},
            notices=(*known.notices, notice)[-NOTICES_MAX:],
        )

    def withdraw(self) -> None:
        """Forget the open report of a lost quorum, which nobody has received."""
        self.known = Notifications(notices=self.known.notices[:-1])
