"""Tests that a bad migration can be undone with the commands that Cube prints."""

import asyncio
import re
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest
from msgspec.structs import replace

from cube.api.going_back import rollback_advice
from cube.api.render import rfc3339
from cube.model import commands as c
from cube.model.job import JobSpec, MountSpec, MountType
from cube.model.levels import LEVEL, OLDEST_LEVEL
from cube.model.storage.operations import (
    AdvanceVolumeOperation,
    BackupRecord,
    OperationStep,
    VolumeSettings,
    data_key,
)
from cube.model.storage.streams import RecordCommits
from cube.model.task import CommitReading, Task
from cube.postgres.core.archive import WINDOW_MS
from cube.postgres.migration_loop import MigrationLoop
from tests.fakes.cluster import FakeCluster
from tests.support.command_line import cube
from tests.support.volume_operations import data_on, node_context, start, volumes
from tests.support.volumes.move_loops import virtual
from tests.support.volumes.project_backups import DB, FILES, NEVER, Shop, shop
from tests.support.waiting import until

SERVICES = {"db", "cache", "web"}


def release(tag: int, *, fails: bool = False) -> JobSpec:
    """Return the shop with a migration, or without one if `tag` is 0."""
    groups = dict(shop().groups)
    if tag:
        groups["migrate"] = replace(
            groups["cache"],
            image=f"web:{tag}",
            command=("broken",) if fails else (),
            one_shot=True,
            depends_on=("db",),
            restart=NEVER,
        )
        groups["web"] = replace(groups["web"], image=f"web:{tag}", depends_on=("migrate",))
    return replace(shop(), groups=groups)


class Migrating(Shop):
    """A backed-up shop whose migrations take a second. `runs` has the task of each.

    A migration starts after `pull_ms`. The database's node then records `reading`, if there is one.
    """

    api_node = "a"  # a volume's restore asks this node for its free space
    pull_ms = 0
    reading: CommitReading | None = CommitReading(DB, clock_behind_ms=0)

    def __init__(self, first: JobSpec | None = None) -> None:
        self.runs: list[Task] = []
        super().__init__(first or release(1))
        data = dict(self.state.storage.data)
        for name, timeline in (DB, "first"), (FILES, ""):
            key = data_key(self.node("a"), name)
            backup = BackupRecord(snapshot="abc", at_ms=self.origin_ms)
            data[key] = replace(data_on(self, "a", name), backup=backup, timeline=timeline)
        self.state = replace(self.state, storage=replace(self.state.storage, data=data))

    def advance_task(self, task: Task) -> None:
        if task.group != "migrate" or not task.live:
            super().advance_task(task)
            return
        self.runs.append(task)
        self.now_ms += self.pull_ms + 1_001
        ended = {"released": True, "start_delay_ms": self.pull_ms}
        if self.is_broken(task):
            self.report(task.id, "failed", exit_code=1, reason="exited", **ended)
        else:
            self.report(task.id, "completed", exit_code=0, **ended)
        if self.reading and self.state.level == LEVEL:
            self.record(self.reading)

    def record(self, reading: CommitReading) -> None:
        self.do(RecordCommits(node_id=self.node("a"), task_id=self.runs[-1].id, reading=reading))

    def deploy(self, spec: JobSpec) -> None:
        self.now_ms += 1_234
        self.submit(spec)
        self.roll(60_000)

    def images(self) -> list[str]:
        job = self.state.jobs[self.state.job_names["shop"]]
        return [group.image for task in self.runs if (group := job.group_of(task))]

    def advice(self, version: int = 1) -> str:
        job = self.state.jobs[self.state.job_names["shop"]]
        return rollback_advice(self.state, job, version)

    async def say(self, line: str) -> str:
        async with self.api() as api:
            return (await cube(api, line)).err

    async def roll_back(self, version: int = 1) -> str:
        printed = await self.say(f"rollback shop {version} --detach")
        self.roll(60_000)
        return printed

    async def follow(self, printed: str) -> str:
        """Carry out the printed restore, and return its messages."""
        [line] = re.findall(r": cube volume (restore .*)", printed)
        messages = await self.begin(f"{line} -y")
        self.finish()
        self.roll(60_000)
        return messages


