"""Tests of the proof that nothing was committed since a migration's start, with real servers."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from cube.host.system_clock import SystemClock
from cube.model.errors import VolumeFailed
from cube.postgres.adapters.last_commit import read_commits
from cube.postgres.adapters.primary import Psql
from cube.postgres.adapters.task_shell import TaskShell
from cube.postgres.adapters.wal import commit_marker
from cube.postgres.core.last_commit import RECORDS_MAX, SEGMENTS_MAX
from tests.application import base_images, newest_postgres
from tests.contract.docker_rig import DockerRig
from tests.contract.driver_cases import new_task_id

pytestmark = [pytest.mark.docker, pytest.mark.root, pytest.mark.timeout(600)]

IMAGES = base_images.IMAGES | newest_postgres.IMAGES
SWITCH = "checkpoint; select pg_switch_wal();"
# What a migration does, and whether it is then known to have changed nothing.
MIGRATIONS = {
    "select count(*) from prices;": True,
    "create table if not exists prices (n int); update prices set n = 0 where false;": True,
    "begin; alter table prices add m int; update prices set n = 0; rollback;": True,
    SWITCH: True,
    "update prices set n = n + 1;": False,
    "alter table prices add m int;": False,
    "insert into scratch values (1);": False,
    "set synchronous_commit = off; update prices set n = 5; set synchronous_commit = on;": False,
    "update prices set n = 6;" + SWITCH * (SEGMENTS_MAX + 1): False,
    "update prices set n = 7;" + "begin; delete from prices; rollback;" * RECORDS_MAX: False,
}


@contextlib.asynccontextmanager
async def server(rig: DockerRig, image: str) -> AsyncIterator[tuple[TaskShell, Psql]]:
    """Yield the shell of a new server, and an application's connection to it."""
    base_images.import_image(rig.host, image, IMAGES)
    env = {"POSTGRES_USER": "shop", "POSTGRES_PASSWORD": "secret", "TZ": "Asia/Tokyo"}
    launch = rig.launch(new_task_id())
    launch = replace(launch, image=image, command=(), env=env, memory_limit_bytes=512 << 20)
    await rig.driver.prepare(launch)
    await rig.driver.start(launch)
    shell = TaskShell(rig.driver, Mock(id=launch.task_id, attempt=1), str)
    async with asyncio.timeout(rig.patience_s):
        while (psql := await Psql.open(shell, "application")) is None:  # noqa: ASYNC110
            await asyncio.sleep(0.2)
    try:
        yield shell, psql
    finally:
        await psql.close()


@pytest.mark.parametrize("image", [base_images.POSTGRES, newest_postgres.NEWEST])
async def test_only_a_migration_without_commits_counts_as_unchanged(
    image: str, rig: DockerRig
) -> None:
    clock = SystemClock()
    async with server(rig, image) as (shell, psql):
        await psql.run("alter system set autovacuum = off; select pg_reload_conf();")
        await psql.run("set search_path = public;")
        await psql.run("create table prices as select 1 n; create unlogged table scratch (n int);")

        async def begin() -> int:
            """Commit as a visitor, and return the start of a migration that is clearly later."""
            await psql.run("update prices set n = 1; select pg_sleep(1);")
            return clock.now_ms()

        for sql, is_unchanged in MIGRATIONS.items():
            since_ms = await begin()
            await psql.run(sql)
            reading = await read_commits(shell, clock, "db", since_ms)
            assert reading.is_unchanged == is_unchanged, sql[:100]

        since_ms = await begin()
        archiver = await Psql.open(shell)
        assert archiver is not None
        await commit_marker(archiver)
        await archiver.close()
        ahead = Mock(now_ms=lambda: clock.now_ms() + 60_000)
        reading = await read_commits(shell, ahead, "db", since_ms + 60_000)
        assert reading.is_unchanged and (reading.clock_behind_ms or 0) >= 60_000
        await psql.run("update prices set n = 8;")
        assert not (await read_commits(shell, ahead, "db", since_ms + 60_000)).is_unchanged

        since_ms = await begin()
        with pytest.raises(VolumeFailed, match="timed out"):
            await psql.run("update prices set n = 9 from pg_sleep(600);", timeout_s=2)
        assert not (await read_commits(shell, clock, "db", since_ms)).is_unchanged
