"""Tell the cluster which of this node's volumes hold data. See cube.data.volumes.contents."""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Container, Mapping, Sequence

import msgspec

from cube.asyncutil.timeouts import within
from cube.cluster.proposer import Propose
from cube.cluster.state_feed import States
from cube.data.specs.anonymous_volumes import is_scratch
from cube.data.volumes.contents import (
    Ending,
    after_seeing,
    ending_explains_emptiness,
    has_unchecked_writer,
)
from cube.data.volumes.dropped_volumes import after_mounting
from cube.data.volumes.sets import copies_in, sets_on
from cube.data.volumes.task_volumes import (
    anonymous_volumes_of,
    may_keep_data,
    mounted_by,
    offered_volumes,
    unrecorded_volumes,
)
from cube.model.cluster import ClusterState
from cube.model.commands import TaskReport
from cube.model.commands.storage import MountedVolumes, ReportVolumes, SeenVolume, WrittenVolume
from cube.model.diagnostics.refusals import VOLUME_MISSING
from cube.model.errors import DriverFailed, OutcomeUnknown, Unavailable
from cube.model.ids import NodeId, TaskId
from cube.model.job import ANONYMOUS_VOLUMES_MAX, DriverName
from cube.model.launch import Launch, Observation
from cube.model.lifecycle import TaskState
from cube.model.outcome import Rejected
from cube.model.storage.operations import Contents, VolumeData
from cube.model.task import Task
from cube.ports.clock import Clock
from cube.ports.driver import Driver
from cube.ports.volumes import FoundVolume, VolumeInspector

POLL_S_MIN = 0.5
POLL_S_MAX = 10.0
POLL_GROWTH = 1.25  # the interval grows by this factor with each look after a task has started
STOP_DELAY_S_MAX = 3.0  # how long a look may delay a stop, or the news of it
REST_FACTOR = 10  # a look at large volumes is followed by a pause this many times as long
REST_S_MAX = 60.0

_log = logging.getLogger(__name__)


