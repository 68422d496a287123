"""The parts of a node that every loop for volumes needs."""

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass

from cube.cluster.proposer import Propose
from cube.cluster.state_feed import States
from cube.model.cluster import ClusterState
from cube.model.commands import Body
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.ids import NodeId
from cube.model.outcome import Done, Outcome
from cube.ports.clock import Clock

_log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class NodeContext:
    """A node's access to its cluster.

    `caught_up` is StateFeed.caught_up, `clock` gives cluster time, and `new_id` is random.
    """

    id: NodeId
    states: States
    caught_up: asyncio.Event
    clock: Clock
    proposer: Propose
    new_id: Callable[[], str]

    @property
    def state(self) -> ClusterState:
        return self.states.state

    async def propose(self, body: Body) -> Outcome:
        """Propose a command in this node's name. May raise Unavailable or OutcomeUnknown."""
        return (await self.proposer(body, actor=f"node:{self.id}")).outcome

    async def try_to_propose(self, body: Body) -> Outcome | None:
        """Propose a command, and return None if no leader has answered."""
        try:
            return await self.propose(body)
        except (Unavailable, OutcomeUnknown) as error:
            _log.debug("volume_command_delayed command=%s cause=%s", type(body).__name__, error)
            return None

    async def is_accepted(self, body: Body) -> bool:
        """Propose a command, and return True if it is known to have been accepted."""
        return isinstance(await self.try_to_propose(body), Done)
