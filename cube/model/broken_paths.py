"""Find the pairs of nodes whose tasks cannot reach each other, from the nodes' probes."""

from collections import Counter

from cube.model.cluster import ClusterState, Node, in_mesh
from cube.model.ids import NodeId
from cube.model.lifecycle import NodeStatus
from cube.model.network.addressing import PathReport


def answers_probes(state: ClusterState, node: Node) -> bool:
    """Return True if the node is expected to answer network probes.

    For such a node, a missing reply indicates a fault.
    """
    is_up = node.status is NodeStatus.READY and not node.restarting_until_ms
    return is_up and node.facts.mesh.path is not None and in_mesh(state.settings, node)


def broken_paths(nodes: dict[int, Node]) -> set[frozenset[int]]:
    """Return the pairs of node numbers of which either reports that it cannot reach the other."""
    return {
        frozenset((number, other))
        for number, node in nodes.items()
        for other in (node.facts.mesh.path or PathReport()).unreachable
        if other in nodes
    }


def isolated_nodes(state: ClusterState) -> set[NodeId]:
    """Return the nodes that most others cannot reach, provided that they are a minority."""
    if not any(path.unreachable for one in state.nodes.values() if (path := one.facts.mesh.path)):
        return set()
    nodes = {node.number: node for node in state.nodes.values() if answers_probes(state, node)}
    counts = Counter(number for path in broken_paths(nodes) for number in path)
    found = {nodes[number].id for number, count in counts.items() if 2 * count >= len(nodes)}
    return found if 2 * len(found) < len(nodes) else set()
