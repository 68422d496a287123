"""Tests of how a project's rounds are spaced and reported, and of a set that grows."""

import re

import pytest
from msgspec.structs import replace

from cube.data.explain.standbys import describe_pauses
from cube.data.protection.freeze_budget import forced_age_ms
from cube.model.findings import StandbyBehind
from cube.model.job import JobSpec
from cube.model.outcome import Done, Rejected
from cube.model.restarts import AnnounceShutdown, ShutdownStep
from cube.model.storage.operations import FailureCode, VolumeFailure
from cube.model.storage.standbys import ArrivingFile, BusyFile, RecordStandbyProgress
from cube.scheduler.why.standbys import standby_warnings
from cube.volumes.core.standby_rounds import frozen_percent_max, round_gap_ms, unused_mounts
from tests.support.failovers import database
from tests.support.volumes.freeze_budget import ROUND_MS, Paced, project, too_busy


@pytest.mark.parametrize("pattern", [[300], [900], [8_000], [0, 0, 0, 9_000], [100, 5_000]])
def test_rounds_freeze_project_for_two_percent_of_the_time(pattern: list[int]) -> None:
    cluster = Paced(project())
    cluster.rounds(pattern * 20)
    began_ms = cluster.now_ms
    cluster.rounds(pattern * 20)
    assert 0.019 < sum(pattern) * 20 / (cluster.now_ms - began_ms) <= 0.02


@pytest.mark.parametrize("start", [[20_000], [300] * 5 + [20_000], [300, 4_000, 4_000]])
def test_slow_freeze_is_repaid_within_max_loss_and_not_reported(start: list[int]) -> None:
    cluster = Paced(project())
    for freeze_ms in (*start, *[300] * 70):
        assert cluster.rounds([freeze_ms])[0] < 60_000
        assert cluster.problems() == []
    assert cluster.rounds([300])[0] < 20_000


@pytest.mark.parametrize("freeze_ms", [1_300, 8_000, 12_000])
def test_long_freezes_are_reported_before_copy_is_too_old_and_remedy_works(freeze_ms: int) -> None:
    cluster = Paced(project())
    assert max(cluster.rounds([freeze_ms] * 3)) < 60_000
    (finding,) = cluster.problems()
    assert finding.summary() == "db cannot keep its max_loss"
    (minutes,) = re.findall(r"raise max_loss from 1m to (\d+)m", finding.detail)
    cluster.submit(project(max_loss_ms=int(minutes) * 60_000))
    assert cluster.problems() == []
    assert max(cluster.rounds([freeze_ms] * 20)) < int(minutes) * 60_000


def test_report_ends_when_freezes_become_short() -> None:
    cluster = too_busy()
    assert max(cluster.rounds([0] * 3)[1:]) < 60_000
    assert cluster.problems() == []


def test_long_freezes_do_not_hide_failing_rounds() -> None:
    cluster = too_busy()
    cluster.round(FailureCode.NO_SPACE)
    assert list(map(type, cluster.problems())) == [StandbyBehind]


@pytest.mark.parametrize(
    ("spec", "failures", "percent"),
    [
        (project(), [FailureCode.TRANSFER], 20),
        (project(), [FailureCode.TRANSFER] * 2, 2),
        (project(), [FailureCode.UNSTEADY] * 9, 2),
        (project(), [FailureCode.FREEZE_TOO_LONG] * 2, 20),  # a new pause_max is tried at once
        (database(), [FailureCode.TRANSFER] * 2, 2),
    ],
)
def test_source_keeps_the_budget_while_rounds_fail_after_their_freeze(
    spec: JobSpec, failures: list[FailureCode], percent: int
) -> None:
    cluster = Paced(spec)
    cluster.rounds([9_000])
    paid_at_ms = cluster.now_ms - ROUND_MS
    cluster.now_ms += 10_000
    for code in failures:
        cluster.round(code)
    assert frozen_percent_max(cluster.standby, cluster.now_ms) == percent
    assert frozen_percent_max(cluster.standby, paid_at_ms) == 20


def test_last_round_of_shutdown_does_not_wait() -> None:
    cluster = too_busy()
    for step in (ShutdownStep.STOPPING, ShutdownStep.STOPPED):
        cluster.do(AnnounceShutdown(cluster.node("a"), step))
    assert cluster.gap_ms() == 0


