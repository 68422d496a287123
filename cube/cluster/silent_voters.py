"""Why a node that starts does not come back into its cluster: too few of the voters answer it."""

from __future__ import annotations

from collections.abc import Sequence

from cube.model.cluster import ClusterState
from cube.ports.cluster import MemberView, silent_voters
from cube.ports.log import LogStatus


def without_quorum(
    status: LogStatus, own_name: str, members: Sequence[MemberView], state: ClusterState
) -> str:
    """Which voters this node does not hear of, as a sentence; empty while a majority of them is there.
    `own_name`: this node's NodeFacts.member."""
    voters = len(status.voters)
    silent = silent_voters(status, members, own_name)
    if not voters or status.leader is not None or voters - len(silent) > voters // 2:
        return ""
    names = {node.facts.member: node.name for node in state.nodes.values()}
    who = ", ".join(sorted(names.get(address, address) for address in silent))
    return f"no quorum: {len(silent)} of {voters} voters are not responding: {who}"
