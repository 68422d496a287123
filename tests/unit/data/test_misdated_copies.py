"""Tests that a jump of the cluster's time neither prevents a failover nor misdates a backup."""

import pytest
from msgspec.structs import replace

from cube.data.protection.project_leases import needs_lease
from cube.model import commands as c
from cube.model.job import OnPartition
from cube.model.levels import OLDEST_LEVEL
from cube.model.outcome import Done
from cube.model.storage.clock_jumps import SETBACKS_MAX, ClockJumps
from cube.model.storage.operations import (
    AdvanceVolumeOperation,
    BackupRecord,
    FailureCode,
    OperationStep,
    VolumeSettings,
)
from cube.model.storage.requests import StartRestore
from cube.model.storage.standbys import MISSED_ROUNDS_MAX
from cube.model.storage.verifications import RestoreTest
from cube.scheduler.failovers import next_step
from cube.scheduler.standbys import standby_target
from cube.volumes.core.copy_plans import plan_restore
from tests.support.builders import Machine
from tests.support.failovers import LEASE_MS, StandbyCluster, database, postgres
from tests.support.scheduler.project_verdicts import MARIADB
from tests.support.volume_operations import data_on, start
from tests.support.volumes import project_backups
from tests.support.volumes.rewinds import SERVICES, Shop

HOUR_MS = 3_600_000


def jump(cluster: Machine, by_ms: int) -> None:
    """Change all clocks, and record that as a leader does which has watched it happen."""
    cluster.now_ms += by_ms
    if by_ms > 0:
        cluster.do(c.CorrectTime(cluster.term, -by_ms, skipped_to_ms=cluster.now_ms))
    else:
        ahead_ms = max(0, cluster.state.now_ms - cluster.now_ms)
        cluster.do(c.CorrectTime(cluster.term, ahead_ms, setback_ms=-by_ms))


def fails_over(cluster: StandbyCluster) -> bool:
    """Let the home die, and return True if an automatic failover passes the fence."""
    cluster.now_ms += 10_000
    cluster.down("a")
    cluster.now_ms += LEASE_MS - 10_000
    for _ in "start", "fence":
        silent_ms = {cluster.node("a"): LEASE_MS}
        if step := next_step(cluster.state, cluster.now_ms, cluster.term, "seed", silent_ms):
            cluster.do(step)
    return any(one.step is OperationStep.HOLDING for one in cluster.state.storage.operations)


@pytest.mark.parametrize(("age_ms", "is_recent"), [(20_000, True), (40_000, False)])
@pytest.mark.parametrize(
    "jumps_ms",
    [[45_000], [HOUR_MS], [-15_000], [-HOUR_MS], [HOUR_MS, -HOUR_MS], [-HOUR_MS, HOUR_MS]],
    ids=str,
)
def test_only_the_true_age_of_a_copy_decides_whether_it_fails_over(
    jumps_ms: list[int], age_ms: int, is_recent: bool
) -> None:
    cluster = StandbyCluster()  # its max_loss is 30 s
    cluster.now_ms += age_ms
    for by_ms in jumps_ms:
        jump(cluster, by_ms)
    assert fails_over(cluster) == is_recent


def test_round_that_is_dated_by_the_old_time_counts_as_recent() -> None:
    cluster = StandbyCluster()
    jump(cluster, HOUR_MS)
    cluster.now_ms += 10_000
    cluster.do(cluster.next_round(ahead_ms=-HOUR_MS))
    assert fails_over(cluster)


def test_copy_from_after_a_jump_ages_as_usual() -> None:
    cluster = StandbyCluster()
    jump(cluster, HOUR_MS)
    cluster.round()
    cluster.now_ms += 40_000
    assert not fails_over(cluster)


def test_outage_counts_towards_the_age_of_a_copy() -> None:
    cluster = StandbyCluster()
    cluster.now_ms += HOUR_MS
    cluster.do(c.CorrectTime(cluster.term, -HOUR_MS))
    assert not fails_over(cluster)


