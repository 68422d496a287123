"""Tests of a whole project's backups and restores. The tests play the part of the nodes."""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from cube.api.security.auth import Access
from cube.data.recovery.project_backups import are_all_copied, may_copy
from cube.data.volumes.claims import claims_of
from cube.data.volumes.sets import set_or_alone
from cube.model import commands as c
from cube.model.ids import JobId
from cube.model.job import (
    MountSpec,
    MountType,
    VolumeOptions,
)
from cube.model.outcome import Done, Rejected
from cube.model.security.apps import AppAction, ChangeApp
from cube.model.security.trust import TokenRole, secret_hash
from cube.model.storage.copy_names import copied_name
from cube.model.storage.operations import (
    AdvanceVolumeOperation,
    BackupRecord,
    FailureCode,
    OperationStep,
    VolumeFailure,
)
from cube.model.storage.requests import StartProjectOperation, StartVolumeOperation
from cube.ports.volume_backups import StoredBackup
from cube.ports.volumes import VolumeSnapshot
from cube.postgres.core.archive import Archive, expired_pieces, owner_tag, with_pins
from cube.postgres.wal_archives import list_backups
from cube.volumes.core.backup_schedule import due_at_ms
from cube.volumes.core.leftovers import leftovers
from cube.volumes.core.restic_listing import ListedSnapshot
from cube.volumes.core.retention import DAY_MS, expired_backups
from tests.fakes.local_volumes import FakeLocalVolumes
from tests.fakes.served import served
from tests.support.api.auth import SECRET, bearer
from tests.support.command_line import cube
from tests.support.failovers import PROTECTED
from tests.support.volume_operations import (
    advance,
    assign_standby,
    data_on,
    record_round,
    start,
)
from tests.support.volumes.project_backups import DB, FILES, NEVER, Shop, shop
from tests.support.volumes.wal_archive import DAY_S, base, piece
from tests.support.waiting import until

FULL = VolumeFailure(FailureCode.NO_SPACE)


async def test_restore_switches_all_volumes_at_once_and_undo_switches_them_back() -> None:
    cluster = Shop()
    old = {task.group: task for task in cluster.state.tasks.values()}
    assert "warning" not in await cluster.begin("restore shop -y")
    advance(cluster, "done", cluster.parts()[FILES].id)
    assert (cluster.copies(), cluster.groups()) == ([DB, FILES], {"db", "web", "cache"})
    cluster.finish()
    assert not {DB, FILES} & set(cluster.copies())
    for name, started in ("db", set()), ("cache", set()), ("web", {"db", "cache"}):
        cluster.advance_task(cluster.state.tasks[old[name].id])
        cluster.plan()
        assert cluster.groups() == started
    cluster.roll()
    assert "web" in cluster.groups()
    assert "cube volume undo shop\n" in await cluster.begin(f"undo {DB}")
    await cluster.begin("undo shop -y")
    cluster.finish()
    assert cluster.copies() == [DB, FILES]


@pytest.mark.parametrize("failing", [DB, FILES])
async def test_failure_of_one_part_changes_nothing_and_is_the_one_reported(failing: str) -> None:
    cluster = Shop()
    before = cluster.state
    async with cluster.api() as api:
        command = asyncio.create_task(cube(api, "volume restore shop -y"))
        await until(lambda: bool(cluster.parts()))
        parts = cluster.parts()
        failed = parts.pop(failing)
        advance(cluster, "done", parts.popitem()[1].id)
        cluster.do(AdvanceVolumeOperation(failed.id, OperationStep.FAILED, FULL))
        done = await command
    assert done.code == 1 and f"volume {failing}\n  why: a has run out of disk space" in done.err
    assert (cluster.state.tasks, cluster.state.storage.data) == (before.tasks, before.storage.data)
    assert len(leftovers(cluster.state, cluster.node("a"), 0)) == 2


