"""This node's facts in the cluster's state."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from cube.asyncutil.timeouts import within
from cube.cluster.proposer import Propose
from cube.model.cluster import NodeFacts
from cube.model.commands import Body, RegisterNode
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.outcome import NodeRegistered, Rejected
from cube.ports.cluster import Proposed

RETRY_S = 0.5  # first pause when the cluster could not be told; doubles up to
RETRY_MAX_S = 5.0
LOOK_S = 60.0  # the cluster's level rises once in a release

_log = logging.getLogger(__name__)


class Registration:
    """The state says of this node what `facts` says: told at the start, and whenever that has changed."""

    def __init__(
        self,
        facts: Callable[[], NodeFacts],
        propose: Propose,
        may_begin: asyncio.Event,
        level: Callable[[], int],
        changed: asyncio.Event,
    ) -> None:
        """`may_begin`: `facts` is complete. (Without its drivers a node would be given nothing.) `changed`:
        it may be another now.
        `level`: the cluster's. What is above it is left out of the facts (model.levels), so they are told
        again when it has risen."""
        self._facts = facts
        self._level = level
        self._may_begin = may_begin
        self._propose = propose
        self.changed = changed
        self._registered = asyncio.Event()
        self._name = ""

    async def name(self) -> str:
        """As the cluster calls this node, once it is registered."""
        await self._registered.wait()
        return self._name

    async def run(self) -> None:
        told: tuple[int, NodeFacts] | None = None
        pause_s = RETRY_S
        self.changed.set()
        await self._may_begin.wait()
        while True:
            await within(LOOK_S, self.changed.wait())
            self.changed.clear()
            facts = self._level(), self._facts()
            if facts == told:
                continue
            if await self._tell(RegisterNode(facts[1])):
                told = facts
                pause_s = RETRY_S
            else:
                await asyncio.sleep(pause_s)
                pause_s = min(pause_s * 2, RETRY_MAX_S)
                self.changed.set()

    async def _tell(self, body: Body) -> bool:
        try:
            proposed: Proposed = await self._propose(body, actor="node")
        except (Unavailable, OutcomeUnknown) as error:
            _log.warning("registration_failed cause=%s", error)
            return False
        match proposed.outcome:
            case NodeRegistered(name=name):
                _log.info("registered node=%s", name)
                self._name = name
                self._registered.set()
                return True
            case Rejected(reason=reason, message=message):
                _log.error("registration_refused reason=%s message=%s", reason, message)
                return False
            case outcome:
                raise AssertionError(f"a registration cannot end as {outcome!r}")