def test_standby_keeps_its_docker_volumes_when_a_service_adds_one() -> None:
    cluster = Paced(project())
    copy_ids = cluster.standby.copy_ids
    in_progress = cluster.next_round()
    groups = project().groups | {"new": project("logs").groups["g"]}
    cluster.submit(replace(project(), groups=groups))
    cluster.plan()
    unused = unused_mounts(cluster.state, cluster.volume_set())
    assert [mount.source for mount in unused] == ["logs"]
    assert cluster.assign_standby("b", id_="second") == Done()
    assert (cluster.standby.names, cluster.standby.copy_ids) == (("data", "logs"), copy_ids)
    assert isinstance(cluster.do(in_progress), Rejected)
    assert cluster.round() == Done()
    assert cluster.discarded() == set()


def table(pause_ms: int) -> BusyFile:
    return BusyFile("data/shop/t.ibd", 2 << 30, pause_ms)


def is_too_busy(cluster: Paced) -> bool:
    return bool(forced_age_ms(cluster.state, cluster.volume_set(), cluster.standby))


def test_verdict_on_a_busy_file_comes_with_its_first_freeze_and_stays() -> None:
    cluster = Paced(project())
    cluster.rounds([1_400], table(1_400))
    warning = " ".join(standby_warnings(cluster.state, cluster.now_ms))
    for words in "about 1.4s", "data/shop/t.ibd (2 GiB)", "raise max_loss", "XFS or btrfs":
        assert words in warning
    for pause_ms in [1_100, 1_100, 1_100, 300, 300, 300, 1_500] * 10:
        cluster.rounds([pause_ms], table(pause_ms))
        assert is_too_busy(cluster)


def test_busy_file_is_forgotten_once_the_freezes_have_been_short_for_half_an_hour() -> None:
    cluster = Paced(project())
    cluster.rounds([1_400], table(1_400))
    cluster.rounds([0] * 200)
    assert not is_too_busy(cluster)
    assert cluster.standby.freezes.busy_file is None


@pytest.mark.parametrize(("pause_ms", "is_mentioned"), [(200, False), (1_400, True)])
def test_long_pauses_are_mentioned_even_if_max_loss_is_kept(
    pause_ms: int, is_mentioned: bool
) -> None:
    cluster = Paced(project(max_loss_ms=600_000))
    cluster.rounds([pause_ms], table(pause_ms))
    assert not is_too_busy(cluster)
    assert ("t.ibd" in describe_pauses(cluster.standby)) == is_mentioned


@pytest.mark.parametrize(("read_mb", "gap_s"), [(60, 10), (500, 20), (5_000, 27)])
def test_rounds_are_spaced_by_what_they_read_within_max_loss(read_mb: int, gap_s: int) -> None:
    cluster = Paced(project())
    cluster.rounds([0])
    gap_ms = round_gap_ms(cluster.state, cluster.volume_set(), cluster.standby, 0, read_mb * 10**6)
    assert gap_ms == gap_s * 1000


def test_late_copy_names_the_file_that_is_arriving_until_its_round_ends() -> None:
    cluster = Paced(project())
    standby = cluster.standby
    upload = ArrivingFile("data/film.mp4", 4 << 30, 1 << 30)
    progress = RecordStandbyProgress(standby.id, standby.round + 1, upload)
    cluster.now_ms += 90_000
    cluster.do(progress)
    warning = " ".join(standby_warnings(cluster.state, cluster.now_ms))
    assert "b is receiving data/film.mp4 (4 GiB), 25% done" in warning
    cluster.round()
    cluster.do(progress)
    assert cluster.standby.arriving is None


@pytest.mark.parametrize(
    ("code", "host"), [(FailureCode.NO_SPACE, "b"), (FailureCode.SOURCE_NO_SPACE, "a")]
)
def test_lack_of_space_names_the_host_and_the_amount(code: FailureCode, host: str) -> None:
    cluster = Paced(project())
    failure = VolumeFailure(code, f"{3 << 30} {1 << 30}")
    cluster.do(replace(cluster.next_round(), copy=None, failure=failure))
    warning = " ".join(standby_warnings(cluster.state, cluster.now_ms))
    assert f": {host} has 1 GiB free, but needs 3 GiB" in warning
    assert f"cube node gc {host}" in warning