@pytest.mark.parametrize(
    ("wal_s", "ahead_s", "later_s", "files", "until_ms", "warning"),
    [
        pytest.param(50, 0, 0, "f", 20_000, "", id="the freeze"),
        pytest.param(50, -3, 0, "f", 17_000, "", id="slow server clock"),
        pytest.param(50, 0, 40, "e", 40_000, "", id="later files from a standby"),
        pytest.param(50, 0, 60, "f", 20_000, "--at eeeeeeee", id="later files without WAL"),
        pytest.param(15, 0, 0, "f", 14_999, "not from one instant", id="gap"),
        pytest.param(0, 0, 0, "f", None, "not from one instant", id="no WAL"),
    ],
)
async def test_database_is_never_replayed_past_the_files(
    wal_s: int, ahead_s: int, later_s: int, files: str, until_ms: int | None, warning: str
) -> None:
    cluster = Shop()
    cluster.backups[0] = cluster.backup("d", DB, 10, wal_s, clock_ahead_ms=ahead_s * 1000)
    cluster.backups += [cluster.backup("c", DB, 70, 90)]
    cluster.backups += [cluster.backup("e", FILES, later_s)] if later_s else []
    printed = await cluster.begin("restore shop -y")
    assert warning in printed if warning else "warning" not in printed
    parts = cluster.parts()
    assert (parts[DB].snapshot_of(DB), parts[FILES].snapshot_of(FILES)) == ("d" * 64, files * 64)
    assert parts[DB].until_ms == (0 if until_ms is None else cluster.origin_ms + until_ms)


async def test_project_with_only_a_database_gets_its_last_commit() -> None:
    cluster = Shop(replace(shop(), groups={"db": shop().groups["db"]}))
    assert "including any mistake" in await cluster.begin("restore shop -y")
    assert cluster.parts()[DB].until_ms == cluster.origin_ms + 49_999


@pytest.mark.parametrize(("body", "wal_s"), [(c.StopJob("shop"), 50), (c.DeleteJob("shop"), 0)])
async def test_stopped_or_removed_project_is_restored_and_stays_down(
    body: c.Body, wal_s: int
) -> None:
    cluster = Shop()
    cluster.backups[0] = cluster.backup("d", DB, 10, wal_s)
    cluster.do(body)
    cluster.roll()
    await cluster.begin("restore shop -y")
    cluster.finish()
    cluster.roll()
    assert not {DB, FILES} & set(cluster.copies()) and not cluster.groups()


async def test_wal_of_a_removed_project_is_replayed_once_it_is_deployed_in_any_form() -> None:
    cluster = Shop()
    cluster.do(c.DeleteJob("shop"))
    cluster.roll()
    for line in "restore shop -y", "restore shop --as test -y":
        assert "try: cube run compose.yaml --project shop" in await cluster.begin(line)
        assert not cluster.parts()
    cluster.submit(replace(shop(), volumes={}, max_loss_ms=0))
    await cluster.begin("restore shop -y")
    assert cluster.parts()[DB].until_ms == cluster.origin_ms + 20_000


@pytest.mark.parametrize("is_in_backup", [False, True])
async def test_migration_runs_again_before_its_service_unless_the_backup_has_it(
    is_in_backup: bool,
) -> None:
    def migrate() -> None:
        cluster.settle()
        task = cluster.live("shop", "migrate")[0]
        cluster.report(task.id, "completed", exit_code=0, released=True)

    cluster = Shop()
    groups = dict(shop().groups)
    groups["migrate"] = replace(groups["cache"], one_shot=True, depends_on=("db",), restart=NEVER)
    groups["web"] = replace(groups["web"], depends_on=("migrate",))
    cluster.submit(replace(shop(), groups=groups))
    migrate()
    cluster.roll()
    cluster.now_ms += 1000
    if is_in_backup:
        cluster.origin_ms = cluster.now_ms
        cluster.backups = [cluster.backup("d", DB, 10, 50), cluster.backup("f", FILES, 20)]
    assert ("will run again" not in await cluster.begin("restore shop -y")) == is_in_backup
    for name, part in cluster.parts().items():
        record = BackupRecord(snapshot="abc", at_ms=cluster.backups[name == FILES].at_ms)
        cluster.do(AdvanceVolumeOperation(part.id, OperationStep.DONE, backup=record))
    if not is_in_backup:
        cluster.settle()
        assert cluster.groups() == {"db", "cache", "migrate"}
        migrate()
    cluster.settle()
    assert cluster.groups() == {"db", "cache", "web"}


async def test_later_volume_keeps_its_data_unless_its_node_is_lost() -> None:
    cluster = Shop()
    cluster.submit(shop("shop_new"))
    cluster.roll()
    assert "shop_new is not included, and stays as it is" in await cluster.begin("restore shop")
    cluster.down("a")
    printed = await cluster.begin("restore shop -y")
    assert "shop_new is not in this backup, and starts empty" in printed
    assert "a is down; if you wait and it comes back, nothing is lost" in printed
    assert f"afterwards: cube volume restore {DB} --at " in printed
    cluster.finish()
    filled = [data_on(cluster, "b", name).must_exist for name in (DB, FILES, "shop_new")]
    assert filled == [True, True, False]


