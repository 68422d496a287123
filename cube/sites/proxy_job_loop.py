"""The leader's loop that keeps the proxy job running as long as there are sites."""

import asyncio
import logging
from collections.abc import Callable

from cube.asyncutil.timeouts import within
from cube.cluster.proposer import Propose
from cube.cluster.state_feed import States
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.ids import JobId
from cube.model.outcome import Rejected
from cube.model.proxy_trust import ACTOR
from cube.ports.clock import Clock
from cube.sites.core.proxy_config import owners
from cube.sites.core.proxy_job import next_step

POLL_INTERVAL_S = 1.0
RETRY_S = 5.0  # delay after a rejected command, for example when another job uses the ports

_log = logging.getLogger(__name__)


async def keep_ingress(
    states: States,
    leads: Callable[[], bool],
    propose: Propose,
    new_id: Callable[[], str],
    clock: Clock,
) -> None:
    """Create, update or delete the proxy job as needed. Runs forever.

    `leads` returns True if this node is the leader and its state is up to date.
    """
    jobs = None
    has_sites = False
    idle_since_ms = clock.monotonic_ms()
    last_rejection = ""
    while True:
        await within(POLL_INTERVAL_S, states.changed(states.state.index))
        state = states.state
        now_ms = clock.monotonic_ms()
        if state.jobs is not jobs:
            jobs = state.jobs
            has_sites = bool(owners(state.jobs))
        if has_sites or state.settings.ingress.dashboard_site or not leads():
            idle_since_ms = now_ms
        if not leads():
            continue
        step = next_step(state, now_ms - idle_since_ms, JobId(new_id()))
        if step is None:
            last_rejection = ""
            continue
        try:
            outcome = (await propose(step, actor=ACTOR)).outcome
        except Unavailable, OutcomeUnknown:
            continue  # no need to pause before retrying, because propose() has already waited
        if isinstance(outcome, Rejected):
            if outcome.message != last_rejection:
                _log.warning("ingress_refused cause=%s", outcome.message)
            last_rejection = outcome.message
            await asyncio.sleep(RETRY_S)
        else:
            _log.info("ingress_changed command=%s", type(step).__name__)
