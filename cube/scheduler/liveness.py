"""The leader's logic for deciding which nodes are up (docs/architecture.md#when-a-node-fails).

This module does no I/O and uses monotonic time. It has two sources of evidence: heartbeats to the
leader, and gossip. Either source can make a node suspect. Both must agree before a node is declared
down quickly, because declaring a node down restarts its tasks elsewhere.

- Suspect: gossip suspects the node, or two heartbeats are missing.
- Down: gossip does not report the node alive, and no heartbeat has arrived for node_grace.
  Regardless of gossip, a node is also down after `HEARD_BY_GOSSIP_ONLY_MS` without a heartbeat
  (its disk may be full). If a down node still follows the log, it reports its running tasks and
  becomes suspect again. While its tasks answer (see `signs_of_life`), a node stays suspect, but for
  no longer than agent_grace. Neither wait outlasts a project's lease, because the project has then
  stopped, and can fail over only once its node is down. A node that has waived its leases is not
  bound by agent_grace, because declaring it down would only cut off its projects.
- Ready: heartbeats arrive and gossip reports the node alive. Regardless of gossip, a node is also
  ready after GOSSIP_LAG_MS of uninterrupted heartbeats (a firewall may block UDP but not HTTP),
  unless gossip suspects it.

In a large cluster, heartbeats are sent less often (see `heartbeat_stretch`). The time that two
missing heartbeats then take in addition is added to node_grace.

A node in a planned restart (AnnounceRestart) stays suspect until it registers again or the restart
times out. Its heartbeats are ignored, because heartbeats sent just before the restart cannot be
distinguished from heartbeats sent after it.

A new leader has no history, so silence is measured from the last heartbeat or the start of this
leader's term, whichever is later. The leader itself is always ready. The gossip state `left` counts
as dead, because an agent also announces that state on an ordinary shutdown, after which the node is
still a member. Only a command ends membership.
"""

import math
from collections.abc import Callable, Mapping

import msgspec

from cube.model.cluster import ClusterState, Node
from cube.model.cluster_warnings import WarningText
from cube.model.derived import Derived
from cube.model.ids import NodeId
from cube.model.lifecycle import GossipStatus, NodeStatus
from cube.model.reasons import NodeReason
from cube.model.units import format_duration, listed
from cube.scheduler.signs_of_life import SignOfLife

# The default of `node_grace`. It covers a pause of 8 s, and a heartbeat interval on either side.
NODE_GRACE_MS = 10_000
AGENT_GRACE_MS = 70_000  # the default of `agent_grace`
ELECTION_MS = 1_000  # the usual time from a leader's death until the next term begins
HEARTBEATS_MISSING_MAX = 2  # number of missed heartbeats after which a node is considered suspect
HEARTBEATS_PER_S_MAX = 50  # each costs the leader about a millisecond
STRETCH_MAX = 10  # enough for 500 nodes
GOSSIP_LAG_MS = 10_000  # after this long, uninterrupted heartbeats override gossip
# This delay gives an operator time to free disk space. Kubernetes waits just as long before
# evicting the pods of an unresponsive node.
HEARD_BY_GOSSIP_ONLY_MS = 300_000
BRAKE_WINDOW_MS = 60_000
NAMES_SHOWN_MAX = 5
# The rule that at most half of the nodes may be declared down at once applies only if at least this
# many nodes are failing. A single node can always be declared down, even in a two-node cluster.
BRAKE_NODES_MIN = 2


def stretch_for(node_count: int) -> int:
    """Return the factor on the heartbeat interval that keeps the leader within its rate."""
    return min(max(1, math.ceil(node_count / HEARTBEATS_PER_S_MAX)), STRETCH_MAX)


def heartbeat_stretch(state: ClusterState) -> int:
    """Return the factor by which nodes may lengthen the heartbeat interval in this cluster."""
    return stretch_for(len(state.nodes))


def heartbeat_stretch_of(state: ClusterState, node_id: NodeId) -> int:
    """Return the factor by which this node lengthens its heartbeat interval if it needs no lease.

    The primary of a standby keeps the short interval, because a failover measures the lost writes up
    to its last heartbeat.
    """
    stretch = heartbeat_stretch(state)
    if stretch > 1 and any(standby.source == node_id for standby in state.storage.standbys):
        return 1
    return stretch