async def test_set_is_restored_from_the_backups_that_its_volumes_had_before_they_joined() -> None:
    cluster = Shop(shop("shop_queue"))
    cluster.backups.append(cluster.backup("e", "shop_queue", 30))
    await cluster.begin("restore shop --at eeeeeeee -y")
    assert dict(cluster.parts()[FILES].snapshots) == {FILES: "f" * 64, "shop_queue": "e" * 64}
    assert cluster.parts()[DB].until_ms == cluster.origin_ms + 20_000


async def test_copy_leaves_the_original_alone_and_is_inherited_by_the_new_project() -> None:
    cluster = Shop()
    before = cluster.state
    await cluster.begin("restore shop --as test --node c -y")
    assert not any(part.uses(cluster.node("a"), DB) for part in cluster.state.storage.active())
    cluster.finish()
    after = cluster.state
    assert (after.tasks, after.storage.standbys) == (before.tasks, before.storage.standbys)
    assert "cube rm test --purge" in await cluster.begin("restore shop --as test -y")
    cluster.submit(shop(name="test"))
    cluster.roll()
    assert {cluster.live("test", name)[0].node_id for name in ("db", "web")} == {"id-c"}
    assert data_on(cluster, "c", "test.files").must_exist


@pytest.mark.parametrize(("fixed", "copy"), [("shop_x", "test_x"), ("media", "test_media")])
async def test_copy_never_writes_to_a_volume_with_a_fixed_name(fixed: str, copy: str) -> None:
    cluster = Shop(shop(fixed))
    cluster.backups.append(cluster.backup("e", fixed, 20))
    await cluster.begin("restore shop --as test -y")
    cluster.finish()
    for _ in range(2):
        outcome = cluster.do(c.SubmitJob(shop(fixed, name="test"), JobId("other")))
        assert isinstance(outcome, Rejected) and f"from {fixed} to {copy}" in outcome.message
        cluster.submit(shop(copy, name="test"))
    assert data_on(cluster, "a", copy).must_exist


async def test_only_the_first_deploy_of_a_copy_asks_about_the_originals_customers(
    tmp_path: Path,
) -> None:
    cluster = Shop()
    await cluster.begin("restore shop --as test -y")
    cluster.finish()
    (tmp_path / "compose.yaml").write_text("services: {cache: {image: cache}}")
    async with cluster.api() as api:
        run = partial(cube, api, "run", "--detach", "compose.yaml", "--project", cwd=tmp_path)
        asked = await run("test")
        assert (asked.code, cluster.state.job_named("test")) == (2, None)
        assert "deploy project test" in asked.err and "mail or charge shop's customers" in asked.err
        for words in (("other",), ("test", "--yes"), ("test",)):
            assert (await run(*words)).code == 0


async def test_copy_warns_of_a_host_directory_that_it_would_share() -> None:
    groups = dict(shop().groups)
    groups["cache"] = replace(groups["cache"], mounts=(MountSpec(MountType.BIND, "/x", "/srv"),))
    cluster = Shop(replace(shop(), groups=groups, max_loss_ms=0, volumes={DB: PROTECTED}))
    assert "/srv is not copied" in await cluster.begin("restore shop --as test")
    assert not cluster.parts()


async def test_app_token_backs_up_only_its_own_project_and_restores_none() -> None:
    cluster = Shop()
    for id_, app in ("0000000a", "shop"), ("0000000b", "blog"):
        cluster.do(c.CreateToken(id_, secret_hash(SECRET), TokenRole.DEPLOYER, app=app))
    cluster.do(ChangeApp("shop", AppAction.ASSIGN, ("job=shop",)))
    own = bearer("0000000a")
    other = bearer("0000000b")
    async with served(cluster, "b", access=Access(tokens=True)) as api:
        later = cluster.backup("c", DB, 60, 90), cluster.backup("e", FILES, 70)
        owned = [replace(backup, apps=dict.fromkeys(backup.series, "shop")) for backup in later]
        api.shared.volumes = FakeLocalVolumes(backups=cluster.backups + owned)
        await api.problem("POST", "/v1/volumes/shop/backup", 404, headers=other)
        await api.problem("GET", "/v1/volumes/shop/history", 404, headers=other)
        await api.problem("POST", "/v1/volumes/shop/restore", 403, headers=own, json={})
        async with api.client.post("/v1/volumes/shop/backup", headers=own) as response:
            for id_ in (await response.json())["parts"]:
                await api.get(f"/v1/volume-operations/{id_}", 200, **own)
        history: Any = await api.get("/v1/volumes/shop/history", 200, **own)
    assert set(cluster.parts()) == {DB, FILES}
    assert [backup["snapshot"] for backup in history["backups"]] == ["e" * 64]


