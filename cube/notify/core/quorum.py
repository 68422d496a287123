"""Report a lost quorum, when there is no leader to do so and no log in which to record it."""

from __future__ import annotations

from collections.abc import Sequence

from cube.model.cluster import ClusterState
from cube.model.findings import Finding, FindingCode
from cube.model.ids import NodeId
from cube.model.notifications import NO_NOTIFICATIONS, NOTICES_MAX, Notice, Notifications
from cube.notify.core.damping import Damper
from cube.ports.cluster import MemberView, silent_voters
from cube.ports.log import LogStatus


def lost_quorum(
    state: ClusterState, own_id: NodeId, status: LogStatus, members: Sequence[MemberView]
) -> Finding | None:
    """Return a finding if this node has no contact with a majority of the voters."""
    if status.quorum:
        return None
    own = state.nodes.get(own_id)
    names = {node.facts.member: node.name for node in state.nodes.values()}
    silent = silent_voters(status, members, "" if own is None else own.facts.member)
    detail = ", ".join(sorted(names.get(address, address) for address in silent))
    return Finding(FindingCode.NO_QUORUM, state.name_of_node(own_id), detail=detail)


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
