"""Tell the cluster which of this node's volumes hold data. See cube.model.volume_contents."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Container, Mapping, Sequence

from cube.asyncutil.timeouts import within
from cube.cluster.proposer import Propose
from cube.cluster.state_feed import States
from cube.model.cluster import ClusterState
from cube.model.commands import TaskReport
from cube.model.commands.storage import ReportVolumes, SeenVolume, WrittenVolume
from cube.model.errors import DriverFailed, OutcomeUnknown, Unavailable
from cube.model.ids import NodeId, TaskId
from cube.model.job import MOUNTS_MAX, DriverName
from cube.model.levels import SINCE
from cube.model.lifecycle import TaskState
from cube.model.task import Task
from cube.model.volume_contents import after_seeing, may_keep_data, mounted_by
from cube.model.volume_sets import sets_on
from cube.ports.clock import Clock
from cube.ports.driver import Driver
from cube.ports.volumes import VolumeInspector

POLL_S_MIN, POLL_S_MAX = 0.5, 3.0  # the interval doubles from the moment when a task starts
REST_FACTOR = 10  # a look at large volumes is followed by a pause this many times as long
REST_S_MAX = 60.0

_log = logging.getLogger(__name__)


class VolumeWatch:
    """A loop that reports written anonymous volumes, and volumes that were filled or emptied.

    Without a driver that can look into volumes, it does nothing.
    """

    def __init__(
        self,
        node_id: NodeId,
        states: States,
        drivers: Mapping[str, Driver],
        propose: Propose,
        clock: Clock,
    ) -> None:
        self._clock = clock  # gives cluster time
        self._node_id, self._states, self._propose = node_id, states, propose
        driver: object = drivers.get(DriverName.DOCKER)
        self._driver = driver if isinstance(driver, VolumeInspector) else None
        self._looking = asyncio.Lock()
        self._has_started = asyncio.Event()
        self._settled: set[tuple[TaskId, int]] = set()  # attempts with no volume left to watch
        self._last: tuple[ReportVolumes, object] | None = None  # with the tasks at that time

    async def run(self) -> None:
        loop, pause_s = asyncio.get_running_loop(), POLL_S_MIN
        while self._driver is not None:
            has_started = await within(pause_s, self._has_started.wait())
            self._has_started.clear()
            pause_s = POLL_S_MIN if has_started else min(2 * pause_s, POLL_S_MAX)
            began_s = loop.time()
            with contextlib.suppress(Unavailable, OutcomeUnknown):
                await self.look()
            await asyncio.sleep(min(REST_FACTOR * (loop.time() - began_s), REST_S_MAX))

    async def before_reporting(self, reports: Sequence[TaskReport]) -> None:
        """Report the volumes of attempts that have ended, before anybody acts on their end.

        Redis, for one, writes only as it stops. May raise Unavailable or OutcomeUnknown.
        """
        if any(report.state is TaskState.RUNNING for report in reports):
            self._has_started.set()
        ended = {report.task_id for report in reports if report.exit_code is not None}
        state = self._states.state
        tasks = filter(None, map(state.tasks.get, ended if self._driver else ()))
        if any(self._is_undecided(state, task) or mounted_by(state, task) for task in tasks):
            await self.look(ended)

    def undecided(self) -> list[Task]:
        """Return the tasks that may still write to an anonymous volume for the first time."""
        state = self._states.state
        return [one for one in state.tasks_of_node(self._node_id) if self._is_undecided(state, one)]

    def _is_undecided(self, state: ClusterState, task: Task) -> bool:
        is_open = not task.released and (task.id, task.attempt) not in self._settled
        return is_open and task.driver == DriverName.DOCKER and may_keep_data(state, task)

    async def look(self, only: Container[TaskId] | None = None) -> None:
        """Examine the volumes, and report what is new. May raise Unavailable or OutcomeUnknown.

        `only` limits the tasks whose anonymous volumes are examined.
        """
        if self._driver is None or self._states.state.level < SINCE[ReportVolumes.__name__]:
            return
        async with self._looking:
            state = self._states.state
            try:
                written = await self._written(self._driver, only)
                report = ReportVolumes(self._node_id, written, await self._seen(self._driver))
            except DriverFailed as failure:
                _log.debug("volumes_not_examined code=%s", failure.code)
                return
            last = self._last
            is_repeated = last is not None and last[0] == report and last[1] is state.tasks
            if report.seen or (report.written and not is_repeated):
                await self._propose(report, actor=f"node:{self._node_id}")
                self._last = report, state.tasks

    async def _written(
        self, driver: VolumeInspector, only: Container[TaskId] | None
    ) -> tuple[WrittenVolume, ...]:
        tasks = {one.id: one for one in self.undecided() if only is None or one.id in only}
        found = await driver.anonymous_volumes(tasks) if tasks else {}
        self._settled |= {(id_, tasks[id_].attempt) for id_, left in found.items() if not left}
        on_node = self._states.state.tasks_of_node(self._node_id)
        self._settled &= {(task.id, task.attempt) for task in on_node}
        return tuple(
            WrittenVolume(task_id, volume.target, volume.engine_name)
            for task_id, volumes in found.items()
            for volume in volumes[:MOUNTS_MAX]
            if volume.is_written
        )

    async def _seen(self, driver: VolumeInspector) -> tuple[SeenVolume, ...]:
        state = self._states.state
        names = (name for one in sets_on(state, self._node_id) for name in one.named_volumes)
        records = [state.storage.data_of(self._node_id, name) for name in names]
        found = (
            await driver.volume_contents([one.engine_name for one in records]) if records else {}
        )
        return tuple(
            SeenVolume(data.name, data.engine_name, found[data.engine_name])
            for data in records
            if data.engine_name in found
            and after_seeing(state, data, found[data.engine_name], self._clock.now_ms()) != data
        )
