"""Tests for the options of volume sets and for how backup status is reported.

The status appears in `cube status`, `cube why` and the metrics.
"""

import msgspec
import pytest

from cube.api.state_metrics import MetricInputs, samples_of
from cube.data.explain.backups import backup_warnings
from cube.data.recovery.volume_options import backup_options, before_commands
from cube.model import commands as c
from cube.model.job import JobSpec, VolumeOptions
from cube.model.storage.operations import (
    AdvanceVolumeOperation,
    FailureCode,
    OperationStep,
    RecordRepositoryCheck,
    VolumeFailure,
    VolumeSettings,
)
from cube.model.storage.requests import OperationKind
from cube.ports.log import RaftRole
from cube.scheduler.why.explain import explain
from tests.fakes.cluster import FakeCluster
from tests.fakes.scheduler_cluster import Cluster
from tests.support.volumes.backup_status import (
    ADDRESS,
    HOUR_MS,
    OFF,
    A,
    B,
    back_up,
    only_set,
    running,
    spec,
    start,
)


def warned(cluster: Cluster, after_hours: int) -> str:
    return "\n".join(
        map(str, backup_warnings(cluster.state, cluster.now_ms + after_hours * HOUR_MS))
    )


def why(cluster: Cluster) -> list[str]:
    explanations = explain(cluster.state, cluster.now_ms, "web")
    return [line for one in explanations for line in (one.summary, *one.suggestions)]


@pytest.mark.parametrize(
    ("data", "logs", "expected"),
    [
        (OFF, VolumeOptions(), VolumeOptions()),
        (OFF, OFF, OFF),
        (
            VolumeOptions(backup_ms=HOUR_MS),
            VolumeOptions(keep_daily=30),
            VolumeOptions(backup_ms=HOUR_MS, keep_daily=30),
        ),
        (VolumeOptions(keep_monthly=0), OFF, VolumeOptions(keep_monthly=0)),
        (VolumeOptions(pause_max_ms=90_000), VolumeOptions(), VolumeOptions(pause_max_ms=90_000)),
        (
            VolumeOptions(pause_max_ms=90_000),
            VolumeOptions(pause_max_ms=5),
            VolumeOptions(pause_max_ms=5),
        ),
        (VolumeOptions(move=False), VolumeOptions(), VolumeOptions(move=False)),
    ],
)
def test_set_gets_the_most_careful_options_of_its_volumes(
    data: VolumeOptions, logs: VolumeOptions, expected: VolumeOptions
) -> None:
    cluster = running(spec("data", "logs", data=data, logs=logs))
    assert backup_options(cluster.state, only_set(cluster)) == expected


def test_command_of_two_volumes_runs_once_in_their_task() -> None:
    options = VolumeOptions(before=("sync",))
    cluster = running(spec("data", "logs", data=options, logs=options))
    assert before_commands(cluster.state, only_set(cluster)) == [
        (cluster.live("web")[0], ("sync",))
    ]


def test_changing_a_volumes_options_restarts_no_task() -> None:
    cluster = running(spec("data"))
    before = cluster.live("web")[0]
    cluster.submit(spec("data", data=OFF))
    cluster.settle()
    after = cluster.live("web")[0]
    assert (after.id, after.attempt, after.state) == (before.id, before.attempt, before.state)
    assert backup_options(cluster.state, only_set(cluster)) == OFF


@pytest.mark.parametrize("repository", ["", ADDRESS])
@pytest.mark.parametrize("job", [spec(), spec("data", data=OFF)])
def test_status_is_silent_if_no_volume_needs_a_backup(job: JobSpec, repository: str) -> None:
    assert warned(running(job, repository), 1000) == ""


@pytest.mark.parametrize(
    ("repository", "text"),
    [("", "volume_repository=ADDRESS"), (ADDRESS, "cube volume backup data")],
)
def test_status_warns_about_a_volume_without_a_backup_unless_it_is_new(
    repository: str, text: str
) -> None:
    cluster = running(spec("data"), repository)
    assert warned(cluster, 0) == ""
    assert text in warned(cluster, 2)


def test_status_warns_about_a_backup_that_is_two_intervals_old() -> None:
    cluster = running(spec("data", data=VolumeOptions(backup_ms=6 * HOUR_MS)))
    back_up(cluster)
    assert warned(cluster, 11) == ""
    assert (
        warned(cluster, 13)
        == "volume data is overdue for a backup (none for 13h); see cube volume ls"
    )


