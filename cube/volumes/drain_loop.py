"""Start the moves that take this node's volumes elsewhere while it is being drained."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from cube.cluster.proposer import Propose
from cube.cluster.state_feed import States
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.ids import NodeId
from cube.ports.clock import Clock
from cube.scheduler.rollout import is_draining
from cube.scheduler.volume_drains import next_move

CHECK_INTERVAL_S = 1.0

_log = logging.getLogger(__name__)


class DrainLoop:
    """A loop that proposes volume moves off a draining node (see cube.scheduler.volume_drains).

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
            if not is_draining(state.nodes.get(self._node_id)):
                await self._states.changed(state.index)
                continue
            request = next_move(state, self._node_id, self._clock.now_ms(), self._new_seed())
            if request is not None:
                try:
                    await self._propose(request, actor=f"node:{self._node_id}")
                except (Unavailable, OutcomeUnknown) as error:
                    _log.info("drain_move_delayed volume=%s cause=%s", request.names[0], error)
            await asyncio.sleep(CHECK_INTERVAL_S)
