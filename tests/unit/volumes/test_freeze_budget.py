"""Tests of how a project's rounds are spaced and reported, and of a set that grows."""

from __future__ import annotations

import re

import pytest
from msgspec.structs import replace

from cube.model.findings import StandbyBehind
from cube.model.job import JobSpec
from cube.model.outcome import Done, Rejected
from cube.model.restarts import AnnounceShutdown, ShutdownStep
from cube.model.storage.operations import FailureCode
from cube.volumes.core.standby_rounds import frozen_percent_max, unused_mounts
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