@pytest.mark.parametrize(("has_backup", "quiet_hours", "hours"), [(True, 5, 7), (False, 0, 2)])
def test_status_warns_about_a_backup_that_runs_too_long(
    has_backup: bool, quiet_hours: int, hours: int
) -> None:
    cluster = running(spec("data", data=VolumeOptions(backup_ms=24 * HOUR_MS)))
    if has_backup:
        back_up(cluster)
    start(cluster, OperationKind.BACKUP)
    assert warned(cluster, quiet_hours) == ""
    assert warned(cluster, hours) == (
        f"volume data is still being backed up after {hours}h; "
        "to stop the backup, run cube volume cancel data"
    )


def test_status_shows_why_a_backup_failed_until_one_succeeds() -> None:
    cluster = running(spec("data"))
    back_up(cluster)
    back_up(cluster, VolumeFailure(FailureCode.WRONG_PASSWORD))
    assert "is not the repository's password; its last backup is 3h old" in warned(cluster, 3)
    back_up(cluster)
    assert warned(cluster, 3) == ""


def test_status_warns_about_a_failed_trial_restore_and_an_unsaved_password() -> None:
    cluster = running(spec("data"))
    cluster.do(
        c.ChangeSettings(volumes=VolumeSettings(repository=ADDRESS, is_password_unsaved=True))
    )
    failure = VolumeFailure(FailureCode.REPOSITORY, "bad pack")
    cluster.do(RecordRepositoryCheck(repository=ADDRESS, volume="data", failure=failure))
    trial, password = warned(cluster, 0).splitlines()
    assert trial.startswith(
        "the weekly trial restore of volume data failed: the repository failed: bad pack; check "
    )
    assert password.endswith("volume_password_saved=on")


@pytest.mark.parametrize("is_weekly", [False, True])
def test_unreachable_repository_is_reported_with_advice(is_weekly: bool) -> None:
    cluster = running(spec("data"))
    failure = VolumeFailure(FailureCode.UNREACHABLE, "connection refused")
    back_up(cluster, None if is_weekly else failure)
    cluster.do(RecordRepositoryCheck(repository=ADDRESS, failure=failure if is_weekly else None))
    assert "check that the storage is up" in warned(cluster, 0)
    assert "that a can reach it" in warned(cluster, 0)


def test_metrics_report_a_late_backup() -> None:
    cluster = running(spec("data"))
    back_up(cluster)
    log, later_ms = FakeCluster(cluster, "a").log_status(), cluster.now_ms + 50 * HOUR_MS
    log = msgspec.structs.replace(log, role=RaftRole.LEADER)
    samples = samples_of(MetricInputs(cluster.state, A, "1", log, (), True, now_ms=later_ms))
    assert [key for key, value in samples["cube_volume_backup_status"].items() if value] == [
        ("data", "a", "late")
    ]
    assert samples["cube_volume_backup_timestamp_seconds"] == {("data", "a"): cluster.now_ms / 1000}
    assert samples["cube_volume_backup_freeze_seconds"] == {("data", "a"): 0.25}


def test_why_offers_the_restore_while_the_host_is_down_or_removed() -> None:
    cluster = running(spec("data"))
    back_up(cluster)
    cluster.now_ms += 3 * HOUR_MS
    cluster.down("a")
    cluster.settle()
    offer = "cube volume restore data    loses all writes since its backup, 3h ago"
    assert f"{offer}; if a comes back first, nothing is lost" in why(cluster)
    cluster.do(c.RemoveNode(A))
    # The state may come from `cube cluster restore`, and not know of the newest backups.
    assert why(cluster)[1] == offer.replace("3h ago", "at most 3h ago")
    start(cluster, OperationKind.RESTORE, B)
    assert why(cluster)[1].endswith("a restore on b is in progress")


@pytest.mark.parametrize("repository", ["", ADDRESS])
def test_why_offers_no_restore_without_a_backup(repository: str) -> None:
    cluster = running(spec("data"), repository)
    cluster.down("a")
    cluster.settle()
    text = "\n".join(why(cluster))
    assert "which is down" in text and "cube volume restore" not in text


def test_why_names_the_move_that_holds_a_task() -> None:
    cluster = running(spec("data"))
    id_ = start(cluster, OperationKind.MOVE, B)
    assert why(cluster) == []
    cluster.do(AdvanceVolumeOperation(id_, OperationStep.HOLDING))
    cluster.report(cluster.live("web")[0], "pending", attempt=2)
    assert why(cluster) == [
        "1 task stopped for a move: the last changes to volume data are being copied to b",
        "cube volume history data",
    ]
