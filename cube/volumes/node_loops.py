"""Assemble the loops that run a node's volume operations, for the agent and the simulator."""

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial

from cube.cluster.state_feed import until
from cube.model.outcome import Done
from cube.ports.volumes import VolumeDisk
from cube.scheduler.rollout import is_draining
from cube.scheduler.standbys import next_change
from cube.scheduler.volume_drains import next_move
from cube.volumes.cleanup_loop import CleanupLoop
from cube.volumes.context import NodeContext
from cube.volumes.moves import watch_holds
from cube.volumes.operation_loop import OperationLoop, Runners

ASSIGNMENT_POLL_S = 2.0
DRAIN_POLL_S = 1.0


class VolumeLoops:
    """A node's volume loops, each of which may restart after a crash."""

    def __init__(
        self,
        node: NodeContext,
        *,
        disk: Callable[[], VolumeDisk],
        runners: Runners,
        is_serving: Callable[[str], bool],
    ) -> None:
        self.operations = OperationLoop(node, runners=runners)
        cleanup = CleanupLoop(node, disk=disk, is_running=self.operations.is_running)
        self.by_name: dict[str, Callable[[], Coroutine[None, None, None]]] = {
            "volume operations": self.operations.run,
            "volume holds": partial(watch_holds, node, is_serving),
            "volume drain": partial(_drain, node),
            "standby assignment": partial(_assign_standbys, node),
            "volume clean-up": cleanup.run,
        }


async def _assign_standbys(node: NodeContext) -> None:
    """Give this node's volume sets their standbys, and replace or end them when necessary."""
    await node.caught_up.wait()
    while True:
        state = node.state
        change = next_change(state, node.id, node.clock.now_ms(), node.new_id())
        if change is not None and isinstance(await node.try_to_propose(change), Done):
            continue
        await asyncio.sleep(ASSIGNMENT_POLL_S)
        # Only an existing standby can become due for a change while the state stays the same.
        has_standby = any(standby.source == node.id for standby in state.storage.standbys)
        if change is None and not has_standby:
            await node.states.changed(state.index)


async def _drain(node: NodeContext) -> None:
    """Start the moves that take this node's volumes elsewhere while it is being drained."""
    await node.caught_up.wait()
    while True:
        await until(node.states, lambda state: is_draining(state.nodes.get(node.id)))
        if request := next_move(node.state, node.id, node.clock.now_ms(), node.new_id()):
            await node.try_to_propose(request)
        await asyncio.sleep(DRAIN_POLL_S)