@pytest.mark.parametrize("again", ["deploy", "rollback"])
@pytest.mark.parametrize("first", [1, 0], ids=["changed", "added"])
async def test_printed_restore_repeats_no_migration_until_the_version_returns(
    first: int, again: str
) -> None:
    cluster = Migrating(release(first))
    cluster.deploy(release(2))
    placed_ms = cluster.runs[-1].created_at_ms
    printed = await cluster.roll_back()
    assert "abandons all commits since" in printed and f"keeps volume {FILES}" in printed
    web = cluster.live("shop", "web")[0]
    before = cluster.images()
    messages = await cluster.follow(printed)
    [restore] = cluster.state.storage.operations
    assert restore.request.names == (DB,)
    assert getattr(restore.request, "until_ms", 0) == placed_ms
    assert "are undone" in messages and "run again" not in messages
    assert "cube volume restore shop" not in messages
    assert (cluster.images(), cluster.groups()) == (before, SERVICES)
    assert cluster.live("shop", "web")[0].id != web.id
    assert not cluster.advice()
    if again == "deploy":
        cluster.deploy(release(2))
    else:
        await cluster.roll_back(2)
    assert (cluster.images(), cluster.groups()) == ([*before, "web:2"], SERVICES)


async def test_automatic_rollback_says_how_to_undo_a_migration_that_failed_halfway() -> None:
    cluster = Migrating()
    cluster.deploy(release(2, fails=True))
    advice = cluster.advice()
    assert advice.endswith(f"restore {DB} --at {rfc3339(cluster.runs[-1].created_at_ms)}")
    for line in "deployment watch shop.v2", "deployment show shop", "status shop":
        assert advice.replace("\n", "\n  ") in await cluster.say(line)
    async with cluster.api() as api:
        versions: Any = await api.get("/v1/jobs/shop/versions")
    assert [one["data_advice"] for one in versions["items"]] == [advice, "", ""]
    await cluster.follow(advice)
    assert (cluster.images(), cluster.groups()) == (["web:1", "web:2"], SERVICES)
    assert "volume restore" not in await cluster.say("deployment show shop")
    cluster.deploy(release(2, fails=True))
    assert cluster.images() == ["web:1", "web:2", "web:2"]


@pytest.mark.parametrize("is_backed_up", [False, True])
async def test_migration_right_after_a_restore_is_undone_by_repeating_that_restore(
    is_backed_up: bool,
) -> None:
    cluster = Migrating()
    cluster.deploy(release(2))
    await cluster.follow(await cluster.roll_back())
    if is_backed_up:
        start(cluster, "backup", "a", "a", (DB,))
        record = BackupRecord(snapshot="def", at_ms=cluster.now_ms)
        cluster.do(AdvanceVolumeOperation("first1", OperationStep.DONE, backup=record))
    cluster.deploy(release(3))
    run = cluster.runs[-1 if is_backed_up else -2]
    assert cluster.advice(3).endswith(f"restore {DB} --at {rfc3339(run.created_at_ms)}")


@pytest.mark.parametrize("kept", [5, 1], ids=["recorded", "forgotten"])
async def test_rollback_of_several_versions_goes_back_to_before_the_first(kept: int) -> None:
    cluster = Migrating()
    cluster.do(c.ChangeSettings(finished_per_slot=kept))
    for tag in 2, 3:
        cluster.deploy(release(tag))
    assert cluster.advice(1).endswith(str(rfc3339(cluster.runs[1].created_at_ms)))
    assert cluster.advice(2).endswith(str(rfc3339(cluster.runs[2].created_at_ms)))


@pytest.mark.parametrize(("target", "repeated"), [(1, []), (2, ["web:2"])])
async def test_migration_runs_only_if_the_restored_data_lacks_it(
    target: int, repeated: list[str]
) -> None:
    cluster = Migrating()
    for tag in 2, 3:
        cluster.deploy(release(tag))
    advice = cluster.advice(1)
    await cluster.roll_back(target)
    assert ("will run again" in await cluster.follow(advice)) == bool(repeated)
    assert (cluster.images()[3:], cluster.groups()) == (repeated, SERVICES)