async def test_copy_fails_if_its_project_is_deployed_meanwhile() -> None:
    cluster = Shop()
    await cluster.begin("restore shop --as test -y")
    cluster.submit(shop(name="test"))
    cluster.finish()
    assert {part.step for part in cluster.state.storage.operations} == {OperationStep.FAILED}


@pytest.mark.parametrize(
    ("assigned", "line", "text"),
    [
        ("", "restore shop", "confirmation is required to restore project shop"),
        ("", "restore shop --at 1970-01-01T00:00:00Z -y", "no backup that old"),
        ("", "restore shop --at 12345678 -y", "has no backup 12345678"),
        ("", "restore shop --as shop -y", "already exists"),
        ("", "restore shop --as a/b -y", "not a valid project name"),
        ("", f"restore {DB} --node b", f"may then disagree with volume {FILES}"),
        ("", "undo shop -y", "no set-aside data"),
        ("job=shop", "restore shop -y", "given another owner"),
        ("job=test", "restore shop --as test", "belongs to application shop"),
        ("volume=test_db", "restore shop --as test -y", "belongs to application shop"),
    ],
)
async def test_doubtful_request_starts_nothing(assigned: str, line: str, text: str) -> None:
    cluster = Shop()
    if assigned:
        assert cluster.do(ChangeApp("shop", AppAction.ASSIGN, (assigned,))) == Done()
    assert text in await cluster.begin(line)
    assert not cluster.state.storage.operations


async def test_files_are_not_restored_without_their_database() -> None:
    cluster = Shop()
    del cluster.backups[0]
    assert f"no complete backup; {DB} has none" in await cluster.begin("restore shop -y")


def test_scheduled_backup_copies_the_database_then_the_files_and_then_the_wal() -> None:
    cluster = Shop()
    second = cluster.scheduled(DB)
    assert cluster.do(cluster.scheduled(FILES)) == Done()
    assert isinstance(cluster.do(second), Rejected)
    parts = cluster.parts()
    assert may_copy(parts[DB], cluster.state) and not may_copy(parts[FILES], cluster.state)
    record = BackupRecord(snapshot="abc", at_ms=1)
    cluster.do(AdvanceVolumeOperation(parts[DB].id, OperationStep.READY, backup=record))
    assert may_copy(parts[FILES], cluster.state) and not are_all_copied(parts[DB], cluster.state)
    cluster.do(AdvanceVolumeOperation(parts[FILES].id, OperationStep.DONE, backup=record))
    assert are_all_copied(parts[DB], cluster.state) and data_on(cluster, "a", DB).backup is None


def test_set_that_keeps_failing_neither_stops_nor_repeats_the_other_backups() -> None:
    cluster = Shop()
    record = BackupRecord(snapshot="abc", at_ms=1)
    for _ in range(2):
        cluster.do(cluster.scheduled(DB))
        cluster.do(AdvanceVolumeOperation(cluster.parts()[DB].id, OperationStep.FAILED, FULL))
        files = cluster.parts()[FILES]
        assert may_copy(files, cluster.state)
        cluster.do(AdvanceVolumeOperation(files.id, OperationStep.DONE, backup=record))
    assert isinstance(cluster.scheduled(DB), StartVolumeOperation)


@pytest.mark.parametrize("purged", [(DB, FILES), (DB,), (FILES,)])
def test_purge_cancels_the_backup_of_the_volumes_that_it_deletes(purged: tuple[str, ...]) -> None:
    cluster = Shop()
    cluster.do(cluster.scheduled(FILES))
    assert cluster.parts().keys() == {DB, FILES}
    cluster.do(c.PurgeJob("shop", 1, tuple(f"volume={name}" for name in purged)))
    assert cluster.parts().keys().isdisjoint(purged)
    assert not any(claims_of(cluster.state, cluster.node("a"), name) for name in purged)
    assert all(may_copy(part, cluster.state) for part in cluster.parts().values())


def test_set_with_a_shorter_interval_is_also_backed_up_alone() -> None:
    cluster = Shop(shop(shop_db=VolumeOptions(backup_ms=3_600_000)))
    assert isinstance(cluster.scheduled(DB), StartVolumeOperation)
    assert isinstance(cluster.scheduled(FILES), StartProjectOperation)


@pytest.mark.parametrize(("kind", "target"), [("restore", "a"), ("import", "a"), ("move", "c")])
def test_scheduled_backup_gives_way_without_counting_as_failed(kind: str, target: str) -> None:
    cluster = Shop()
    cluster.do(cluster.scheduled(FILES))
    assert start(cluster, kind, "a", target, (FILES,)) == Done()
    assert len(cluster.state.storage.active()) == 2
    assert data_on(cluster, "a", FILES).backup_failure is None


