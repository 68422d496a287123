"""Tests that a service which empties its own volume starts again, as under Docker Compose."""

from collections.abc import Callable, Collection
from typing import Any

import pytest
from msgspec.structs import replace

from cube.data.explain.missing_data import emptied_warnings, missing_data_warnings
from cube.data.volumes.contents import launch_copies
from cube.model import commands as c
from cube.model.errors import Unavailable
from cube.model.ids import ClusterId, TaskId
from cube.model.launch import Launch
from cube.model.lifecycle import NodeStatus, TaskState
from cube.model.storage.operations import BackupRecord, Contents, FailureCode, data_key
from cube.model.task import Task
from cube.ports.cluster import Proposed
from cube.ports.volumes import AnonymousVolume, FoundVolume
from cube.volumes.core.standby_rounds import must_have_files
from cube.worker.core.launch import LocalNode, build_launch
from cube.worker.volume_watch import VolumeWatch
from tests.support.failovers import MANUAL, StandbyCluster, database
from tests.support.virtual_time import run_virtual
from tests.support.volume_operations import assign_standby, complete, data_on, record_round

DAY_MS = 86_400_000
FILLED, EMPTY = FoundVolume(Contents.FILLED, "first"), FoundVolume(Contents.EMPTY, "first")
DELETED, REPLACED = FoundVolume(Contents.ABSENT), FoundVolume(Contents.EMPTY, "second")


class Time:
    def __init__(self, cluster: StandbyCluster) -> None:
        self.now_ms = lambda: cluster.now_ms


class Spool(StandbyCluster):
    """A cluster whose volume on "a" has files and a standby. It acts as that node's driver and log."""

    def __init__(self) -> None:
        super().__init__(database(failover=MANUAL), target="")
        self.found, self.has_leader = FILLED, True
        drivers: Any = {"docker": self}
        clock: Any = Time(self)
        self.watch = VolumeWatch(self.node("a"), self, drivers, self.propose, clock)
        self.look(FILLED)
        self.copy()

    def copy(self) -> None:
        if not self.state.storage.standbys:
            assign_standby(self, "a", "b")
        record_round(self, self.standby.id)

    def change_record(self, **changes: Any) -> None:
        data = {data_key(self.node("a"), "data"): replace(data_on(self, "a"), **changes)}
        self.state = replace(self.state, storage=replace(self.state.storage, data=data))

    @property
    def task(self) -> Task:
        return max(self.state.tasks.values(), key=lambda task: task.fence)

    def look(self, found: FoundVolume) -> None:
        self.found = found
        run_virtual(self.watch.look())

    def end_task(self, state: TaskState = TaskState.COMPLETED, exit_code: int = 143) -> None:
        """End the task as its node does, which looks at the volumes first."""
        report = c.TaskReport(self.task.id, 1, state, exit_code=exit_code, released=True)
        run_virtual(self.watch.before_reporting([report]))
        self.do(c.ReportTasks(self.node("a"), (report,)))

    def may_start(self) -> bool:
        """Return True if a driver would accept the newest task's volume."""
        task, group = self.task, self.state.group_of(self.task)
        assert group is not None
        node = LocalNode(ClusterId("c"), task.node_id, "a", "127.0.0.1")
        launch = build_launch(task, group, 1, node, copies=launch_copies(self.state, task))
        assert isinstance(launch, Launch)
        launch = run_virtual(self.watch.before_launch(launch, is_start=True))
        return self.found.contents >= launch.copy_of("data").expected

    def notes(self) -> list[str]:
        return list(map(str, emptied_warnings(self.state, self.now_ms, is_suspicious=False)))

    def alarms(self) -> list[str]:
        emptied = emptied_warnings(self.state, self.now_ms, is_suspicious=True)
        return list(map(str, emptied + missing_data_warnings(self.state)))

    async def anonymous_volumes(self, _: Collection[TaskId]) -> dict[TaskId, list[AnonymousVolume]]:
        return {}

    async def volume_paths(self, _: Collection[TaskId]) -> dict[TaskId, set[str]]:
        return {}

    async def volume_contents(self, names: Collection[str]) -> dict[str, FoundVolume]:
        return dict.fromkeys(names, self.found)

    async def unchanged_volumes(self, _: Collection[str]) -> set[str]:
        return set()

    async def propose(self, body: c.Body, *, actor: str = "") -> Proposed:
        if not self.has_leader:
            raise Unavailable("no leader")
        return Proposed(outcome=self.do(body), index=0)


def deploy(spool: Spool) -> None:
    spool.submit(database(failover=MANUAL, env={"VERSION": "2"}))
    spool.plan()
    spool.end_task()
    spool.plan()


def restart(spool: Spool) -> None:
    spool.do(c.RestartJob("db"))
    spool.plan()
    spool.end_task()
    spool.plan()


def restart_in_place(_: Spool) -> None:
    """Do nothing, because after a crash or the engine's restart the next attempt may come first."""


def vanish(spool: Spool) -> None:
    """Begin the next attempt without an exit code, as after a container was removed."""
    report = c.TaskReport(spool.task.id, 2, TaskState.PENDING, reason="vanished")
    spool.do(c.ReportTasks(spool.node("a"), (report,)))


