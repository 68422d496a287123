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
            if not state.volumes:
                await self._states.changed(state.index)
            elif not await self._make_change():
                await asyncio.sleep(CHECK_INTERVAL_S)

    async def _make_change(self) -> bool:
        """Propose the next change, if there is one. Return True if it was applied."""
        now_ms = self._clock.now_ms()
        change = next_change(self._states.state, self._node_id, now_ms, self._new_seed())
        if change is None:
            return False
        try:
            proposed = await self._propose(change, actor=f"node:{self._node_id}")
        except (Unavailable, OutcomeUnknown) as error:
            _log.info("standby_change_delayed id=%s cause=%s", change.id, error)
            return False
        return isinstance(proposed.outcome, Done)
