"""Tests for scheduling and running backups, and for the repository's weekly check."""

import asyncio
import contextlib
from collections.abc import Sequence
from unittest.mock import AsyncMock, MagicMock

import pytest
from msgspec.structs import replace

from cube.data.explain.backups import backup_warnings
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.errors import VolumeFailed
from cube.model.job import VolumeOptions
from cube.model.launch import ExecResult
from cube.model.outcome import Done, Rejected
from cube.model.storage.operations import (
    CLAIM_MS,
    AdvanceVolumeOperation,
    BackupRecord,
    CheckStage,
    ClaimRepository,
    FailureCode,
    OperationStep,
    RecordRepositoryCheck,
    VolumeFailure,
    VolumeSettings,
)
from cube.model.storage.repository import CREDENTIALS_SECRET
from cube.model.storage.requests import UPGRADE_KINDS, OperationKind
from cube.model.storage.stored_values import StoredKind
from cube.ports.volume_backups import SHARES, StoredBackup
from cube.ports.volumes import VolumeSnapshot
from cube.volumes import backup_runners
from cube.volumes.backup_schedule_loop import BackupScheduleLoop
from cube.volumes.core import backup_schedule as schedule
from cube.volumes.core.backup_schedule import MINUTE_MS
from cube.volumes.core.retention import DAY_MS
from tests.fakes.scheduler_cluster import Cluster
from tests.support.virtual_time import run_virtual
from tests.support.volume_operations import node_context
from tests.support.volume_operations import start as start_operation
from tests.support.volumes.backup_schedule import operation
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

FAILURE = VolumeFailure(FailureCode.UNREACHABLE)
STORED = StoredBackup(VolumeSnapshot(id="abc", at_ms=5, series={"data": A}), {"data": 1 << 30})


def due_in_ms(cluster: Cluster) -> int | None:
    due_ms = schedule.due_at_ms(cluster.state, only_set(cluster))
    return None if due_ms is None else due_ms - cluster.state.now_ms


def test_backup_is_never_due_when_it_is_off_or_has_no_repository() -> None:
    assert due_in_ms(running(spec("data", data=OFF))) is None
    assert due_in_ms(running(spec("data"), repository="")) is None


