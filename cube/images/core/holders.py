"""Choose the nodes to ask for an external image that its registry does not deliver."""

from cube.model.cluster import ClusterState, Node
from cube.model.ids import NodeId
from cube.model.job import DriverName
from cube.model.lifecycle import NodeStatus

ASKED_MAX = 10


def likely_holders(state: ClusterState, here: NodeId, digest: str) -> list[Node]:
    """Return the other nodes that may have the image, first those whose tasks have run it.

    Nodes of another architecture are left out, because they have another variant of the digest.
    """
    if (own := state.nodes.get(here)) is None:
        return []
    users = {task.node_id for task in state.tasks.values() if task.image_digest == digest}
    standbys = {one.target for one in state.storage.standbys if one.source in users}
    others = [
        node
        for node in state.nodes.values()
        if node.id != here and node.status in (NodeStatus.READY, NodeStatus.SUSPECT)
        if DriverName.DOCKER in node.facts.drivers and node.processor.native == own.processor.native
    ]

    def rank(node: Node) -> tuple[bool, bool, bool, str]:
        is_silent = node.status is not NodeStatus.READY
        return node.id not in users, node.id not in standbys, is_silent, node.name

    return sorted(others, key=rank)[:ASKED_MAX]
