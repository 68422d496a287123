"""Build the message shown when too few voters respond for a node to rejoin its cluster."""

from collections.abc import Sequence

from cube.model.cluster import ClusterState
from cube.ports.cluster import MemberView, silent_voters
from cube.ports.log import LogStatus


def without_quorum(
    status: LogStatus, own_name: str, members: Sequence[MemberView], state: ClusterState
) -> str:
    """Return a message naming the unresponsive voters, or "" if a majority is reachable.

    `own_name` is this node's NodeFacts.member.
    """
    voters = len(status.voters)
    silent = silent_voters(status, members, own_name)
    if not voters or status.leader is not None or voters - len(silent) > voters // 2:
        return ""
    names = {node.facts.member: node.name for node in state.nodes.values()}
    silent_names = ", ".join(sorted(names.get(address, address) for address in silent))
    return f"no quorum: {len(silent)} of {voters} voters are not responding: {silent_names}"