@pytest.mark.parametrize(("waited_ms", "target"), [(10_000, "b"), (HOUR_MS // 2, "c")])
@pytest.mark.parametrize("fault", ["rounds fail", "node is down", "replica's node is down"])
def test_only_the_true_length_of_a_fault_decides_whether_a_standby_is_replaced(
    fault: str, waited_ms: int, target: str
) -> None:
    if fault == "replica's node is down":
        cluster = StandbyCluster(postgres(), target="")
        assert cluster.assign_standby("b") == Done()
    else:
        cluster = StandbyCluster()
    cluster.down("d")
    if fault == "rounds fail":
        for _ in range(MISSED_ROUNDS_MAX):
            cluster.round(FailureCode.TRANSFER)
    else:
        cluster.down("b")
    jump(cluster, HOUR_MS)
    cluster.now_ms += waited_ms
    chosen = standby_target(cluster.state, cluster.volume_set(), cluster.now_ms)
    assert chosen is not None
    assert chosen.name == target


def test_project_keeps_its_leases_when_the_clocks_jump_ahead() -> None:
    cluster = StandbyCluster(database(on_partition=OnPartition.KEEP))
    jump(cluster, HOUR_MS)
    assert needs_lease(cluster.state, cluster.volume_set())


@pytest.mark.parametrize(("level", "count"), [(OLDEST_LEVEL, 0), (OLDEST_LEVEL + 1, SETBACKS_MAX)])
def test_jumps_are_recorded_within_a_bound_once_the_level_allows(level: int, count: int) -> None:
    cluster = StandbyCluster()
    cluster.state = replace(cluster.state, level=level)
    cluster.do(c.ChangeSettings(volumes=VolumeSettings(repository="/backups")))
    for by_ms in (HOUR_MS, -HOUR_MS) * (SETBACKS_MAX + 1):
        jump(cluster, by_ms)
    jumps = cluster.state.storage.clock_jumps
    assert len(jumps.setbacks) == count
    assert (jumps == ClockJumps()) == (level == OLDEST_LEVEL)


def restore(shop: Shop, at_ms: int) -> None:
    start(shop, "restore", shop.primary, shop.primary, ("shop_tables",))
    backup = BackupRecord(snapshot="snapshot", at_ms=at_ms)
    shop.do(AdvanceVolumeOperation("first1", OperationStep.DONE, backup=backup))


def migrate(shop: Shop) -> None:
    shop.may_migrate = True
    shop.release(3, MARIADB)
    shop.may_migrate = False


@pytest.mark.parametrize("later_ms", [0, 2 * HOUR_MS], ids=["at once", "when its time has passed"])
@pytest.mark.parametrize("is_set_back_first", [False, True])
def test_backup_from_a_fast_clock_is_known_to_lack_a_later_migration(
    is_set_back_first: bool, later_ms: int
) -> None:
    shop = Shop(MARIADB)
    shop.do(c.ChangeSettings(volumes=VolumeSettings(repository="/backups")))
    jump(shop, HOUR_MS)
    backup_at_ms = shop.now_ms
    if not is_set_back_first:
        migrate(shop)
    jump(shop, -HOUR_MS)
    if is_set_back_first:
        migrate(shop)
    shop.now_ms += later_ms
    restore(shop, shop.state.storage.clock_jumps.corrected_ms(backup_at_ms, after_setback_ms=0))
    assert shop.live_groups() == {"db", "mail", "migrate"}


def test_backup_is_known_to_lack_a_migration_that_a_setback_has_moved_before_it() -> None:
    shop = Shop(MARIADB)
    shop.do(c.ChangeSettings(volumes=VolumeSettings(repository="/backups")))
    backup_at_ms = shop.now_ms + 24 * HOUR_MS
    shop.now_ms = backup_at_ms + HOUR_MS // 2
    migrate(shop)
    shop.now_ms += HOUR_MS * 3 // 4
    jump(shop, -HOUR_MS)
    restore(shop, backup_at_ms)
    assert shop.live_groups() == {"db", "mail", "migrate"}


@pytest.mark.parametrize("setback_ms", [70_000, HOUR_MS])
@pytest.mark.parametrize("is_replay", [False, True], ids=["backup", "point in time"])
def test_restore_repeats_a_later_migration_if_the_clocks_are_set_back_meanwhile(
    is_replay: bool, setback_ms: int
) -> None:
    shop = Shop(MARIADB)
    shop.do(c.ChangeSettings(volumes=VolumeSettings(repository="/backups")))
    jump(shop, HOUR_MS)
    backup = BackupRecord(snapshot="snapshot", at_ms=shop.now_ms)
    migrate(shop)
    node = shop.node(shop.primary)
    request = StartRestore(
        id="first1",
        names=("shop_tables",),
        source=node,
        target=node,
        snapshot=backup.snapshot,
        until_ms=backup.at_ms if is_replay else 0,
    )
    assert shop.do(request) == Done()
    jump(shop, -setback_ms)
    shop.now_ms += 2 * setback_ms
    shop.do(AdvanceVolumeOperation(request.id, OperationStep.DONE, backup=backup))
    assert shop.live_groups() == {"db", "mail", "migrate"}


@pytest.mark.parametrize("kind", ["backup", "restore"])
@pytest.mark.parametrize("is_read_first", [False, True])
def test_backup_that_is_reported_after_a_setback_has_its_true_age(
    kind: str, is_read_first: bool
) -> None:
    cluster = StandbyCluster()
    cluster.do(c.ChangeSettings(volumes=VolumeSettings(repository="/backups")))
    jump(cluster, HOUR_MS)
    assert start(cluster, kind, "a", "a") == Done()
    cluster.now_ms += 5_000  # the log has no entry as late as the backup
    before_ms = cluster.now_ms
    jump(cluster, -HOUR_MS)
    backup = BackupRecord(snapshot="snapshot", at_ms=before_ms if is_read_first else cluster.now_ms)
    cluster.now_ms += 20_000
    cluster.do(AdvanceVolumeOperation("first1", OperationStep.DONE, backup=backup))
    assert data_on(cluster, "a").backup == replace(backup, at_ms=cluster.now_ms - 20_000)


def test_migration_is_not_repeated_for_a_backup_from_after_a_jump() -> None:
    shop = Shop(MARIADB)
    shop.do(c.ChangeSettings(volumes=VolumeSettings(repository="/backups")))
    jump(shop, -HOUR_MS)
    migrate(shop)
    restore(shop, shop.now_ms)
    assert shop.live_groups() == SERVICES


@pytest.mark.parametrize("later_ms", [100_000, 2 * HOUR_MS])
async def test_restore_prefers_the_newest_backup_to_one_from_a_fast_clock(later_ms: int) -> None:
    cluster = project_backups.Shop()
    files = project_backups.FILES
    jump(cluster, HOUR_MS)
    cluster.backups.append(cluster.backup("a", files, 3_600 + 100))
    jump(cluster, -HOUR_MS)
    [setback] = cluster.state.storage.clock_jumps.setbacks
    cluster.backups.append(cluster.backup("b", files, 150, after_setback_ms=setback.at_ms))
    cluster.now_ms += later_ms
    await cluster.begin(f"restore {files} --as copy --node b -y")
    assert cluster.parts()[files].snapshot == "b" * 64


def test_verification_ignores_the_gap_after_an_older_backup_from_a_fast_clock() -> None:
    cluster = project_backups.Shop()
    jump(cluster, HOUR_MS)
    misdated = cluster.backup("a", project_backups.DB, 3_600 + 100)
    jump(cluster, -HOUR_MS)
    [setback] = cluster.state.storage.clock_jumps.setbacks
    backups = [
        cluster.backup("b", project_backups.DB, 110, 150, after_setback_ms=setback.at_ms),
        cluster.backup("f", project_backups.FILES, 120, after_setback_ms=setback.at_ms),
        replace(misdated, wal=replace(misdated.wal, is_cut=True)),
    ]
    job = cluster.state.job_named("shop")
    assert job is not None
    test = RestoreTest(id="abcdef12", node_id=cluster.node("b"), started_at_ms=cluster.now_ms)
    assert plan_restore(cluster.state, job, test, backups).at_ms == backups[1].at_ms
