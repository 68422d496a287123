"""Detect that a node was removed from its cluster, so that its agent exits instead of retrying forever."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from cube.agent.network import NodeNetworking
from cube.agent.node import Node

# Wait this long for another node to confirm our membership. The node that reported the removal may
# have a diverged history, after `cube cluster recover` was run while the majority was alive.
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
