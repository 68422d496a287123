"""Assemble the loops that run a node's volume operations, for the agent and the simulator."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine

from cube.cluster.proposer import Propose
from cube.cluster.state_feed import States
from cube.model.ids import NodeId
from cube.ports.clock import Clock
from cube.ports.volumes import VolumeDisk
from cube.volumes.assignment_loop import AssignmentLoop
from cube.volumes.cleanup_loop import CleanupLoop
from cube.volumes.drain_loop import DrainLoop
from cube.volumes.moves import HoldWatchdog
from cube.volumes.operation_loop import OperationLoop, Runners, StepProposer


class VolumeLoops:
    """A node's volume loops, each of which may restart after a crash.

    See the loops' classes for the arguments.
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        states: States,
        caught_up: asyncio.Event,
        clock: Clock,
        propose: Propose,
        new_seed: Callable[[], str],
        disk: Callable[[], VolumeDisk],
        runners: Runners,
        is_serving: Callable[[str], bool],
    ) -> None:
        self.operations = OperationLoop(
            node_id=node_id, states=states, caught_up=caught_up, propose=propose, runners=runners
        )
        steps = StepProposer(node_id, states, propose)
        self._watchdog = HoldWatchdog(
            node_id=node_id, states=states, clock=clock, steps=steps, is_serving=is_serving
        )
        self._drain = DrainLoop(
            node_id=node_id,
            states=states,
            caught_up=caught_up,
            clock=clock,
            propose=propose,
            new_seed=new_seed,
        )
        self._assignment = AssignmentLoop(
            node_id=node_id,
            states=states,
            caught_up=caught_up,
            clock=clock,
            propose=propose,
            new_seed=new_seed,
        )
        self._cleanup = CleanupLoop(
            node_id=node_id,
            states=states,
            caught_up=caught_up,
            clock=clock,
            propose=propose,
            disk=disk,
            is_running=self.operations.is_running,
        )

    def by_name(self) -> dict[str, Callable[[], Coroutine[None, None, None]]]:
        return {
            "volume operations": self.operations.run,
            "volume holds": self._watchdog.run,
            "volume drain": self._drain.run,
            "standby assignment": self._assignment.run,
            "volume clean-up": self._cleanup.run,
        }
