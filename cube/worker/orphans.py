"""Stop the tasks that removed nodes left on this host."""

import logging
from collections.abc import Mapping

from cube.asyncutil.timeouts import within
from cube.cluster.state_feed import States
from cube.model.errors import DriverFailed
from cube.model.ids import NodeId
from cube.ports.reaper import Reaper

# The periodic check finds orphaned tasks that appeared after the node was removed, or that could
# not be stopped during an engine outage.
POLL_INTERVAL_S = 60.0

_log = logging.getLogger(__name__)


class Orphans:
    """A loop that stops the containers and processes of removed nodes.

    The ids of removed nodes are never reused (see TrustState), so it is safe to act on a stale
    state. A node never stops its own tasks, even if it is listed as removed.
    """

    def __init__(self, states: States, node_id: NodeId, drivers: Mapping[str, object]) -> None:
        """Create the loop. Drivers that do not implement Reaper are ignored."""
        self._states = states
        self._node_id = node_id
        self._reapers = {
            name: driver for name, driver in drivers.items() if isinstance(driver, Reaper)
        }
        self._failures: dict[str, str] = {}  # last error code, by driver name

    async def run(self) -> None:
        """Stop orphaned tasks after each node removal and every POLL_INTERVAL_S, until cancelled."""
        while True:
            known = self._states.state.trust.removed_nodes
            removed = known.keys() - {self._node_id}
            if removed:
                for name, reaper in sorted(self._reapers.items()):
                    await self._reap(name, reaper, removed)
            await within(POLL_INTERVAL_S, self._wait_for_removal(known))

    async def _reap(self, name: str, reaper: Reaper, removed: set[NodeId]) -> None:
        try:
            ended = await reaper.reap(removed)
        except DriverFailed as failed:
            # Log the error only once, because the check fails every time on a host without Docker.
            if failed.code != self._failures.get(name):
                _log.info("orphans_left driver=%s code=%s %s", name, failed.code, failed.message)
            self._failures[name] = failed.code
            return
        _ = self._failures.pop(name, None)
        if ended:
            _log.warning("orphans_ended driver=%s count=%d", name, ended)

    async def _wait_for_removal(self, known: Mapping[NodeId, int]) -> None:
        index = -1
        while True:
            state = await self._states.changed(index)
            if state.trust.removed_nodes is not known:
                return
            index = state.index