async def test_requested_backup_replaces_a_scheduled_one_and_admits_to_two_instants() -> None:
    cluster = Shop()
    cluster.do(cluster.scheduled(FILES))
    record = BackupRecord(snapshot="abc", at_ms=1)
    async with cluster.api() as api:
        command = asyncio.create_task(cube(api, "volume backup shop"))
        await until(lambda: not cluster.parts()[DB].is_scheduled)
        for part in cluster.parts().values():
            cluster.do(AdvanceVolumeOperation(part.id, OperationStep.DONE, backup=record))
        done = await command
    assert done.code == 0 and "were not copied at one instant" in done.err


def test_first_whole_backup_of_a_month_outlives_later_ones_with_all_its_parts() -> None:
    cluster = Shop()
    cluster.origin_ms = 0
    january_s = 31 * DAY_S
    snapshots = [
        cluster.backup("0", DB, 10),
        cluster.backup("1", FILES, 20),
        cluster.backup("2", DB, 30, batch="first"),
        cluster.backup("3", FILES, 40, batch="first"),
        cluster.backup("4", DB, 50, batch="second"),
        cluster.backup("5", FILES, 60, batch="second"),
        cluster.backup("6", DB, january_s - 5, batch="midnight"),
        cluster.backup("7", FILES, january_s + 5, batch="midnight"),
        cluster.backup("8", DB, 100 * DAY_S),
        cluster.backup("9", FILES, 100 * DAY_S),
    ]
    ids = expired_backups(cluster.state, [StoredBackup(snapshot, {}) for snapshot in snapshots])
    assert {id_[0] for id_ in ids} == {"4", "5"}


@pytest.mark.parametrize(("batch", "expired"), [("whole", "or"), ("", "opqr")])
def test_wal_up_to_the_freeze_is_kept_as_long_as_its_backup(batch: str, expired: str) -> None:
    pieces = piece("o", 0, 1.2, 2), piece("p", 1, 5.5, 15), piece("q", 5, 9.5, 25, 2)
    archive = Archive([base("A", 1.5, 10)], [*pieces, piece("r", 9, 13, 35, 2)])
    backups = [
        VolumeSnapshot(id=id_, at_ms=at_ms, series={}, batch=batch)
        for id_, at_ms in (("A", 105_000), ("files", 120_000))  # the server's clock is 100 s slow
    ]
    assert expired_pieces(with_pins(archive, backups), 30 * DAY_MS) == list(expired)


async def test_listing_finds_the_batch_and_the_servers_clock() -> None:
    tags: Sequence[str] = "volume:db@s", "batch:b", owner_tag("db", "s", ""), base("A", 1, 10).tag

    async def open_and_list(add: Callable[[ListedSnapshot], None], *_: object) -> None:
        add(ListedSnapshot("A", "1970-01-01T00:00:08Z", tuple(tags)))
        add(ListedSnapshot("B", "1970-01-01T00:00:20Z", ("volume:files@s", "batch:b")))

    restic = Mock(open_and_list=open_and_list)
    database, files = await list_backups(restic, "db,files", "")
    assert database.clock_ahead_ms == -3000 and database.batch == files.batch != ""


@pytest.mark.parametrize(
    ("name", "copy"),
    [
        ("my_shop_db", "test_db"),
        ("my-shop.app.ini.cube-file", "test.app.ini.cube-file"),
        ("my-shop_web-data.1", "test_web-data.1"),
        ("my-shopping", "test_my-shopping"),
    ],
)
def test_copy_gets_the_name_that_the_file_gives_it_in_the_new_project(name: str, copy: str) -> None:
    assert copied_name(name, "my-shop", "test") == copy


def test_files_beside_a_database_are_backed_up_hourly_without_a_base_backup() -> None:
    cluster = Shop()
    record_round(cluster, assign_standby(cluster, "a", "b", FILES).id)
    assert cluster.do(cluster.scheduled(FILES)) == Done()
    assert cluster.parts()[FILES].target == cluster.node("b")
    backup = BackupRecord(snapshot="f" * 64, at_ms=cluster.now_ms + 1)
    for part in cluster.parts().values():
        cluster.do(AdvanceVolumeOperation(part.id, OperationStep.DONE, backup=backup))
    files = set_or_alone(cluster.state, cluster.node("a"), FILES)
    assert due_at_ms(cluster.state, files) == backup.at_ms + 3_600_000
    assert not isinstance(cluster.scheduled(FILES), StartProjectOperation)
    assert isinstance(cluster.scheduled(DB), StartProjectOperation)
