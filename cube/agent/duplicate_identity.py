"""Stop one of two agents that share an identity because a data directory was copied."""

from __future__ import annotations

from pathlib import Path

from cube.agent.runtime.fatal_errors import EXIT_REMOVED, copied
from cube.cluster.state_feed import StateFeed
from cube.model.cluster import NodeFacts
from cube.trust.joining.registration import Registration


async def exit_on_duplicate_identity(
    registration: Registration, feed: StateFeed, own: NodeFacts, data_dir: Path
) -> None:
    """Raise Ended when another agent registers with this node's id.

    An agent's address never changes while it runs, so a different address in the state means that
    another agent has registered since. The agent that registered last keeps running.
    """
    await registration.name()
    index, was_here = -1, False
    while True:
        state = await feed.changed(index)
        index = state.index
        node = state.nodes.get(own.id)
        is_here = node is not None and node.facts.raft_address == own.raft_address
        if was_here and node is not None and not is_here:
            raise copied(node.facts.http_address, str(data_dir), EXIT_REMOVED)
        was_here = was_here or is_here