async def test_record_of_the_migration_that_the_data_has_is_kept() -> None:
    cluster = Migrating()
    cluster.deploy(release(2))
    await cluster.follow(await cluster.roll_back())
    cluster.do(c.ChangeSettings(finished_per_slot=1))
    cluster.roll()
    assert cluster.images() == ["web:1", "web:2"]


@pytest.mark.parametrize("level", [OLDEST_LEVEL, LEVEL])
async def test_migration_is_repeated_after_a_rollback_at_the_previous_level(level: int) -> None:
    cluster = Migrating()
    cluster.deploy(release(2))
    cluster.state = replace(cluster.state, level=OLDEST_LEVEL)
    printed = await cluster.roll_back()
    cluster.state = replace(cluster.state, level=level)
    assert "will run again" in await cluster.follow(printed)
    assert cluster.images() == ["web:1", "web:2", "web:1"]


def test_rollback_without_a_new_migration_gives_no_advice() -> None:
    cluster = Migrating()
    cluster.do(c.RestartJob("shop"))
    cluster.roll()
    assert len(cluster.runs) == 2 and not cluster.advice()


@pytest.mark.parametrize(
    ("image", "path", "later_ms", "restored"),
    [
        ("redis:7", "/data", 0, DB),
        ("redis:7", "/data", WINDOW_MS, "shop"),
        ("mariadb:11", "/var/lib/mysql", 0, "shop"),
    ],
)
def test_project_goes_back_to_a_backup_only_if_a_replay_would_not_undo_the_migration(
    image: str, path: str, later_ms: int, restored: str
) -> None:
    def spec(tag: int) -> JobSpec:
        groups = dict(release(tag).groups)
        mounts = tuple(replace(one, target=path) for one in volumes("shop_other"))
        groups["other"] = replace(groups["cache"], image=image, command=(), mounts=mounts)
        return replace(shop(), groups=groups)

    cluster = Migrating(spec(1))
    cluster.deploy(spec(2))
    cluster.state = replace(cluster.state, now_ms=cluster.now_ms + later_ms)
    at = rfc3339(cluster.runs[-1].created_at_ms)
    assert cluster.advice().endswith(f": cube volume restore {restored} --at {at}")
    assert ("all writes since that backup" in cluster.advice()) == (restored == "shop")


def with_migration(spec: JobSpec, **changes: Any) -> JobSpec:
    migration = replace(spec.groups["migrate"], **changes)
    return replace(spec, groups=spec.groups | {"migrate": migration})


async def test_rollback_offers_the_restore_before_it_waits_and_does_not_order_it() -> None:
    cluster = Migrating()
    cluster.deploy(release(2))
    printed = await cluster.say("rollback shop --timeout 0.1s")
    offer, wait = printed.split("shop v3 is a copy")
    assert "is complete without a restore\n  only if v1 cannot use the data" in offer
    assert "that abandons all commits since" in offer
    assert "timed out" in wait and "restore" not in wait


@pytest.mark.parametrize(
    ("reading", "after_ms"),
    [
        (CommitReading(DB, clock_behind_ms=0), 17_000),
        (CommitReading(DB, clock_behind_ms=20_000), -3_000),
        (CommitReading(DB), 16_000),
        (None, 16_000),
    ],
)
def test_restore_goes_back_to_the_start_by_the_servers_clock(
    reading: CommitReading | None, after_ms: int
) -> None:
    cluster = Migrating()
    cluster.pull_ms = 17_000
    cluster.reading = reading
    cluster.deploy(release(2))
    assert cluster.advice().endswith(f"--at {rfc3339(cluster.runs[-1].created_at_ms + after_ms)}")


