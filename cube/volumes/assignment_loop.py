"""Give this node's volume sets their standbys, and replace or end them when necessary."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from cube.cluster.proposer import Propose
from cube.cluster.state_feed import States
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.ids import NodeId
from cube.model.outcome import Done
from cube.model.storage.standbys import AssignStandby, EndStandby
from cube.ports.clock import Clock
from cube.scheduler.standbys import next_change

CHECK_INTERVAL_S = 2.0

_log = logging.getLogger(__name__)


class AssignmentLoop:
    """A loop that proposes the changes that cube.scheduler.standbys chooses.

    `clock` gives cluster time, and `new_seed` returns a random string.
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
    ) -> None:
        self._node_id = node_id
        self._states = states
        self._caught_up = caught_up
        self._clock = clock
        self._propose = propose
        self._new_seed = new_seed

    async def run(self) -> None:
        await self._caught_up.wait()
        while True:
            state = self._states.state
            change = next_change(state, self._node_id, self._clock.now_ms(), self._new_seed())
            if change is not None and await self._apply(change):
                continue
            await asyncio.sleep(CHECK_INTERVAL_S)
            # Only an existing standby can become due for a change while the state stays the same.
            if change is None and all(
                one.source != self._node_id for one in state.storage.standbys
            ):
                await self._states.changed(state.index)

    async def _apply(self, change: AssignStandby | EndStandby) -> bool:
        """Propose the change. Return True if it was applied."""
        try:
            proposed = await self._propose(change, actor=f"node:{self._node_id}")
        except (Unavailable, OutcomeUnknown) as error:
            _log.info("standby_change_delayed id=%s cause=%s", change.id, error)
            return False
        return isinstance(proposed.outcome, Done)
