"""Make an agent exit if its node was removed or another agent took over its identity.

Two agents can end up with the same identity if a data directory is copied.
"""

import asyncio
from collections.abc import Callable
from pathlib import Path

from cube.agent.network import NodeNetworking
from cube.agent.node import Node
from cube.agent.runtime.fatal_errors import EXIT_REMOVED, duplicate_identity_error
from cube.cluster.state_feed import StateFeed
from cube.model.cluster import NodeFacts
from cube.trust.joining.registration import Registration

# How long to wait for another node to confirm that this node is still a member. The node that
# reported the removal may have a diverged history. That happens if `cube cluster recover` is run
# while the majority is still alive.
REMOVAL_CONFIRMATION_S = 3.0
NETWORK_TEARDOWN_TIMEOUT_S = 10.0  # time allowed for tearing down this node's network
POLL_INTERVAL_S = 0.1


async def until_removed(node: Node, networking: NodeNetworking) -> None:
    """Wait until this node is reported as removed and no other node treats it as a member."""
    while True:
        await node.removed.wait()
        networking.on_removed()
        if not await _becomes_true(node.is_known, REMOVAL_CONFIRMATION_S):
            break
        node.removed.clear()
    _ = await _becomes_true(lambda: networking.has_left, NETWORK_TEARDOWN_TIMEOUT_S)


async def _becomes_true(condition: Callable[[], bool], timeout_s: float) -> bool:
    for _ in range(round(timeout_s / POLL_INTERVAL_S)):
        if condition():
            return True
        await asyncio.sleep(POLL_INTERVAL_S)
    return condition()


async def exit_on_duplicate_identity(
    registration: Registration, feed: StateFeed, own: NodeFacts, data_dir: Path
) -> None:
    """Raise Ended when another agent registers with this node's id.

    An agent's address never changes while it runs, so a different address in the state means that
    another agent has registered since. The agent that registered last keeps running.
    """
    await registration.name()
    index = -1
    was_here = False
    while True:
        state = await feed.changed(index)
        index = state.index
        node = state.nodes.get(own.id)
        is_here = node is not None and node.facts.raft_address == own.raft_address
        if was_here and node is not None and not is_here:
            raise duplicate_identity_error(node.facts.http_address, str(data_dir), EXIT_REMOVED)
        was_here = was_here or is_here
