"""Warn about containers that cannot reach other hosts, or that cannot be kept from doing so."""

from __future__ import annotations

from msgspec.structs import replace

from cube.model.cluster import ClusterState, in_mesh
from cube.model.job import JobSpec
from cube.model.levels import SINCE
from cube.model.network.addressing import Transport
from cube.model.units import listed

NAMED_MAX = 3  # maximum number of nodes listed in the warning


def internal_if_supported(spec: JobSpec, level: int) -> tuple[JobSpec, list[str]]:
    """Return the job without `internal` if the cluster's level lacks it, and the warnings.

    Release 0.2.0 ran such compose files with a warning, and they must deploy during an upgrade.
    """
    names = sorted(name for name, group in spec.groups.items() if group.internal)
    if not names or level >= SINCE["GroupSpec.internal"]:
        return spec, []
    groups = {name: replace(group, internal=False) for name, group in spec.groups.items()}
    return replace(spec, groups=groups), [
        f"groups.{name}.internal: the tasks can still reach the internet; run the file again once "
        "the cluster's upgrade is complete"
        for name in names
    ]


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