def fail_for_good(spool: Spool) -> None:
    spool.end_task(TaskState.FAILED, 1)
    spool.now_ms += 600_000
    spool.plan()


def reboot(spool: Spool) -> None:
    spool.down("a")
    spool.plan()
    assert spool.task.state is TaskState.LOST
    spool.down("a", NodeStatus.READY)


EVENTS = [deploy, restart, restart_in_place, vanish, fail_for_good, reboot]


@pytest.mark.parametrize("event", EVENTS)
@pytest.mark.parametrize("left", [Contents.EMPTY, Contents.HIDDEN])
def test_emptied_volume_starts_again_and_keeps_its_last_copies(
    event: Callable[[Spool], None], left: Contents
) -> None:
    spool = Spool()
    spool.change_record(backup=BackupRecord(snapshot="abc", at_ms=spool.now_ms))
    series = data_on(spool, "a").series
    spool.found = FoundVolume(left, "first")
    event(spool)
    assert spool.may_start()
    spool.look(FILLED)  # a database would have made a new one by now
    [kept], [note] = spool.state.storage.set_aside, spool.notes()
    assert f"cube volume undo {kept.reference}@b" in note
    assert data_on(spool, "a").series != series
    assert not spool.alarms()


@pytest.mark.parametrize("event", EVENTS)
@pytest.mark.parametrize("found", [DELETED, REPLACED])
@pytest.mark.parametrize("is_spool", [False, True])
def test_deleted_or_replaced_volume_stops_the_task(
    event: Callable[[Spool], None], found: FoundVolume, is_spool: bool
) -> None:
    spool = Spool()
    if is_spool:
        spool.look(EMPTY)
        spool.look(FILLED)
    spool.found = found
    event(spool)
    assert not spool.may_start()
    spool.look(found)
    assert spool.alarms()
    assert not spool.may_start()


def test_volume_emptied_while_its_job_is_stopped_stops_the_task() -> None:
    spool = Spool()
    spool.do(c.StopJob("db"))
    spool.plan()
    spool.end_task()
    spool.found = EMPTY
    spool.do(c.StartJob("db"))
    spool.plan()
    assert not spool.may_start()
    spool.look(EMPTY)
    retry = c.TaskReport(spool.task.id, 2, TaskState.PENDING, reason="volume_missing")
    spool.do(c.ReportTasks(spool.node("a"), (retry,)))
    assert not spool.may_start()
    spool.look(EMPTY)
    assert spool.alarms()


def test_emptied_database_with_a_streaming_standby_stops_the_task() -> None:
    spool = Spool()
    spool.change_record(is_replicated=True)
    spool.look(EMPTY)
    assert not spool.may_start()


def test_task_may_empty_its_volume_before_its_start_is_recorded() -> None:
    spool = Spool()
    deploy(spool)
    assert spool.may_start() and not spool.task.started_at_ms
    spool.look(EMPTY)
    assert not spool.alarms()


def test_emptied_volume_starts_without_a_leader_and_is_reported_later() -> None:
    spool = Spool()
    spool.found, spool.has_leader = EMPTY, False
    assert spool.may_start()
    with pytest.raises(Unavailable):
        spool.look(FILLED)
    spool.has_leader = True
    spool.look(FILLED)
    assert len(spool.set_aside()) == 1
    spool.look(FILLED)
    assert data_on(spool, "a").contents is Contents.FILLED


def test_daily_spool_is_noted_once_and_keeps_its_standby() -> None:
    spool, noted_on = Spool(), []
    for day in range(30):
        spool.look(EMPTY)
        assert not spool.alarms()
        noted_on += [day] * len(spool.notes())
        spool.copy()
        assert not must_have_files(spool.state, spool.standby)
        spool.look(FILLED)
        spool.now_ms += DAY_MS
    assert (noted_on, len(spool.set_aside())) == ([0], 1)


def test_spool_that_has_held_its_files_for_long_keeps_its_copy_again() -> None:
    spool = Spool()
    spool.look(EMPTY)
    spool.look(FILLED)
    spool.now_ms += 30 * DAY_MS
    spool.copy()
    spool.look(EMPTY)
    assert (len(spool.set_aside()), len(spool.notes()), spool.alarms()) == (2, 1, [])


def test_first_emptying_of_old_data_raises_an_alarm_until_it_is_restored() -> None:
    spool = Spool()
    spool.now_ms += 30 * DAY_MS
    spool.look(EMPTY)
    assert (len(spool.set_aside()), len(spool.alarms()), spool.may_start()) == (1, 1, True)
    complete(spool, "restore", "a", "a")
    assert not spool.alarms()


def test_spool_that_leaves_its_directories_gets_a_new_standby_instead_of_failing_rounds() -> None:
    spool = Spool()
    spool.round(FailureCode.NO_DATA)
    assert (len(spool.set_aside()), len(spool.notes())) == (1, 1)
    spool.copy()
    assert not must_have_files(spool.state, spool.standby)


def test_spool_that_is_marked_as_missing_recovers_while_it_runs() -> None:
    spool = Spool()
    spool.change_record(missing_since_ms=spool.now_ms, identity="", contents_at_ms=0)
    spool.look(EMPTY)
    assert spool.may_start() and not spool.alarms()
