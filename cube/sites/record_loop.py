"""The leader's loop that keeps the DNS records of the sites equal to the entry nodes.

Each change is committed to the log before the provider is called. That tells the next leader which
records are Cube's, and it stops a leader that has lost its quorum.
"""

import asyncio
import logging
from collections.abc import Sequence

from cube.cluster.proposer import Propose
from cube.cluster.state_feed import States, until
from cube.model.dns import DnsReport, DnsSettings, RecordDnsNames
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.outcome import Rejected
from cube.ports.clock import Clock
from cube.sites.core.dns_interface import DnsProvider
from cube.sites.core.records import RecordPlanner, is_news, report_of
from cube.sites.core.scratch_records import try_writes
from cube.sites.terms import Term, lead

STEP_S = 0.5
RETRY_S = 2.0  # after a command has failed

_log = logging.getLogger(__name__)


class RecordLoop:
    """A loop that runs on every node, and acts only on the leader."""

    def __init__(self, states: States, propose: Propose, dns: DnsProvider, clock: Clock) -> None:
        self._states = states
        self._propose = propose
        self._dns = dns
        self._clock = clock

    async def run(self, term: Term) -> None:
        """Run forever. Without a DNS provider, this only waits for the state to change."""
        while True:
            await until(self._states, lambda state: bool(state.settings.ingress.dns.provider))
            await lead(term, self._lead, "DNS records")

    async def _lead(self, term: int) -> None:
        planner = RecordPlanner(self._clock.monotonic_ms())
        while self._states.state.settings.ingress.dns.provider:
            try:
                if not await self._step(term, planner):
                    await asyncio.sleep(STEP_S)
            except (Unavailable, OutcomeUnknown) as error:
                _log.info("dns_waits cause=%s", error)
                await asyncio.sleep(RETRY_S)

    async def _step(self, term: int, planner: RecordPlanner) -> bool:
        """Read and change the names that are due. Return False if there are none."""
        state = self._states.state
        now_ms = self._clock.monotonic_ms()
        settings = state.settings.ingress.dns
        planner.observe(state, now_ms)
        if forgotten := planner.forgotten(state):
            await self._commit(term, settings, forgotten=forgotten)
            return False
        if not (names := planner.due(state, now_ms)):
            if planner.is_test_due(now_ms):
                await self._test(term, settings, planner)
            return False
        listings = await self._dns.read(settings, names)
        state = self._states.state  # the nodes may have changed while the provider was answering
        planner.observe(state, self._clock.monotonic_ms())
        reports, changes = planner.plan(state, listings)
        await self._commit(term, settings, reports)
        if changes:
            changed = await self._dns.change(settings, changes)
            known = self._states.state.dns_names
            after = (report_of(name, known, one) for name, one in changed.items())
            await self._commit(term, settings, [r for r in after if is_news(r, known.get(r.name))])
            listings |= changed
        planner.finish(self._states.state, listings, self._clock.monotonic_ms())
        return True

    async def _test(self, term: int, settings: DnsSettings, planner: RecordPlanner) -> None:
        """Change a scratch record, and keep its name in the state for as long as that fails."""
        name = settings.scratch_name
        failure = await try_writes(self._dns, settings, name)
        known = self._states.state.dns_names.get(name)
        is_certain = planner.finish_test(failure, self._clock.monotonic_ms())
        if not is_certain or failure == (known and known.failure):
            return
        if failure is None:
            await self._commit(term, settings, forgotten=(name,))
        else:
            await self._commit(term, settings, [DnsReport(name, failure=failure)])

    async def _commit(
        self,
        term: int,
        settings: DnsSettings,
        reports: Sequence[DnsReport] = (),
        forgotten: tuple[str, ...] = (),
    ) -> None:
        if not reports and not forgotten:
            return
        body = RecordDnsNames(term, settings, tuple(reports), forgotten)
        outcome = (await self._propose(body, actor="leader")).outcome
        if isinstance(outcome, Rejected):
            raise Unavailable(outcome.message)
        for report in reports:
            if report.failure is not None and not report.claimed:
                _log.warning("dns_failed name=%s cause=%s", report.name, report.failure)
