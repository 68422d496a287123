"""Tests for deciding which backups have expired."""

import datetime
import json
from collections.abc import Sequence
from unittest.mock import AsyncMock, MagicMock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cube.model.job import VolumeOptions
from cube.model.storage.requests import OperationKind
from cube.ports.volume_backups import Retention, StagedCopy, StoredBackup
from cube.ports.volumes import VolumeSnapshot
from cube.volumes import backup_runners
from cube.volumes.core.retention import expired, expired_backups
from tests.support.volumes.backup_schedule import operation
from tests.support.volumes.backup_status import A, running, spec
from tests.support.volumes.restic_output import parse_backups

USUAL, SHORTEST = Retention(7, 4, 6), Retention(1, 0, 0)
NEW_YEAR = datetime.datetime(2024, 1, 1, tzinfo=datetime.UTC)  # a Monday


def backup(hours: int, retention: Retention = USUAL, series: str = A) -> StoredBackup:
    at = NEW_YEAR + datetime.timedelta(hours=hours)
    at_ms = int(at.timestamp()) * 1000
    snapshot = VolumeSnapshot(id=f"{at:%m-%d %H}", at_ms=at_ms, series={"data": series})
    return StoredBackup(snapshot, {}, retention)


def kept(backups: Sequence[StoredBackup], present: Retention) -> list[StoredBackup]:
    ids = expired(backups, present)
    return [one for one in backups if one.snapshot.id not in ids]


def test_first_backup_of_each_period_is_kept_with_all_of_the_last_two_days() -> None:
    retention = Retention(4, 2, 2)
    twice_daily = [backup(hours, retention) for hours in range(0, 81 * 24, 12)]
    assert [one.snapshot.id for one in kept(twice_daily, retention)] == [
        *("02-01 00", "03-01 00"),
        *("03-11 00", "03-18 00"),
        *("03-19 00", "03-19 12", "03-20 00", "03-20 12", "03-21 00", "03-21 12"),
    ]


RETENTIONS = st.builds(Retention, st.integers(1, 9), st.integers(0, 5), st.integers(0, 2))
HISTORIES = st.dictionaries(st.integers(0, 1500), RETENTIONS, min_size=1)


@given(HISTORIES, st.dictionaries(st.integers(1501, 1599), RETENTIONS), RETENTIONS)
def test_new_backups_and_options_expire_nothing_that_time_alone_would_not(
    history: dict[int, Retention], flood: dict[int, Retention], present: Retention
) -> None:
    existing = [backup(*item) for item in sorted(history.items())]
    before = existing[-1].retention
    daily = [backup(hours, before) for hours in (*range(1501, 1600, 24), 1600)]
    undisturbed = [one for one in kept([*existing, *daily], before) if one in existing]
    added = [backup(*item) for item in sorted(flood.items())]
    disturbed = kept([*existing, *added, backup(1600, present)], present)
    # The last backup with each retention may expire once a later backup records that retention.
    last = {one.retention: one for one in existing}.values()
    assert [one for one in undisturbed if one not in disturbed and one not in last] == []


def test_longer_retention_protects_earlier_backups_after_it_is_withdrawn() -> None:
    backups = [backup(0, SHORTEST), backup(1), backup(100 * 24, SHORTEST)]
    assert kept(kept(backups, SHORTEST), SHORTEST) == backups


def test_job_with_a_shorter_retention_expires_no_existing_backup() -> None:
    shortest = VolumeOptions(keep_daily=1, keep_weekly=0, keep_monthly=0)
    state = running(spec("data", data=shortest)).state
    assert expired_backups(state, [backup(24 * day) for day in range(7)]) == []
    made_since = [backup(24 * day, SHORTEST) for day in range(4)]
    assert expired_backups(state, made_since) == ["01-01 00"]


def test_nothing_expires_in_a_series_that_no_job_mounts() -> None:
    cluster = running(spec("data"))
    years = range(0, 20_000, 2_500)
    assert expired_backups(cluster.state, [backup(at, series="other") for at in years]) == []
    assert expired_backups(cluster.state, [backup(at) for at in years]) == ["01-01 00"]
    cluster.submit(spec())
    assert expired_backups(cluster.state, [backup(at) for at in years]) == []


async def test_backup_records_the_retention_of_its_volumes() -> None:
    cluster = running(spec("data", data=VolumeOptions(keep_monthly=120)))
    repository, staging = AsyncMock(), MagicMock()
    copy = StagedCopy(volumes={}, sizes={}, at_ms=0, freeze_ms=0)
    staging.copy.return_value.__aenter__.return_value = copy
    await backup_runners.back_up(
        operation(cluster, OperationKind.BACKUP), repository, staging, AsyncMock()
    )
    tags = repository.back_up.await_args.args[1]
    listed = json.dumps([{"id": "a", "time": NEW_YEAR.isoformat(), "tags": tags}])
    assert parse_backups(listed.encode())[0].retention == (7, 4, 120)


@pytest.mark.parametrize("ahead_days", [40, 3650])
def test_clocks_that_stay_ahead_for_days_expire_only_what_those_days_would(ahead_days: int) -> None:
    history = kept([backup(hours) for hours in range(0, 200 * 24, 24)], USUAL)
    misdated = [backup((200 + ahead_days + day) * 24 + 1) for day in range(3)]
    left = kept([*history, *misdated], USUAL)
    assert all(one in left for one in history[-4:]), "seven days have backups"
    assert len(left) >= len(history) - 3