def test_backup_is_due_after_its_interval_and_again_in_a_new_repository() -> None:
    cluster = running(spec("data", data=VolumeOptions(backup_ms=HOUR_MS)))
    back_up(cluster)
    assert due_in_ms(cluster) == pytest.approx(HOUR_MS, abs=1000)
    id_ = start(cluster, OperationKind.BACKUP)
    cluster.do(c.ChangeSettings(volumes=VolumeSettings(repository="s3:host/other")))
    assert (due_in_ms(cluster) or HOUR_MS) <= schedule.NEW_VOLUME_MS
    assert id_ not in [one.id for one in cluster.state.storage.active()]


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        (FailureCode.FREEZE_TOO_LONG, [1, 2, 4, 8, 16, 32, 60, 60]),
        (FailureCode.UNREACHABLE, [1, 2, 4, 5, 5, 5, 5, 5]),
    ],
)
def test_retry_delay_doubles_up_to_its_limit(code: FailureCode, expected: list[int]) -> None:
    cluster = running(spec("data", data=VolumeOptions(backup_ms=1)))
    minutes = []
    for _ in range(8):
        back_up(cluster, VolumeFailure(code))
        minutes.append((due_in_ms(cluster) or 0) // MINUTE_MS)
    assert minutes == expected


@pytest.mark.parametrize(
    ("code", "is_soon"), [(FailureCode.UNREACHABLE, True), (FailureCode.CANCELLED, False)]
)
def test_extra_backup_is_repeated_if_the_repository_failed(
    code: FailureCode, is_soon: bool
) -> None:
    cluster = running(spec("data"))
    back_up(cluster)
    back_up(cluster, VolumeFailure(code))
    assert ((due_in_ms(cluster) or 0) <= MINUTE_MS) == is_soon


@pytest.mark.parametrize(
    ("code", "stage", "is_due"),
    [
        (FailureCode.UNREACHABLE, CheckStage.PRUNE, True),
        (FailureCode.WRITE_REFUSED, CheckStage.CHECK, True),
        (FailureCode.WRITE_REFUSED, CheckStage.PRUNE, False),
        (FailureCode.REPOSITORY, CheckStage.CHECK, False),
    ],
)
def test_check_that_could_not_use_the_repository_does_not_wait_for_hours(
    code: FailureCode, stage: CheckStage, is_due: bool
) -> None:
    cluster = running(spec("data"))
    back_up(cluster)
    cluster.do(RecordRepositoryCheck(repository=ADDRESS, stage=stage, failure=VolumeFailure(code)))
    assert schedule.is_check_due(cluster.state, A, cluster.state.now_ms) == is_due
    cluster.now_ms += MINUTE_MS
    cluster.do(c.StoreVersion(StoredKind.SECRET, CREDENTIALS_SECRET, b"sealed value", 3, bytes(32)))
    assert schedule.is_check_due(cluster.state, A, cluster.state.now_ms)


@pytest.mark.parametrize(
    "kind",
    sorted(set(OperationKind) - {OperationKind.FAILOVER, OperationKind.UNDO, *UPGRADE_KINDS}),
)
def test_node_starts_its_own_due_backup_unless_an_operation_runs(kind: OperationKind) -> None:
    cluster = running(spec("data"))
    later_ms = cluster.now_ms + HOUR_MS
    assert schedule.next_backup(cluster.state, A, cluster.now_ms) is None
    assert schedule.next_backup(cluster.state, B, later_ms) is None
    assert schedule.next_backup(cluster.state, A, later_ms) == only_set(cluster)
    start(cluster, kind, B if kind is OperationKind.MOVE else A)
    assert schedule.next_backup(cluster.state, A, later_ms) is None


@pytest.mark.parametrize(
    ("failure", "wait_ms"),
    [
        (None, schedule.CHECK_INTERVAL_MS),
        (VolumeFailure(FailureCode.REPOSITORY), schedule.CHECK_RETRY_MS),
    ],
)
def test_one_node_checks_the_repository_once_it_has_a_backup(
    failure: VolumeFailure | None, wait_ms: int
) -> None:
    cluster = running(spec("data"))

    def checkers(after_ms: int) -> list[str]:
        now_ms = cluster.state.now_ms + after_ms
        return [node for node in (A, B) if schedule.is_check_due(cluster.state, node, now_ms)]

    assert checkers(0) == []
    back_up(cluster)
    assert checkers(0) == [A]
    cluster.do(RecordRepositoryCheck(repository=ADDRESS, failure=failure))
    assert (checkers(wait_ms - 1), checkers(wait_ms)) == ([], [A])


def test_only_one_node_may_initialise_a_repository_until_its_claim_expires() -> None:
    cluster = running(spec("data"))
    assert isinstance(cluster.do(ClaimRepository(ADDRESS, A)), Done)
    assert isinstance(cluster.do(ClaimRepository(ADDRESS, B)), Rejected)
    cluster.now_ms += CLAIM_MS
    assert isinstance(cluster.do(ClaimRepository(ADDRESS, B)), Done)


@pytest.mark.parametrize(
    ("failure", "is_dropped"),
    [
        (VolumeFailure(FailureCode.REPOSITORY_GONE), True),
        (VolumeFailure(FailureCode.NO_DATA, "data"), True),
        (VolumeFailure(FailureCode.NO_DATA, "other"), False),
        (FAILURE, False),
    ],
)
def test_volume_has_no_backup_once_a_check_has_found_it_gone(
    failure: VolumeFailure, is_dropped: bool
) -> None:
    cluster = running(spec("data"))
    back_up(cluster)
    cluster.do(RecordRepositoryCheck(repository=ADDRESS, failure=failure))
    assert (cluster.state.storage.data_of(A, "data").backup is None) == is_dropped


def test_volume_has_no_backup_once_a_backup_has_found_the_repository_gone() -> None:
    cluster = running(spec("data"))
    back_up(cluster)
    back_up(cluster, VolumeFailure(FailureCode.REPOSITORY_GONE))
    [warning] = map(str, backup_warnings(cluster.state, cluster.now_ms))
    assert "no longer at its address; it has no backup" in warning
    assert "volume_repository=off" in warning


def test_restore_records_the_backup_that_it_read() -> None:
    cluster = running(spec("data"))
    back_up(cluster, FAILURE)
    record = BackupRecord(snapshot="abc", at_ms=5)
    id_ = start(cluster, OperationKind.RESTORE, B)
    cluster.do(AdvanceVolumeOperation(id_, OperationStep.DONE, backup=record))
    data = cluster.state.storage.data_of(B, "data")
    assert (data.copy_id, data.backup, data.backup_failure) == (id_, record, None)


@pytest.mark.parametrize(
    ("stored", "broken", "stage", "code"),
    [
        ([STORED], "", CheckStage.PRUNE, None),
        ([], "", CheckStage.RESTORE, FailureCode.NO_DATA),
        ([STORED], "prune", CheckStage.PRUNE, FailureCode.REPOSITORY),
        ([STORED], "check", CheckStage.CHECK, FailureCode.REPOSITORY),
        ([STORED], "try_restore", CheckStage.RESTORE, FailureCode.REPOSITORY),
    ],
)
async def test_check_reports_the_stage_that_failed_and_forgets_only_after_a_trial_has_passed(
    stored: list[StoredBackup], broken: str, stage: CheckStage, code: FailureCode | None
) -> None:
    cluster = running(spec("data"))
    back_up(cluster)
    repository = AsyncMock(**{"backups.return_value": stored})
    if broken:
        getattr(repository, broken).side_effect = VolumeFailed(FailureCode.REPOSITORY)
    result = await check(cluster.state, repository)
    assert (result.stage, result.failure and result.failure.code) == (stage, code)
    assert repository.forget.await_count == (stage is CheckStage.PRUNE)


@pytest.mark.promise("P2")
async def test_files_that_fail_a_trial_restore_do_not_keep_other_backups_from_expiring(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = running(spec("data"))
    back_up(cluster)
    other = replace(STORED, snapshot=replace(STORED.snapshot, id="other", series={"other": "a"}))
    repository = AsyncMock(**{"backups.return_value": [STORED, other]})
    repository.try_restore.side_effect = [VolumeFailed(FailureCode.REPOSITORY), None]
    monkeypatch.setattr(
        "cube.volumes.backup_schedule_loop.expired_backups",
        lambda _state, backups: [backup.snapshot.id for backup in backups],
    )
    result = await check(cluster.state, repository)
    assert (result.stage, result.volume) == (CheckStage.RESTORE, "data")
    assert result.failure is not None
    repository.forget.assert_awaited_once_with(["other"])


async def expired_days(cluster: Cluster, days: Sequence[int], today: int) -> list[int]:
    """Run a check on that day, with a backup from each of `days`, and return those that expire."""
    stored = [
        StoredBackup(replace(STORED.snapshot, id=str(day), at_ms=day * DAY_MS), {}) for day in days
    ]
    repository = AsyncMock(**{"backups.return_value": stored})
    await check(replace(cluster.state, now_ms=today * DAY_MS), repository)
    return sorted(map(int, repository.forget.await_args.args[0]))


@pytest.mark.parametrize(
    ("later", "today", "expired"),
    [
        pytest.param([], 12, [1, 2, 3], id="the clocks are right"),
        pytest.param([400], 400, [1, 2, 3], id="the clocks are a year ahead"),
        pytest.param([400], 12, [1, 2, 3], id="the clocks were a year ahead"),
        pytest.param([400, 401], 401, [1, 2, 3, 5], id="the clocks stay a year ahead"),
    ],
)
async def test_backup_from_a_fast_clock_expires_no_others(
    later: list[int], today: int, expired: list[int]
) -> None:
    # Day 0 begins a month, and day 4 a week.
    assert await expired_days(running(spec("data")), [*range(12), *later], today) == expired


async def test_last_backup_does_not_expire_if_a_slow_clock_has_dated_it() -> None:
    cluster = running(spec("data"))
    record = BackupRecord(snapshot="1", at_ms=DAY_MS)
    id_ = start(cluster, OperationKind.BACKUP)
    cluster.do(AdvanceVolumeOperation(id_, OperationStep.DONE, backup=record))
    assert await expired_days(cluster, [0, 1, *range(400, 700, 40)], today=702) == [0, 400]


@pytest.mark.parametrize(
    ("codes", "recorded"),
    [
        ([FailureCode.ENGINE, FailureCode.UNREACHABLE], None),
        ([FailureCode.UNREACHABLE] * 3, FailureCode.UNREACHABLE),
        ([FailureCode.REPOSITORY], FailureCode.REPOSITORY),
    ],
)
def test_check_is_repeated_before_a_transient_error_is_recorded(
    codes: list[FailureCode], recorded: FailureCode | None
) -> None:
    cluster = running(spec("data"))
    back_up(cluster)
    repository = AsyncMock(**{"backups.return_value": [STORED]})
    repository.check.side_effect = [*map(VolumeFailed, codes), None]
    propose = AsyncMock(side_effect=asyncio.CancelledError)  # which ends the loop

    async def run() -> None:
        loop = BackupScheduleLoop(
            node_context(A, cluster, propose),
            repository=lambda: repository,
            disk=lambda: AsyncMock(**{"free_bytes.return_value": 1 << 40}),
        )
        with contextlib.suppress(asyncio.CancelledError):
            await loop.run_checks()

    run_virtual(run())
    [result] = propose.call_args.args
    assert (result.failure and result.failure.code) == recorded


async def check(state: ClusterState, repository: AsyncMock) -> RecordRepositoryCheck:
    loop = BackupScheduleLoop(
        node_context(A, MagicMock(state=state), AsyncMock()),
        repository=lambda: repository,
        disk=lambda: AsyncMock(**{"free_bytes.return_value": 1 << 40}),
    )
    return await loop.check()


@pytest.mark.parametrize(("failure", "chosen"), [(None, "logs"), (FAILURE, "data")])
def test_trial_restore_takes_the_next_volume_unless_the_last_trial_failed(
    failure: VolumeFailure | None, chosen: str
) -> None:
    cluster = running(spec("data", "logs"))
    start_operation(cluster, "backup", "a", "a", ("data", "logs"))
    record = BackupRecord(snapshot="abc", at_ms=5)
    cluster.do(AdvanceVolumeOperation("first1", OperationStep.DONE, backup=record))
    cluster.do(RecordRepositoryCheck(repository=ADDRESS, volume="data", failure=failure))
    stored = [
        StoredBackup(VolumeSnapshot(id=name, at_ms=5, series={name: A}), {})
        for name in ("data", "logs")
    ]
    trial = schedule.trial_backup(cluster.state, stored)
    assert trial is not None
    assert trial.snapshot.id == chosen


async def test_backup_freezes_nothing_when_before_command_fails() -> None:
    cluster = running(spec("data", data=VolumeOptions(before=("dump",))))
    staging, execute = MagicMock(), AsyncMock(return_value=ExecResult(3, b"secret"))
    with pytest.raises(VolumeFailed, match=r"^before_failed: 3$"):
        await backup_runners.back_up(
            operation(cluster, OperationKind.BACKUP), AsyncMock(), staging, execute
        )
    staging.copy.assert_not_called()


@pytest.mark.parametrize(("stored", "code"), [([STORED], "no_space"), ([], "no_data")])
async def test_restore_creates_nothing_when_room_or_backup_is_missing(
    stored: list[StoredBackup], code: str
) -> None:
    running_restore = operation(running(spec("data")), OperationKind.RESTORE)
    disk = AsyncMock(**{"free_bytes.return_value": 1 << 30})
    with pytest.raises(VolumeFailed, match=code):
        await backup_runners.restore(
            running_restore, AsyncMock(**{"backups.return_value": stored}), disk
        )
    disk.create.assert_not_called()


@pytest.mark.parametrize(
    ("after_merge", "merged_at"),
    [
        pytest.param(lambda files: 1, [300, 301, 301], id="an ordinary repository"),
        pytest.param(lambda files: files + 1, [300, 901], id="it refuses deletions"),
    ],
)
async def test_index_is_merged_when_it_has_grown(after_merge, merged_at: list[int]) -> None:
    repository = AsyncMock(**{"count_index_files.return_value": 0})
    files = repository.count_index_files
    seen = []

    async def merge() -> None:
        seen.append(files.return_value)
        files.return_value = after_merge(files.return_value)

    repository.merge_index = merge
    loop = BackupScheduleLoop(MagicMock(), repository=lambda: repository, disk=MagicMock())
    for _ in range(7):
        files.return_value += 150
        await loop.merge_index()
    assert seen == merged_at


@pytest.mark.parametrize(
    ("stage", "is_merged"), [(CheckStage.CHECK, False), (CheckStage.PRUNE, True)]
)
def test_only_one_node_merges_the_index_and_never_that_of_a_damaged_repository(
    stage: CheckStage, is_merged: bool
) -> None:
    cluster = running(spec("data"))
    back_up(cluster)
    cluster.do(RecordRepositoryCheck(repository=ADDRESS, stage=stage, failure=FAILURE))
    assert [schedule.may_merge_index(cluster.state, node) for node in (A, B)] == [is_merged, False]


def test_weekly_checks_read_every_share_and_repeat_the_one_that_failed() -> None:
    cluster = running(spec("data"))
    shares = []
    for failure in [None] * SHARES + [FAILURE]:
        cluster.now_ms += schedule.CHECK_INTERVAL_MS
        cluster.do(RecordRepositoryCheck(repository=ADDRESS, failure=failure))
        shares.append(schedule.next_share(cluster.state))
    assert sorted(shares[:SHARES]) == list(range(SHARES))
    assert shares[-1] == shares[-2]


async def test_check_deletes_nothing_if_its_share_of_the_data_is_damaged() -> None:
    cluster = running(spec("data"))
    back_up(cluster)
    repository = AsyncMock(**{"backups.return_value": [STORED]})
    repository.read_share.side_effect = VolumeFailed(FailureCode.REPOSITORY)
    result = await check(cluster.state, repository)
    assert (result.stage, result.failure) == (
        CheckStage.CHECK,
        VolumeFailure(FailureCode.REPOSITORY),
    )
    repository.forget.assert_not_called()
