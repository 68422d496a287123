"""Remove the output of tasks that are no longer in the cluster's state.

The worker normally does this when a task disappears. This module handles tasks that disappeared
while no agent was running.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping

from cube.model.cluster import ClusterState
from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from cube.ports.driver import Driver
from cube.ports.kept import OutputKeeper

INITIAL_DELAY_S = (
    # delay after startup, so that the drivers are open and the worker has recovered its tasks
    120.0
)
# Cleanup can run infrequently, because leftover output only wastes disk space.
SWEEP_INTERVAL_S = 3600.0
# maximum number of tasks cleaned up in one pass, so that cleanup does not monopolise the driver
REMOVED_AT_ONCE_MAX = 100

_log = logging.getLogger(__name__)


class OutputGc:
    """A garbage collector for the output of tasks that are no longer in the state.

    Task ids are never reused, so a task's output is safe to remove once the task is missing from an
    up-to-date state.
    """

    def __init__(
        self,
        state: Callable[[], ClusterState],
        is_caught_up: Callable[[], bool],
        drivers: Mapping[str, Driver],
    ) -> None:
        self._state = state
        self._is_caught_up = is_caught_up
        self._drivers = drivers

    async def run(self) -> None:
        """Remove leftover task output periodically, until cancelled."""
        await asyncio.sleep(INITIAL_DELAY_S)
        while True:
            if self._is_caught_up():
                await self.sweep()
            await asyncio.sleep(SWEEP_INTERVAL_S)

    async def sweep(self) -> int:
        """Remove leftover task output, and return the number of tasks cleaned up."""
        count = 0
        for name in self.drivers:
            try:
                for task_id in (await self.left(name))[:REMOVED_AT_ONCE_MAX]:
                    count += await self.remove(name, task_id)
            except DriverFailed as failed:
                _log.info("output_left driver=%s code=%s", name, failed.code)
        if count:
            _log.info("forgotten_output_removed tasks=%d", count)
        return count

    @property
    def drivers(self) -> list[str]:
        """Return the names of the drivers that can list their stored task output."""
        return [
            name for name in sorted(self._drivers) if isinstance(self._drivers[name], OutputKeeper)
        ]

    async def kept(self, driver: str) -> list[TaskId]:
        """Return the ids of the tasks whose output the driver stores. May raise DriverFailed."""
        keeper = self._drivers[driver]
        assert isinstance(keeper, OutputKeeper)
        return await keeper.kept()

    async def left(self, driver: str) -> list[TaskId]:
        """Return the ids of tasks that have output but are not in the state. May raise DriverFailed."""
        kept = await self.kept(driver)
        # Read the state after querying the driver, so that it includes tasks placed in the
        # meantime.
        known = self._state().tasks
        return [task_id for task_id in kept if task_id not in known]

    async def remove(self, driver: str, task_id: TaskId) -> bool:
        """Remove all of the task's data from this node. May raise DriverFailed.

        Return False without removing anything if the task may still exist in the cluster.
        """
        if not self._is_caught_up() or task_id in self._state().tasks:
            return False
        await self._drivers[driver].remove(task_id, keep_logs=False)
        return True
