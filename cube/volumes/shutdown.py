"""Make sure that an orderly shutdown of the host loses no writes.

The node first announces the shutdown, which rules out an automatic failover to an older copy. It
then stops the tasks that keep data, and waits while their standbys take a last copy. A set whose
copy arrives may fail over without any loss. Any other set waits for the host to return.
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Protocol

from cube.asyncutil.timeouts import within
from cube.cluster.state_feed import until
from cube.data.protection.failovers import is_gone, lacks_last_copy
from cube.model.cluster import ClusterState
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.ids import TaskId
from cube.model.restarts import SHUTDOWN_HOLD, AnnounceShutdown, ShutdownStep
from cube.model.storage.standbys import Standby
from cube.model.task import Task
from cube.volumes.context import NodeContext
from cube.volumes.core.standby_rounds import copied_set

SHUTDOWN_S_MAX = 75  # how long the host's shutdown may be delayed
ANNOUNCE_S_MAX = 10.0  # enough for an election
RETRY_S = 0.5
PROBE_S = 2.0  # how often to check that the cluster can still record a copy
FAILED_ROUNDS_MAX = 2

_log = logging.getLogger(__name__)


class AnonymousVolumes(Protocol):
    """The part of cube.worker.volume_watch.VolumeWatch that a shutdown needs."""

    def undecided(self) -> list[Task]: ...

    async def look(self) -> None: ...


@dataclass
class OrderlyShutdown:
    """A node's part in its host's shutdown. `wait_until_held` is WorkerLoop.wait_until_held."""

    node: NodeContext
    anonymous: AnonymousVolumes
    wait_until_held: Callable[[str], Awaitable[None]]
    _has_begun: bool = False

    async def run(self) -> None:
        """End the shutdown that an earlier agent announced, so that its tasks start again."""
        while True:
            await until(self.node.states, self._is_outdated)
            await self._announce(ShutdownStep.OVER)
            await asyncio.sleep(RETRY_S)

    def _is_outdated(self, state: ClusterState) -> bool:
        node = state.nodes.get(self.node.id)
        return not self._has_begun and node is not None and node.shutdown is not None

    async def prepare(self) -> None:
        """Return when the host may go down, and after SHUTDOWN_S_MAX at the latest."""
        self._has_begun = True
        if not await within(SHUTDOWN_S_MAX, self._send_last_copies()):
            _log.warning("last_copies_not_sent cause=timeout")

    async def _send_last_copies(self) -> None:
        state = self.node.state
        tasks = tuple(task.id for task in self.anonymous.undecided())
        failures = {one.id: one.failures for one in self._standbys(state)}
        if not (failures or tasks):
            return
        if not await self._announce(ShutdownStep.STOPPING, tasks):
            return
        await self.wait_until_held(SHUTDOWN_HOLD)
        with contextlib.suppress(Unavailable, OutcomeUnknown):
            await self.anonymous.look()

        def is_over(state: ClusterState) -> bool:
            return not any(
                lacks_last_copy(state, self.node.id, one.copy)
                and one.failures < failures.get(one.id, 0) + FAILED_ROUNDS_MAX
                and not is_gone(state, one.target)
                and copied_set(state, one)
                and not one.stream  # it cannot catch up with a database that has stopped
                for one in self._standbys(state)
            )

        # Repeating the step changes nothing, but fails if the other hosts are going down too.
        while await self._announce(ShutdownStep.STOPPED):
            if await within(PROBE_S, until(self.node.states, is_over)):
                return

    def _standbys(self, state: ClusterState) -> list[Standby]:
        return [one for one in state.storage.standbys if one.source == self.node.id]

    async def _announce(self, step: ShutdownStep, tasks: tuple[TaskId, ...] = ()) -> bool:
        """Propose the step. Return False if no leader has answered within ANNOUNCE_S_MAX."""
        body = AnnounceShutdown(self.node.id, step, tasks)
        if not (is_done := await within(ANNOUNCE_S_MAX, self._insist(body))):
            _log.warning("shutdown_step_not_recorded step=%s cause=no_leader", step)
        return is_done

    async def _insist(self, body: AnnounceShutdown) -> None:
        while True:
            if await self.node.try_to_propose(body) is not None:
                return
            await asyncio.sleep(RETRY_S)
