"""Correct the state with what a node knows by itself while it has no quorum.

Without a leader, nothing can be written to the log. The node therefore applies to a copy of the
state what would have been written: the reports of its own tasks, and the nodes that gossip has
found dead. The copy is only shown, and nothing is ever decided from it.
"""

from msgspec.structs import replace

from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.ids import CommandId
from cube.model.lifecycle import GossipStatus, NodeStatus
from cube.ports.cluster import Cluster
from cube.statemachine.apply import apply

# the reads that show the corrected state
PATHS = frozenset(
    {
        "/v1/attention",
        "/v1/jobs",
        "/v1/jobs/{job}",
        "/v1/jobs/{job}/why",
        "/v1/nodes",
        "/v1/nodes/{node}",
        "/v1/summary",
        "/v1/tasks",
        "/v1/tasks/{task}",
    }
)
_DEAD_REASON = "gossip says dead"


class LocalView:
    """The corrected state, which is kept until the state or the corrections change."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._known: tuple[ClusterState, list[c.Body], ClusterState] | None = None

    def of(self, state: ClusterState, now_ms: int) -> ClusterState:
        """Return `state` itself if this node has a quorum, and otherwise the corrected copy."""
        if self._cluster.log_status().quorum:
            self._known = None
            return state
        bodies = self._corrections(state, now_ms)
        if self._known is None or self._known[0] is not state or self._known[1] != bodies:
            corrected = state
            for number, body in enumerate(bodies):
                command = c.Command(id=CommandId(f"local-{number}"), body=body)
                entry = c.Entry(index=state.index, term=state.term, at_ms=now_ms, command=command)
                corrected = apply(corrected, entry).state
            self._known = (state, bodies, replace(corrected, now_ms=state.now_ms))
        return self._known[2]

    def _corrections(self, state: ClusterState, now_ms: int) -> list[c.Body]:
        cluster = self._cluster
        gone = (GossipStatus.DEAD, GossipStatus.LEFT)
        dead = sorted(one.node_id for one in cluster.members() if one.state in gone)
        return [
            c.ReportTasks(cluster.node_id(), cluster.own_reports()),
            *(
                c.SetNodeStatus(state.term, node.id, NodeStatus.DOWN, _DEAD_REASON)
                for node in map(state.nodes.get, dead)
                if node is not None
                and node.status in (NodeStatus.READY, NodeStatus.SUSPECT)
                and node.restarting_until_ms <= now_ms
            ),
        ]
