"""Register this node's facts (such as its name, addresses and drivers) in the cluster's state."""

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

RETRY_S = 0.5  # initial delay after a failed registration; doubles up to RETRY_MAX_S
RETRY_MAX_S = 5.0
# This interval can be long, because the cluster's feature level rises at most once per release.
POLL_INTERVAL_S = 60.0

_log = logging.getLogger(__name__)


class Registration:
    """A loop that registers this node's facts at startup and whenever they change."""

    def __init__(
        self,
        *,
        facts: Callable[[], NodeFacts],
        propose: Propose,
        may_begin: asyncio.Event,
        level: Callable[[], int],
        changed: asyncio.Event,
        recorded: Callable[[], NodeFacts | None] = lambda: None,
    ) -> None:
        """Create the loop.

        `may_begin` is set once `facts` is complete, because a node that reports no drivers would
        get no tasks. `changed` is set when the facts may have changed. `level` returns the
        cluster's feature level. Facts above that level are left out (see model.levels), so the node
        registers again when the level rises. `recorded` returns this node's facts in the state.
        """
        self._facts = facts
        self._recorded = recorded
        self._level = level
        self._may_start = may_begin
        self._propose = propose
        self.changed = changed
        self._registered = asyncio.Event()
        self._name = ""

    async def name(self) -> str:
        """Wait until this node is registered, and return its name in the cluster."""
        await self._registered.wait()
        return self._name

    async def run(self) -> None:
        registered: tuple[int, NodeFacts] | None = None
        recorded: NodeFacts | None = None
        pause_s = RETRY_S
        self.changed.set()
        await self._may_start.wait()
        while True:
            await within(POLL_INTERVAL_S, self.changed.wait())
            self.changed.clear()
            facts = self._level(), self._facts()
            if facts == registered and not self._was_overwritten(recorded):
                continue
            if await self._register(RegisterNode(facts[1])):
                registered = facts
                recorded = self._recorded()
                pause_s = RETRY_S
            else:
                await asyncio.sleep(pause_s)
                pause_s = min(pause_s * 2, RETRY_MAX_S)
                self.changed.set()

    def _was_overwritten(self, recorded: NodeFacts | None) -> bool:
        """Return True if an earlier, delayed registration has replaced the latest one.

        Facts with another address come from a second host with this node's id, and must stay so
        that the conflict is noticed.
        """
        now = self._recorded()
        if now is None or recorded is None:
            return False
        return now != recorded and now.http_address == recorded.http_address

    async def _register(self, body: Body) -> bool:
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
