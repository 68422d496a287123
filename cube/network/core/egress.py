"""Containers that reach nothing on other hosts, because a program is missing on theirs."""

from __future__ import annotations

from cube.model.cluster import ClusterState, in_mesh
from cube.model.network.addressing import Transport
from cube.model.units import listed

NAMED_MAX = 3  # nodes that the warning names


def without_egress(state: ClusterState) -> list[str]:
    """A warning, if there are other hosts. Names resolve on these nodes, and connections time out: nothing
    else tells what is missing."""
    there = [node for node in state.nodes.values() if in_mesh(state.settings, node)]
    lacking = sorted(
        (node for node in there if not node.facts.mesh.public_key), key=lambda node: node.name
    )
    is_alone = len({node.facts.advertise for node in there}) < 2
    if not lacking or is_alone or state.settings.network.transport is Transport.PLAIN:
        return []
    names = listed([node.name for node in lacking], NAMED_MAX)
    return [
        f"containers on {names} have {lacking[0].facts.mesh.reason}, then restart the agent there"
    ]
