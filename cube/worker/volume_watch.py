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
from cube.model.commands import RaiseLevel, TaskReport
from cube.model.commands.storage import ReportVolumes, SeenVolume, WrittenVolume
from cube.model.errors import DriverFailed, OutcomeUnknown, Unavailable
from cube.model.ids import NodeId, TaskId
from cube.model.job import MOUNTS_MAX, DriverName
from cube.model.levels import SINCE, behind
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
LEVEL = SINCE[ReportVolumes.__name__]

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
        tasks = state.tasks_of_node(self._node_id)
        return [one for one in tasks if not one.released and self._is_undecided(state, one)]

    def _is_undecided(self, state: ClusterState, task: Task) -> bool:
        is_open = (task.id, task.attempt) not in self._settled
        return is_open and task.driver == DriverName.DOCKER and may_keep_data(state, task)

    async def look(self, only: Container[TaskId] | None = None) -> None:
        """Examine the volumes, and report what is new. May raise Unavailable or OutcomeUnknown.

        `only` limits the tasks whose anonymous volumes are examined.
        """
        if self._driver is None or not _can_reach_level(self._states.state):
            return
        async with self._looking:
            state = self._states.state
            try:
                written = await self._written(self._driver, only)
                if state.level < LEVEL:
                    if not written:
                        return
                    # An update would lose this data, which matters more than the way back.
                    await self._propose(RaiseLevel(LEVEL), actor=f"node:{self._node_id}")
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
        """Return the written volumes, newest task first, so that a slot keeps its newest data.

        A task that has ended counts too, because it may have done so before an upgrade.
        """
        state = self._states.state
        on_node = sorted(state.tasks_of_node(self._node_id), key=lambda task: -task.fence)
        tasks = [one for one in on_node if self._is_undecided(state, one)]
        tasks = [one for one in tasks if only is None or one.id in only]
        found = await driver.anonymous_volumes({one.id for one in tasks}) if tasks else {}
        written: list[WrittenVolume] = []
        for task in tasks:
            volumes = found.get(task.id)
            new = [one for one in volumes or () if one.is_written][:MOUNTS_MAX]
            written += [WrittenVolume(task.id, one.target, one.engine_name) for one in new]
            if volumes == [] or (task.released and not new):
                self._settled.add((task.id, task.attempt))
        self._settled &= {(task.id, task.attempt) for task in on_node}
        return tuple(written)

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


def _can_reach_level(state: ClusterState) -> bool:
    return state.level >= LEVEL or not (state.settings.hold_level or behind(state, LEVEL))