@pytest.mark.parametrize(
    ("changes", "is_offered"),
    [
        ({"env": {"LOG_LEVEL": "debug", "TARGET": "1"}}, False),
        ({"memory_max_bytes": 1 << 30}, False),
        ({"env": {"LOG_LEVEL": "info", "TARGET": "2"}}, True),
        ({"command": ("sh", "-c", "repair $TARGET")}, True),
        ({"image": "web:2"}, True),
        ({"mounts": (MountSpec(MountType.BIND, "/scripts", "/srv/2", read_only=True),)}, True),
    ],
)
def test_restore_is_not_offered_for_the_same_migration(
    changes: dict[str, Any], is_offered: bool
) -> None:
    env = {"LOG_LEVEL": "info", "TARGET": "1"}
    first = with_migration(release(1), command=("sh", "-c", "migrate $TARGET"), env=env)
    cluster = Migrating(first)
    cluster.deploy(with_migration(first, **changes))
    assert len(cluster.runs) == 2
    assert bool(cluster.advice()) == is_offered


def test_restore_skips_the_migrations_during_which_nothing_was_committed() -> None:
    cluster = Migrating()
    cluster.reading = CommitReading(DB, is_unchanged=True, clock_behind_ms=0)
    cluster.deploy(release(2))
    assert not cluster.advice()
    cluster.reading = CommitReading(DB, clock_behind_ms=0)
    cluster.deploy(release(3))
    assert cluster.advice().endswith(f"--at {rfc3339(cluster.runs[2].created_at_ms)}")


@pytest.mark.parametrize("first", [1, 0], ids=["changed", "added"])
def test_restore_after_a_retry_goes_back_to_the_first_run_of_that_migration(first: int) -> None:
    cluster = Migrating(release(first))
    for tag in 2, 3, 3:
        cluster.deploy(release(tag, fails=True))
    assert cluster.advice(5).endswith(f"--at {rfc3339(cluster.runs[-2].created_at_ms)}")


def test_forgotten_migration_is_not_cleared_by_a_later_one() -> None:
    cluster = Migrating()
    cluster.do(c.ChangeSettings(finished_per_slot=1))
    cluster.deploy(release(2))
    cluster.reading = CommitReading(DB, is_unchanged=True, clock_behind_ms=0)
    cluster.deploy(release(3))
    assert cluster.advice().endswith(f"--at {rfc3339(cluster.runs[1].created_at_ms)}")


@virtual
async def test_databases_node_reads_each_migration_after_the_first_deploy_once() -> None:
    cluster = Migrating()
    cluster.reading = None
    cluster.pull_ms = 17_000
    read = AsyncMock(return_value=CommitReading(DB, is_unchanged=True))
    loops = [
        MigrationLoop(
            node=node_context(cluster.node(name), cluster, FakeCluster(cluster, name).propose),
            read=read,
        )
        for name in "ab"
    ]
    running = asyncio.gather(*(loop.run() for loop in loops))
    await asyncio.sleep(10)
    cluster.deploy(release(2))
    assert cluster.advice()
    await asyncio.sleep(10)
    running.cancel()
    start_ms = cluster.runs[1].created_at_ms + 17_000
    read.assert_awaited_once_with(cluster.live("shop", "db")[0], DB, start_ms)
    assert not cluster.advice()


async def test_answer_about_a_rollback_waits_for_the_reading_of_its_migration() -> None:
    cluster = Migrating()
    cluster.reading = None
    cluster.submit(release(2, fails=True))
    cluster.roll(0)
    async with cluster.api() as api:

        async def read_meanwhile(_index: int, _timeout_ms: int) -> bool:
            cluster.record(CommitReading(DB, is_unchanged=True))
            return True

        assert cluster.advice()
        with (
            patch.object(api.cluster, "wait_index", read_meanwhile),
            patch.object(api.shared, "now_ms", lambda: cluster.now_ms),
        ):
            shown: Any = await api.get("/v1/deployments/shop.v2")
    assert (shown["status"], shown["data_advice"]) == ("rolled_back", "")


STATIC = MountSpec(MountType.VOLUME, "/static", "shop_static")
COLLECT = "python manage.py collectstatic --noinput"