def is_mass_failure(failing: int, registered: int) -> bool:
    """Return True if this many failures within BRAKE_WINDOW_MS keep nodes from being declared down."""
    return failing >= BRAKE_NODES_MIN and failing * 2 > registered


def braked(nodes: Mapping[NodeId, Node]) -> list[Node]:
    """Return the nodes that are unresponsive but were not declared down, sorted by name.

    This happens when too many nodes fail at once.
    """
    found = [node for node in nodes.values() if node.is_braked]
    return sorted(found, key=lambda node: (node.name, node.id))


def brake_warning(nodes: Mapping[NodeId, Node]) -> WarningText | None:
    """Return a warning if so many nodes failed at once that some were not declared down.

    The result depends only on the cluster state.
    """
    held = braked(nodes)
    if not held:
        return None
    names = listed([node.name for node in held], NAMES_SHOWN_MAX)
    return WarningText(
        f"{len(held)} of {len(nodes)} nodes are not responding ({names})",
        "more than half would go "
        f"down within {format_duration(BRAKE_WINDOW_MS)}, which suggests a network or leader problem, so "
        "their tasks are not replaced until half of the nodes are back or you remove the "
        "permanently lost ones with `cube node rm`",
    )


class Verdict(msgspec.Struct, frozen=True):
    """The node status changes that result from a liveness check.

    `changes` lists the nodes whose status or status reason must be updated, sorted by node id. At
    most half of the nodes may be declared down within BRAKE_WINDOW_MS. If that limit keeps
    apparently dead nodes from being declared down, `brake` explains why; otherwise it is None.
    """

    changes: tuple[tuple[NodeId, NodeStatus, str], ...]
    brake: str | None


def _down(nodes: Mapping[NodeId, Node]) -> list[NodeId]:
    down = (NodeStatus.DOWN, NodeStatus.LEFT)
    return [node_id for node_id, node in nodes.items() if node.status in down]


