"""Hold the floating address on this node when cube.sites.core.floating says so."""

import asyncio
import logging
from collections.abc import Callable

from cube.asyncutil.timeouts import within
from cube.cluster.proposer import Propose
from cube.cluster.state_feed import States, until
from cube.model.cluster import ClusterState
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.ids import NodeId
from cube.model.network.floating import AddressReport, LeaseAddress
from cube.model.outcome import Done
from cube.ports.clock import Clock
from cube.sites.core.floating import Claimant, Hold, Inspect, Lan, Release, Wait

DEBOUNCE_S = 0.02
PROPOSAL_S = 2.0  # a later acceptance would leave little of the term
RETRY_S = 0.1
# After a host has removed the address, its connections go on until another host announces it, and
# new clients repeat their SYN. Requests get this long to finish. A host that forwards their SYN
# refuses them after 3 s.
LINGER_S = 0.8
LEAVE_S = 4.0  # how long the agent's exit may be delayed

_log = logging.getLogger(__name__)


class FloatingLoop:
    """A loop that every node runs. It does nothing while there is no floating address.

    `report` belongs in the node's facts, and `on_report` is called when it changes.
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        states: States,
        lan: Lan,
        propose: Propose,
        clock: Clock,
        on_report: Callable[[], None],
    ) -> None:
        self.report: AddressReport | None = None
        self._node_id = node_id
        self._states = states
        self._lan = lan
        self._propose = propose
        self._clock = clock
        self._on_report = on_report
        self._claimant = Claimant(node_id)
        self._acting = asyncio.Lock()

    async def run(self) -> None:
        """Run until cancelled. The state must be up to date, or the address may be removed."""
        try:
            while True:
                await until(self._states, self._has_work)
                index, until_ms = await self._act()
                changed = self._states.changed(index)
                if until_ms is None:
                    await changed
                elif await within((until_ms - self._clock.monotonic_ms()) / 1000, changed):
                    await asyncio.sleep(DEBOUNCE_S)
        finally:
            await self._lan.close()

    async def leave(self) -> None:
        """Prepare for the agent's exit: keep the address during a restart, or else hand it over."""
        self._claimant.leave(self._states.state)
        if self.report is not None:
            await within(LEAVE_S, self._act())

    def _has_work(self, state: ClusterState) -> bool:
        is_mine = state.address_lease.holder == self._node_id
        return bool(state.settings.ingress.address) or is_mine or self.report is not None

    async def _act(self) -> tuple[int, int | None]:
        """Run steps until one is a Wait. Return the state's index and the wait's deadline."""
        claimant = self._claimant
        now_ms = self._clock.monotonic_ms
        async with self._acting:
            while True:
                state = self._states.state  # read before the clock, as rule 3 needs
                step = claimant.next_step(state, now_ms())
                if claimant.report != self.report:
                    self.report = claimant.report
                    self._on_report()
                match step:
                    case Wait():
                        return state.index, step.until_ms
                    case Inspect():
                        report = await self._lan.inspect(step.address, probes=step.probes)
                        claimant.on_inspected(step, report, now_ms())
                    case Hold():
                        await self._hold(step)
                    case Release():
                        await self._release(step.command)

    async def _hold(self, step: Hold) -> None:
        if not await self._is_accepted(step.command):
            return
        try:
            await self._lan.add(step.command.address, step.until_ms, announces=step.announces)
        except Unavailable as error:
            _log.warning("address_not_added address=%s cause=%s", step.command.address, error)
            self._claimant.on_not_added(step, str(error), self._clock.monotonic_ms())
        else:
            self._claimant.on_added(step, self._clock.monotonic_ms())

    async def _release(self, command: LeaseAddress) -> None:
        try:
            if await self._lan.remove(command.address):
                await asyncio.sleep(LINGER_S)
        except Unavailable as error:
            _log.warning("address_not_removed address=%s cause=%s", command.address, error)
            await asyncio.sleep(PROPOSAL_S)
        else:
            await self._is_accepted(command)

    async def _is_accepted(self, command: LeaseAddress) -> bool:
        try:
            async with asyncio.timeout(PROPOSAL_S):
                if isinstance((await self._propose(command)).outcome, Done):
                    return True
        except (TimeoutError, Unavailable, OutcomeUnknown) as error:
            _log.debug("address_lease_failed cause=%s", str(error) or "no leader")
        await asyncio.sleep(RETRY_S)
        return False
