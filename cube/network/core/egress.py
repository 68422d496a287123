"""Warn about containers that cannot reach other hosts."""

from cube.model.cluster import ClusterState, in_mesh
from cube.model.network.addressing import Transport
from cube.model.units import listed

NAMED_MAX = 3  # maximum number of nodes listed in the warning


def without_egress(state: ClusterState) -> list[str]:
    """Return a warning if any node of a multi-host cluster lacks WireGuard.

    On such nodes, names resolve but connections time out, with no other hint at the cause.
    """
    mesh_nodes = [node for node in state.nodes.values() if in_mesh(state.settings, node)]
    lacking = sorted(
        (node for node in mesh_nodes if not node.facts.mesh.public_key), key=lambda node: node.name
    )
    is_alone = len({node.facts.advertise for node in mesh_nodes}) < 2
    if not lacking or is_alone or state.settings.network.transport is Transport.PLAIN:
        return []
    names = listed([node.name for node in lacking], NAMED_MAX)
    return [
        f"containers on {names} have {lacking[0].facts.mesh.reason}, then restart the agent there"
    ]