@pytest.mark.parametrize(
    ("script", "uses", "is_offered"),
    [
        (COLLECT, "depends", False),
        ("rm -rf /static/* && cp -r /app/static/. /static", "depends", False),
        ("npm run build", "", False),
        ("npm run build", "depends", True),
        ("./release", "names", True),
        (f"python manage.py migrate && {COLLECT}", "depends", True),
        ("bin/rails db:migrate assets:precompile", "depends", True),
    ],
)
def test_restore_is_not_offered_for_a_one_shot_that_only_publishes_files(
    script: str, uses: str, is_offered: bool
) -> None:
    def spec(tag: int) -> JobSpec:
        return with_migration(
            release(tag),
            command=("sh", "-ec", script),
            mounts=(STATIC,),
            depends_on=("db",) if uses == "depends" else (),
            env={"URL": "postgres://shop@db/shop"} if uses == "names" else {},
        )

    cluster = Migrating(spec(1))
    cluster.deploy(spec(2))
    assert len(cluster.runs) == 2
    assert bool(cluster.advice()) == is_offered


async def test_one_shot_that_a_rollback_has_repeated_is_no_later_migration() -> None:
    cluster = Migrating(with_migration(release(1), mounts=(STATIC,), env={"HOST": "db"}))
    cluster.deploy(with_migration(release(2), mounts=(STATIC,), env={"HOST": "db"}))
    await cluster.roll_back(1)
    assert cluster.images() == ["web:1", "web:2", "web:1"]
    assert not cluster.advice(2)
    assert cluster.advice(1).endswith(f"--at {rfc3339(cluster.runs[1].created_at_ms)}")


async def test_migration_that_a_rollback_forward_has_run_can_be_undone() -> None:
    cluster = Migrating()
    cluster.deploy(release(2))
    await cluster.follow(await cluster.roll_back())
    await cluster.roll_back(2)
    assert cluster.images() == ["web:1", "web:2", "web:2"]
    assert "volume restore" in cluster.advice(3)


def test_no_restore_is_advised_without_a_backup() -> None:
    cluster = Migrating()
    cluster.deploy(release(2))
    cluster.do(c.ChangeSettings(volumes=VolumeSettings()))
    assert cluster.advice().endswith(f"there is no backup of volume {DB} to go back to")


@pytest.mark.parametrize(("at_s", "gap"), [(45, "25s"), (80, "1m")], ids=["archived", "recent"])
async def test_project_restore_offers_the_exact_database(at_s: int, gap: str) -> None:
    cluster = Migrating(shop())
    at_ms = cluster.origin_ms + at_s * 1000
    printed = await cluster.begin(f"restore shop --at {rfc3339(at_ms)}")
    assert f"abandons the {gap} of writes" in printed
    assert f"disagree with the current volume {FILES}" in printed
    [line] = re.findall(r"instead: cube volume (.*)", printed)
    await cluster.begin(f"{line} -y")
    assert {name: part.until_ms for name, part in cluster.parts().items()} == {DB: at_ms}


@pytest.mark.parametrize("reason", ["time of a backup", "future", "gap", "host down"])
async def test_project_restore_makes_no_offer_that_is_useless(reason: str) -> None:
    cluster = Shop()
    at_s = {"time of a backup": 20, "future": 3600}.get(reason, 80)
    if reason == "gap":
        base = cluster.backups[0]
        cluster.backups[0] = replace(base, wal=replace(base.wal, is_cut=True))
    if reason == "host down":
        cluster.down("a")
    printed = await cluster.begin(f"restore shop --at {rfc3339(cluster.origin_ms + at_s * 1000)}")
    assert "confirmation is required" in printed and "instead" not in printed


async def test_advice_to_restore_the_whole_project_keeps_the_chosen_time() -> None:
    cluster = Migrating(shop())
    at = rfc3339(cluster.origin_ms + 30_000)
    assert f"cube volume restore shop --at {at}\n" in await cluster.begin(
        f"restore {FILES} --at {at}"
    )


@pytest.mark.parametrize("verb", ["restore", "undo"])
async def test_command_for_one_volume_waits_until_the_project_serves(verb: str) -> None:
    cluster = Migrating()
    if verb == "undo":
        await cluster.follow(f": cube volume restore {DB}")
    async with cluster.api() as api:
        command = asyncio.create_task(cube(api, f"volume {verb} {DB} -y"))
        await until(lambda: bool(cluster.parts()))
        cluster.finish()
        cluster.roll(60_000)
        done = await command
    assert done.code == 0 and re.search(r"shop.web.0 +a +running", done.err)