class Liveness:
    """A tracker of node heartbeats during one leadership term."""

    def __init__(
        self,
        node_grace_ms: int = NODE_GRACE_MS,
        agent_grace_ms: int = AGENT_GRACE_MS,
        sign_of_life: Callable[[NodeId], SignOfLife | None] = lambda _node_id: None,
        project_lease_ms: Callable[[NodeId], int | None] = lambda _node_id: None,
    ) -> None:
        self.stretch = 1  # the caller keeps this equal to `heartbeat_stretch`
        self._node_grace_ms = node_grace_ms
        self._agent_grace_ms = agent_grace_ms
        self._sign_of_life = sign_of_life
        self._project_lease_ms = project_lease_ms
        self._heartbeat_ms = 1000
        self._since_ms = 0
        self._leader: NodeId | None = None
        self._last_ms: dict[NodeId, int] = {}
        # when this leader began to expect heartbeats from each node
        self._known_ms: dict[NodeId, int] = {}
        # nodes from which heartbeats are expected; never modified
        self._expected: Mapping[NodeId, Node] | None = None
        # start of each node's uninterrupted run of heartbeats
        self._steady_ms: dict[NodeId, int] = {}
        self._downed_ms: dict[NodeId, int] = {}  # when this leader declared each node down
        self._down = Derived(_down)

    def leader_since(self, mono_ms: int, leader: NodeId | None = None) -> None:
        """Start a new term as leader, and forget the heartbeats of earlier terms.

        `leader` is this node's id. If it is omitted, this node is judged like any other and must
        record its own heartbeats.
        """
        self._since_ms = mono_ms
        self._leader = leader
        self._last_ms.clear()
        self._known_ms.clear()
        self._expected = None
        self._steady_ms.clear()
        self._downed_ms.clear()

    def on_heartbeat(self, node_id: NodeId, mono_ms: int) -> None:
        last_ms = self._last_ms.get(node_id)
        if last_ms is None or mono_ms - last_ms > self._gap_ms:
            self._steady_ms[node_id] = mono_ms
        self._last_ms[node_id] = max(mono_ms, last_ms or mono_ms)

    def silent_ms(self, nodes: Mapping[NodeId, Node], mono_ms: int) -> dict[NodeId, int]:
        """Return a mapping from each down node to the time since its last acknowledged heartbeat.

        Acknowledgements by any leader count. The durations are lower bounds.
        """
        return {
            node_id: mono_ms - max(self._last_ms.get(node_id, 0), self._since_ms)
            for node_id in self._down.of(nodes)
        }

    @property
    def _gap_ms(self) -> int:
        """Return the longest gap between two heartbeats that does not count as an interruption.

        The result includes half an interval of slack, because heartbeats are never exactly on time.
        """
        interval_ms = self._heartbeat_ms * self.stretch
        return HEARTBEATS_MISSING_MAX * interval_ms + interval_ms // 2

    @property
    def _grace_ms(self) -> int:
        """Return node_grace, plus the time by which stretching has lengthened the longest gap."""
        return self._node_grace_ms + self._gap_ms - self._gap_ms // self.stretch

    def decide(
        self,
        nodes: Mapping[NodeId, Node],
        gossip: Mapping[NodeId, GossipStatus],
        mono_ms: int,
        time_ms: int = 0,
    ) -> Verdict:
        """Return the node status changes that are due. The caller is assumed to apply them.

        A node missing from `gossip` is treated as not confirmed alive. `time_ms` is the cluster
        time.
        """
        if self._expected is not nodes or len(self._last_ms) > len(nodes):
            self._expect(nodes, mono_ms)
        changes: list[tuple[NodeId, NodeStatus, str]] = []
        heard_ms = self._last_ms.get
        gap_ms = self._gap_ms
        ready, alive = NodeStatus.READY, GossipStatus.ALIVE  # looking up an enum member is slow
        for node_id, node in nodes.items():
            if (  # fast path for healthy nodes, which `_evaluate` would leave unchanged
                node.status is ready
                and not node.is_braked
                and gossip.get(node_id) is alive
                and mono_ms - heard_ms(node_id, -gap_ms - 1) <= gap_ms
            ):
                continue
            if time_ms < node.restarting_until_ms:
                continue
            status, reason = self._evaluate(node, gossip.get(node_id), mono_ms)
            # A new leader keeps the node status that its predecessor set until it has evidence of
            # its own.
            has_evidence = node_id in self._last_ms or mono_ms - self._since_ms >= self._grace_ms
            has_new_answer = (reason == NodeReason.ANSWERING) != (
                node.status_reason == NodeReason.ANSWERING
            )
            if status is not node.status or (has_evidence if node.is_braked else has_new_answer):
                changes.append((node_id, status, reason))
        changes.sort(key=lambda change: change[0])
        return self._apply_brake(nodes, changes, mono_ms)

    def _expect(self, nodes: Mapping[NodeId, Node], mono_ms: int) -> None:
        """Expect heartbeats from exactly these nodes, and forget all other nodes."""
        for removed_id in [
            known_id for known_id in {**self._known_ms, **self._last_ms} if known_id not in nodes
        ]:
            self._known_ms.pop(removed_id, None)
            self._last_ms.pop(removed_id, None)
            self._steady_ms.pop(removed_id, None)
        # Measure a newly joined node's silence from now, so that it does not appear overdue.
        known_ms = mono_ms if self._known_ms else self._since_ms
        for node_id in nodes:
            self._known_ms.setdefault(node_id, known_ms)
        self._expected = nodes

    def _evaluate(
        self, node: Node, gossip_status: GossipStatus | None, mono_ms: int
    ) -> tuple[NodeStatus, str]:
        if node.id == self._leader:
            return NodeStatus.READY, ""
        is_down = node.status in (NodeStatus.DOWN, NodeStatus.LEFT)
        last_ms = self._last_ms.get(node.id)
        silent_ms = mono_ms - (self._known_ms[node.id] if last_ms is None else last_ms)
        if last_ms is not None and silent_ms <= self._gap_ms:
            if gossip_status is GossipStatus.ALIVE:
                return NodeStatus.READY, ""
            # A stretched gap is long enough for a node to die in, so only a fresh heartbeat may
            # overrule gossip.
            is_fresh = silent_ms <= self._gap_ms // self.stretch
            if (
                gossip_status is not GossipStatus.SUSPECT
                and (is_fresh or node.status is NodeStatus.READY)
                and mono_ms - self._steady_ms[node.id] >= GOSSIP_LAG_MS
            ):
                return NodeStatus.READY, ""
            if is_down or gossip_status is None or node.status_reason == NodeReason.ANSWERING:
                return node.status, node.status_reason  # gossip has not seen the node yet
            return NodeStatus.SUSPECT, f"gossip reports it as {gossip_status}"
        if is_down:
            return node.status, node.status_reason
        is_alive = gossip_status is GossipStatus.ALIVE
        if is_alive and node.status_reason == NodeReason.REVIVED:
            return node.status, node.status_reason
        grace_ms = max(self._grace_ms, HEARD_BY_GOSSIP_ONLY_MS) if is_alive else self._grace_ms
        if last_ms is None and self._known_ms[node.id] == self._since_ms:
            # The node may be the previous leader, which was already silent during the election.
            grace_ms -= min(ELECTION_MS, self._node_grace_ms // 10)
        is_awaited = silent_ms < self._agent_grace_ms or node.has_waived_leases
        sign = self._sign_of_life(node.id) if is_awaited else None
        if silent_ms >= grace_ms and (sign is None or mono_ms - sign.at_ms >= self._grace_ms):
            return NodeStatus.DOWN, NodeReason.SILENT
        lease_ms = self._project_lease_ms(node.id)
        if lease_ms is not None and silent_ms >= max(lease_ms, self._grace_ms):
            return NodeStatus.DOWN, NodeReason.SILENT
        # The probes end when gossip hears the agent again, which can precede its next heartbeat.
        is_back = is_alive and node.status_reason == NodeReason.ANSWERING and is_awaited
        if is_back or (sign is not None and sign.is_complete):
            return NodeStatus.SUSPECT, NodeReason.ANSWERING
        if gossip_status not in (GossipStatus.ALIVE, None):
            return NodeStatus.SUSPECT, f"gossip reports it as {gossip_status}"
        if silent_ms > self._gap_ms:
            return NodeStatus.SUSPECT, f"no heartbeat for {format_duration(silent_ms)}"
        return node.status, node.status_reason  # too early to decide, so keep the current status

    def _apply_brake(
        self,
        nodes: Mapping[NodeId, Node],
        changes: list[tuple[NodeId, NodeStatus, str]],
        mono_ms: int,
    ) -> Verdict:
        """Return the status changes, omitting those that would declare too many nodes down.

        At most half of the registered nodes may be declared down within BRAKE_WINDOW_MS.
        """
        self._downed_ms = {
            node_id: at_ms
            for node_id, at_ms in self._downed_ms.items()
            if mono_ms - at_ms < BRAKE_WINDOW_MS
            and node_id in nodes
            and nodes[node_id].status is not NodeStatus.READY
        }
        down = [change for change in changes if change[1] is NodeStatus.DOWN]
        registered = (
            sum(node.status is not NodeStatus.LEFT for node in nodes.values()) if down else 0
        )
        recent = set(self._downed_ms) | {node_id for node_id, _, _ in down}
        brake: str | None = None
        if down and is_mass_failure(len(recent), registered):
            names = ", ".join(nodes[node_id].name for node_id, _, _ in down[:5])
            brake = (
                f"{len(recent)} of {registered} nodes would be down within "
                f"{format_duration(BRAKE_WINDOW_MS)} ({names}): this suggests a problem with "
                "the network or this node, so their tasks are not replaced until half of them are back"
            )
            changes = [
                (node_id, NodeStatus.SUSPECT, NodeReason.BRAKED)
                if status is NodeStatus.DOWN
                else (node_id, status, reason)
                for node_id, status, reason in changes
            ]
        changes = [
            (node_id, status, reason)
            for node_id, status, reason in changes
            if (status, reason) != (nodes[node_id].status, nodes[node_id].status_reason)
        ]
        for node_id, status, _ in changes:
            if status is NodeStatus.DOWN:
                self._downed_ms[node_id] = mono_ms
        return Verdict(tuple(changes), brake)
