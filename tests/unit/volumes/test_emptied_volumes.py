"""Tests for a volume that has lost its data. test_spools.py covers those that their tasks empty."""

import pytest

from cube.api.errors import Problem
from cube.api.handlers.storage.lookup import require_plain_default
from cube.data.explain.missing_data import remedies
from cube.data.volumes.contents import Ending, ending_explains_emptiness, expected_contents
from cube.drivers.docker.storage.contents import contents_with
from cube.model.commands.storage import ReportVolumes, SeenVolume
from cube.model.job import JobSpec, JobType
from cube.model.storage.operations import Contents
from cube.model.storage.requests import StartUndo
from cube.ports.volumes import VolumeSnapshot
from tests.support.builders import job
from tests.support.failovers import MANUAL, StandbyCluster, database
from tests.support.volume_operations import advance, assign_standby, complete, data_on, record_round

DAY_MS = 86_400_000


class Home(StandbyCluster):
    """A cluster whose node "a" has seen files in the volume "data"."""

    def __init__(self, spec: JobSpec | None = None, *, has_copy: bool = False) -> None:
        super().__init__(spec or database(failover=MANUAL), target="")
        self.see(Contents.FILLED)
        if has_copy:
            record_round(self, assign_standby(self, "a", "b").id)

    def see(self, contents: Contents, ending: Ending | None = None) -> None:
        data = data_on(self, "a")
        is_left = ending is not None and ending_explains_emptiness(self.state, data, ending)
        seen = SeenVolume("data", data.engine_name, contents, is_left)
        self.do(ReportVolumes(self.node("a"), seen=(seen,)))

    @property
    def is_missing(self) -> bool:
        return bool(data_on(self, "a").missing_since_ms)


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        ([], Contents.EMPTY),
        (["lost+found", "postmaster.pid", "core.17", ".s.PGSQL.5432.lock"], Contents.EMPTY),
        ([".git"], Contents.HIDDEN),
        ([".git", "base"], Contents.FILLED),
    ],
)
def test_contents_ignore_what_a_crash_leaves_behind(names: list[str], expected: Contents) -> None:
    assert contents_with(names) is expected


@pytest.mark.parametrize(
    ("exit_code", "was_intact", "after_s", "has_copy", "is_missing"),
    [
        pytest.param(0, True, 0, False, False, id="cleans up as it stops"),
        pytest.param(143, True, 0, True, False, id="cleans up, and has a standby"),
        pytest.param(0, True, 1, False, False, id="is seen to clean up as it stops"),
        pytest.param(0, False, 1, False, True, id="emptied before a restart"),
        pytest.param(137, False, 20, False, True, id="killed later"),
        pytest.param(137, False, 0, False, True, id="killed at once"),
        pytest.param(1, False, 20, False, True, id="database crashes"),
        pytest.param(0, False, 59, False, True, id="PostgreSQL gives up"),
        pytest.param(1, True, 0, False, True, id="database cannot stop in order"),
    ],
)
def test_end_of_a_service_decides_whether_its_emptied_volume_is_missing(
    exit_code: int, was_intact: bool, after_s: int, has_copy: bool, is_missing: bool
) -> None:
    home = Home(has_copy=has_copy)
    if after_s:
        home.see(Contents.EMPTY)
        home.now_ms += after_s * 1000
    intact = frozenset(["data"] if was_intact else [])
    home.see(Contents.EMPTY, Ending(home.live("db")[0], exit_code, intact))
    assert home.is_missing == is_missing


@pytest.mark.parametrize(("exit_code", "is_missing"), [(0, False), (1, True)])
@pytest.mark.usefixtures("unowned_volumes")
def test_batch_task_may_leave_a_volume_empty_if_it_succeeds(
    exit_code: int, is_missing: bool
) -> None:
    home = Home(has_copy=True)
    batch = job("clear", {"g": database(failover=MANUAL).groups["g"]}, type=JobType.BATCH)
    home.running(batch, "a")
    home.see(Contents.EMPTY, Ending(home.live("clear")[0], exit_code))
    assert home.is_missing == is_missing


@pytest.mark.usefixtures("unowned_volumes")
def test_surviving_sidecar_does_not_excuse_the_volume_of_a_crashed_database() -> None:
    home = Home()
    home.running(job("sidecar", {"g": database(failover=MANUAL).groups["g"]}), "a")
    home.see(Contents.EMPTY)
    home.fail(home.live("db")[0])
    home.now_ms += DAY_MS
    home.see(Contents.EMPTY)
    assert home.is_missing


def test_files_that_are_put_back_end_the_alarm_and_stay_protected() -> None:
    home = Home(has_copy=True)
    home.see(Contents.EMPTY)
    home.fail(home.live("db")[0])
    home.see(Contents.FILLED)
    assert not home.is_missing
    assert len(home.set_aside()) == 1
    assert expected_contents(home.state, home.node("a"), "data") is Contents.FILLED


def test_round_does_not_replace_the_good_copy_while_the_data_is_missing() -> None:
    home = Home(has_copy=True)
    good = home.standby.copy
    home.see(Contents.HIDDEN)
    record_round(home, home.standby.id)
    assert home.standby.copy == good


def test_failover_expects_files_in_a_copy_that_had_some() -> None:
    home = Home(has_copy=True)
    home.see(Contents.ABSENT)
    home.fail_over()
    assert expected_contents(home.state, home.node("b"), "data") is Contents.FILLED


def test_emptied_copy_is_not_offered_and_is_still_missing_after_an_undo() -> None:
    home = Home()
    home.see(Contents.EMPTY)
    complete(home, "restore", "a", "a")
    assert not [line for line in remedies(home.state, data_on(home, "a")) if "undo" in line]
    node = home.node("a")
    home.do(
        StartUndo(
            id="second",
            names=("data",),
            source=node,
            target=node,
            set_aside="data",
        )
    )
    advance(home, "done", "second")
    assert data_on(home, "a").engine_name == "data"
    home.see(Contents.EMPTY)
    assert home.is_missing


def test_restore_protects_a_volume_again_that_was_taken_for_a_spool() -> None:
    home = Home()
    home.see(Contents.EMPTY, Ending(home.live("db")[0], 0, frozenset(["data"])))
    complete(home, "restore", "a", "a")
    home.see(Contents.FILLED)
    home.see(Contents.EMPTY)
    assert home.is_missing


@pytest.mark.parametrize(
    ("earlier_days", "own_days", "is_refused"),
    [
        ([1], [2], True),
        ([1], [2, 9], True),
        ([1], [2, 10], False),
        ([], [2], False),
        ([3], [2], False),
    ],
)
def test_restore_has_no_default_for_a_week_after_a_volume_has_started_afresh(
    earlier_days: list[int], own_days: list[int], is_refused: bool
) -> None:
    home = Home()
    data = data_on(home, "a")
    snapshots = [
        VolumeSnapshot(id=f"{day:064}", at_ms=day * DAY_MS, series={"data": series})
        for series, days in (("earlier", earlier_days), (data.series, own_days))
        for day in days
    ]
    if is_refused:
        with pytest.raises(Problem, match="recently recreated"):
            require_plain_default(home.state, snapshots, data, "data")
    else:
        require_plain_default(home.state, snapshots, data, "data")