class VolumeWatch:
    """A loop that reports written anonymous volumes, and volumes that were filled or emptied.

    Without a driver that can look into volumes, it does nothing. `prepare_data` is awaited before
    each start, and may raise DriverFailed.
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
        self._node_id = node_id
        self._states = states
        self._propose = propose
        driver: object = drivers.get(DriverName.DOCKER)
        self._driver = driver if isinstance(driver, VolumeInspector) else None
        self.prepare_data: Callable[[Launch], Awaitable[None]] | None = None
        self._looking = asyncio.Lock()
        self._has_started = asyncio.Event()
        self._settled: set[tuple[TaskId, int]] = set()  # attempts with no volume left to watch
        self._last: tuple[ReportVolumes, object] | None = None  # with the tasks at that time
        self._paths: dict[tuple[TaskId, int], set[str]] = {}  # where attempts have volumes
        self._started: set[TaskId] = set()  # tasks that were started with all of their data
        # Volumes that tasks have emptied, by Docker name, until the log has recorded it. A task may
        # start before that, and write a new database that would otherwise pass for the old one.
        self._emptied: dict[str, SeenVolume] = {}

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        pause_s = POLL_S_MIN
        while self._driver is not None:
            has_started = await within(pause_s, self._has_started.wait())
            self._has_started.clear()
            pause_s = POLL_S_MIN if has_started else min(POLL_GROWTH * pause_s, POLL_S_MAX)
            began_s = loop.time()
            with contextlib.suppress(Unavailable, OutcomeUnknown):
                await self.look()
            await asyncio.sleep(min(REST_FACTOR * (loop.time() - began_s), REST_S_MAX))

    async def before_launch(self, launch: Launch, *, is_start: bool) -> Launch:
        """Return the launch spec, without expecting the files that the volumes' tasks have deleted.

        This needs no leader. May raise DriverFailed.
        """
        if self._driver is None:
            return launch
        copies = dict(launch.volume_copies)
        filled = {name: copy for name, copy in copies.items() if copy.expected > Contents.EMPTY}
        engine_names = [copy.engine_name for copy in filled.values()]
        found = await self._driver.volume_contents(engine_names) if filled else {}
        state = self._states.state
        is_complete = True
        for name, copy in filled.items():
            data = state.storage.data_of(self._node_id, name)
            if data.engine_name == copy.engine_name and data.engine_name in found:
                seen = self._as_seen(state, data, found[data.engine_name], ())
                data = after_seeing(state, data, seen, self._clock.now_ms())
                copies[name] = msgspec.structs.replace(copy, expected=data.contents)
                is_complete = is_complete and not data.is_missing
        if is_start and is_complete:
            self._started.add(launch.task_id)
            if self.prepare_data is not None:
                await self.prepare_data(launch)
        return msgspec.structs.replace(launch, volume_copies=copies)

    async def before_reporting(self, reports: Sequence[TaskReport]) -> None:
        """Report the volumes of attempts that have ended, before anybody acts on their end.

        Redis, for one, writes only as it stops. May raise Unavailable or OutcomeUnknown.
        """
        if any(report.state is TaskState.RUNNING for report in reports):
            self._has_started.set()
        tasks = self._states.state.tasks
        endings = [
            Ending(tasks[report.task_id], report.exit_code)
            for report in reports
            if report.task_id in tasks
            and (
                report.exit_code is not None
                or report.reason == VOLUME_MISSING
                or report.state in (TaskState.COMPLETED, TaskState.FAILED)
            )
        ]
        await self._look_after(endings)

    async def watch_stop(
        self, task_id: TaskId, stop: Callable[[], Awaitable[Observation]]
    ) -> Observation:
        """Stop a task, and examine its volumes before and after, to tell whether it empties them."""
        state = self._states.state
        task = state.tasks.get(task_id)
        if task is None or not (names := mounted_by(state, task)):
            return await stop()
        intact: frozenset[str] = frozenset()
        if await within(STOP_DELAY_S_MAX, self.check(names)):
            intact = frozenset(names) - {*self._states.state.storage.missing(self._node_id, names)}
        seen = await stop()
        with contextlib.suppress(Unavailable, OutcomeUnknown):
            ending = Ending(task, seen.exit_code, intact)
            await within(STOP_DELAY_S_MAX, self._look_after([ending]))
        return seen

    async def _look_after(self, endings: Sequence[Ending]) -> None:
        state = self._states.state
        names = {name for one in endings for name in mounted_by(state, one.task)}
        if names or any(self._is_undecided(state, one.task) for one in endings):
            await self._look({one.task.id for one in endings}, names, endings)

    async def check(self, names: Container[str]) -> None:
        """Examine these volumes at once, for example so that an empty copy does not count."""
        with contextlib.suppress(Unavailable, OutcomeUnknown):
            await self._look((), names, ())

    def undecided(self) -> list[Task]:
        """Return the tasks that may still write to an anonymous volume for the first time."""
        state = self._states.state
        tasks = state.tasks_of_node(self._node_id)
        return [one for one in tasks if not one.released and self._is_undecided(state, one)]

    def _is_undecided(self, state: ClusterState, task: Task) -> bool:
        is_open = (task.id, task.attempt) not in self._settled
        return is_open and task.driver == DriverName.DOCKER and may_keep_data(state, task)

    async def look(self) -> None:
        """Examine the volumes, and report what is new. May raise Unavailable or OutcomeUnknown."""
        await self._look(None, None, ())

    async def _look(
        self,
        only: Container[TaskId] | None,
        names: Container[str] | None,
        endings: Sequence[Ending],
    ) -> None:
        """Examine the anonymous volumes of the tasks `only`, and `names`. None stands for all."""
        if self._driver is None:
            return
        async with self._looking:
            state = self._states.state
            try:
                written = await self._written(self._driver, only)
                seen = await self._seen(self._driver, names, endings)
                mounted = await self._mounted(self._driver) if only is None else ()
                report = ReportVolumes(self._node_id, written, seen, mounted)
            except DriverFailed as failure:
                _log.debug("volumes_not_examined code=%s", failure.code)
                return
            last = self._last
            is_repeated = last is not None and last[0] == report and last[1] is state.tasks
            if report.seen or report.mounted or (report.written and not is_repeated):
                proposed = await self._propose(report, actor=f"node:{self._node_id}")
                is_taken = not isinstance(proposed.outcome, Rejected)
                self._last = (report, state.tasks) if is_taken else None
                for seen_volume in report.seen if is_taken else ():
                    if seen_volume.is_left_by_task:
                        self._emptied.pop(seen_volume.engine_name, None)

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
            group = state.group_of(task)
            if volumes and group is not None:
                volumes = [volume for volume in volumes if not is_scratch(group, volume.target)]
            new = [one for one in volumes or () if one.is_written][:ANONYMOUS_VOLUMES_MAX]
            written += [WrittenVolume(task.id, one.target, one.engine_name) for one in new]
            if volumes == [] or (task.released and not new):
                self._settled.add((task.id, task.attempt))
        self._settled &= {(task.id, task.attempt) for task in on_node}
        self._started &= {task.id for task in on_node if not task.released}
        return tuple(written)

    async def _mounted(self, driver: VolumeInspector) -> tuple[MountedVolumes, ...]:
        """Return the running tasks that use other anonymous volumes than the state assumes."""
        state = self._states.state
        by_attempt = {
            (task.id, task.attempt): records
            for task in state.tasks_of_node(self._node_id)
            if task.state is TaskState.RUNNING and may_keep_data(state, task)
            if (records := [*anonymous_volumes_of(state, task), *offered_volumes(state, task)])
        }
        unknown = {task_id for task_id, _ in by_attempt.keys() - self._paths.keys()}
        found = await driver.volume_paths(unknown) if unknown else {}
        self._paths = {
            attempt: paths
            for attempt in by_attempt
            if (paths := self._paths.get(attempt, found.get(attempt[0]))) is not None
        }
        changed = []
        for (task_id, number), paths in self._paths.items():
            records = by_attempt[task_id, number]
            if after_mounting(state, state.tasks[task_id], records, paths):
                targets = sorted(record.target for record in records if record.target in paths)
                changed.append(MountedVolumes(task_id, tuple(targets)))
        return tuple(changed)

    async def _seen(
        self, driver: VolumeInspector, only: Container[str] | None, endings: Sequence[Ending]
    ) -> tuple[SeenVolume, ...]:
        state = self._states.state
        sets = sets_on(state, self._node_id)
        names = {name for one in sets for name in one.named_volumes}
        records = [
            state.storage.data_of(self._node_id, name)
            for name in sorted(names | unrecorded_volumes(state, self._node_id))
            if only is None or name in only
        ]
        engine_names = [data.engine_name for data in records]
        found = await driver.volume_contents(engine_names) if records else {}
        copied = {name for one in sets for name in copies_in(state, one)}
        watched = [data.engine_name for data in records if data.name in copied]
        unchanged = await driver.unchanged_volumes(watched) if watched else set()
        changed = []
        now_ms = self._clock.now_ms()
        for data in (one for one in records if one.engine_name in found):
            name = data.engine_name
            seen = self._as_seen(state, data, found[name], endings)
            seen = msgspec.structs.replace(seen, is_unchanged=name in unchanged)
            if after_seeing(state, data, seen, now_ms) != data:
                changed.append(seen)
        return (*changed, *await self._left_behind(driver))

    def _as_seen(
        self, state: ClusterState, data: VolumeData, found: FoundVolume, endings: Sequence[Ending]
    ) -> SeenVolume:
        """Return what to report about a volume: that it was emptied, or else what it holds now."""
        name = data.engine_name
        now_ms = self._clock.now_ms()
        is_left = found.contents < data.contents and (
            has_unchecked_writer(state, data, self._started)
            or any(ending_explains_emptiness(state, data, ending) for ending in endings)
        )
        latest = SeenVolume(
            data.name,
            name,
            found.contents,
            is_left,
            identity=found.identity,
            databases=found.databases,
        )
        for seen in (self._emptied.pop(name, latest), latest):
            if after_seeing(state, data, seen, now_ms).contents < data.contents:
                self._emptied[name] = seen
                return seen
        return latest

    async def _left_behind(self, driver: VolumeInspector) -> list[SeenVolume]:
        """Examine the project's files that slots have left here, once no old task can write to them."""
        state = self._states.state
        copies = {
            copy.engine_name: copy.name
            for copy in state.storage.set_aside
            if copy.is_unexamined and copy.node_id == self._node_id
            if all(
                task.released or task.created_at_ms > copy.at_ms
                for task in state.tasks_of_node(self._node_id)
                if copy.name in mounted_by(state, task)
            )
        }
        if not copies:
            return []
        found = await driver.volume_contents(copies)
        unchanged = await driver.unchanged_volumes(copies)
        return [
            SeenVolume(
                copies[name], name, held, False, name in unchanged or held is Contents.ABSENT
            )
            for name, (held, *_) in found.items()
        ]
