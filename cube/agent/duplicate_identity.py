"""A copied data directory: two agents with one identity, of which one has to end."""

from __future__ import annotations

from pathlib import Path

from cube.agent.runtime.fatal_errors import EXIT_REMOVED, copied
from cube.cluster.state_feed import StateFeed
from cube.model.cluster import NodeFacts
from cube.trust.joining.registration import Registration


async def end_of_twins(
    registration: Registration, feed: StateFeed, own: NodeFacts, data_dir: Path
) -> None:
    """An agent's address does not change while it runs: where the state has another after its registration,
    another agent has registered as this node since. The later one stays. Raises Ended."""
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
