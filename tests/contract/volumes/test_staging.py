"""Tests of freezing containers and copying their volumes for a backup, against a real engine."""

import asyncio
import contextlib
import mmap
import os
import signal
import sqlite3
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import docker.errors
import pytest

from cube.model.errors import VolumeFailed
from cube.model.ids import TaskId
from cube.model.storage.operations import FailureCode, VolumeFailure
from cube.volumes.adapters import staging
from cube.volumes.mirror import sender
from tests.contract.volumes.backup_rig import (
    PATIENCE_MS,
    BackupRig,
    describe,
    force_freezes,
    plant_odd_files,
)
from tests.support.programs import require
from tests.support.waiting import until

pytestmark = pytest.mark.docker

TASKS = [TaskId("task")]
# Move money between accounts on distant pages, so that the balances always add up to 0.
BANK = """
cd /data
sqlite3 bank 'CREATE TABLE account AS SELECT 0 AS balance, randomblob(2000) FROM generate_series(1, 5000)'
while :; do
    echo 'PRAGMA synchronous = OFF; UPDATE account SET balance = balance + (rowid > 2500) * 2 - 1
          WHERE rowid % 50 = 0;'
    touch busy
done | sqlite3 bank
"""
AGENT = """
import asyncio, pathlib, sys
from cube.drivers.docker.engine.engine import Engine
from cube.drivers.docker.engine.settings import DockerSettings
from cube.volumes.adapters.freezer import Freezer
from cube.volumes.adapters.toolbox import Toolbox

async def main(host, cluster_id, journal, limit_ms):
    toolbox = Toolbox(Engine(DockerSettings(host=host)), cluster_id, "killed")
    async with Freezer(toolbox, pathlib.Path(journal)).frozen((), ["task"], int(limit_ms)):
        print("frozen", flush=True)
        sys.stdin.readline()  # blocks the event loop

asyncio.run(main(*sys.argv[1:]))
"""


@contextlib.asynccontextmanager
async def freezing_agent(
    node: BackupRig, limit_ms: int
) -> AsyncIterator[asyncio.subprocess.Process]:
    """Yield an agent process that has frozen the task and is now hung."""
    arguments = (node.rig.host, node.rig.cluster_id, str(node.journal), str(limit_ms))
    pipe = asyncio.subprocess.PIPE
    agent = await asyncio.create_subprocess_exec(
        sys.executable, "-c", AGENT, *arguments, stdin=pipe, stdout=pipe
    )
    try:
        assert agent.stdout is not None
        await agent.stdout.readline()
        yield agent
    finally:
        with contextlib.suppress(ProcessLookupError):
            agent.kill()
        await agent.communicate()


def around_freeze(
    node: BackupRig, monkeypatch: pytest.MonkeyPatch, before: Callable[[], object]
) -> None:
    """Call `before` just before each freeze, after the running tasks' data has been copied."""
    force_freezes(monkeypatch, AsyncMock())
    frozen = node.freezer.frozen

    def hooked(*arguments: Any) -> Any:
        before()
        return frozen(*arguments)

    monkeypatch.setattr(node.freezer, "frozen", hooked)


async def test_copy_is_consistent_while_sqlite_commits(node: BackupRig) -> None:
    require("sqlite3")
    volume = await node.new_volume()
    writer = node.start(BANK, volume=volume, image=await node.toolbox.image("sqlite3"))
    await until((node.path(volume) / "busy").exists)
    async with node.staging.copy({"db": volume}, TASKS, PATIENCE_MS) as copy:
        assert node.status(writer) == "running"
        with contextlib.closing(sqlite3.connect(node.path(copy.volumes["db"]) / "bank")) as bank:
            assert bank.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
            sums = bank.execute("SELECT sum(balance), max(balance) > 0 FROM account").fetchall()
            assert sums == [(0, 1)]
    assert await node.disk.names() == [volume]


async def test_copy_has_changes_that_keep_size_and_modification_time(
    node: BackupRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    volumes = {"db": await node.new_volume(), "empty": await node.new_volume()}
    root = node.path(volumes["db"])
    plant_odd_files(root)
    with (root / "a b*").open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        mapped[:3] = b"old"
        # Only a ctime that is more than a second old is trusted.
        await until(lambda: time.time() > (root / "a b*").stat().st_ctime + 1.1)

        def change() -> None:
            mapped[:3] = b"new"
            times = (root / "new\nline").stat()
            (root / "new\nline").write_bytes(bytes(times.st_size))
            os.utime(root / "new\nline", ns=(times.st_atime_ns, times.st_mtime_ns))
            (root / "-rf").unlink()
            (root / "twin").unlink()
            (root / "twin").write_text("no longer a link")

        around_freeze(node, monkeypatch, change)
        async with node.staging.copy(volumes, TASKS, PATIENCE_MS) as copy:
            for name, volume in volumes.items():
                assert describe(node.path(copy.volumes[name])) == describe(node.path(volume))
            assert copy.sizes["db"] > 20_000 > copy.sizes["empty"]


async def test_copy_has_a_change_from_a_discarded_round_that_kept_the_modification_time(
    node: BackupRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    volume = await node.new_volume()
    file = node.path(volume) / "table"
    file.write_text("old")

    def change_and_discard_once() -> None:
        if file.read_text() == "old":
            times = file.stat()
            file.write_text("new")
            os.utime(file, ns=(times.st_atime_ns, times.st_mtime_ns))
            raise VolumeFailed(FailureCode.UNSTEADY)

    around_freeze(node, monkeypatch, change_and_discard_once)
    async with node.staging.copy({"db": volume}, TASKS, PATIENCE_MS) as copy:
        assert (node.path(copy.volumes["db"]) / "table").read_text() == "new"


async def test_copy_is_discarded_when_too_much_changes_during_the_freeze(
    node: BackupRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(staging, "ROUNDS_MAX", 1)
    volume = await node.new_volume()

    async def create_files() -> None:
        for number in range(sender.CAPTURED_MAX + 10):
            (node.path(volume) / str(number)).touch()

    force_freezes(monkeypatch, create_files)
    with pytest.raises(VolumeFailed, match="unsteady"):
        async with node.staging.copy({"db": volume}, TASKS, PATIENCE_MS):
            pass
    assert await node.disk.names() == [volume]


async def test_copy_succeeds_when_a_task_restarts_during_every_freeze(
    node: BackupRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    volume = await node.new_volume()
    (node.path(volume) / "table").write_text("rows")
    force_freezes(monkeypatch, lambda: asyncio.to_thread(node.start, volume=volume))
    async with node.staging.copy({"db": volume}, TASKS, PATIENCE_MS) as copy:
        assert describe(node.path(copy.volumes["db"])) == describe(node.path(volume))


async def test_failed_freeze_makes_the_next_stage_rest(
    node: BackupRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    volumes = {"db": await node.new_volume()}
    node.start()
    force_freezes(monkeypatch, asyncio.Event().wait)
    async with node.staging.open(volumes, {}) as stage:
        assert stage.rest_s(lambda _: 1) == 0
        with pytest.raises(VolumeFailed, match="freeze_too_long"):
            async with node.staging.copy(volumes, TASKS, 1000):
                pass
        assert 0 < stage.rest_s(lambda _: 1) <= 99


async def test_freeze_pauses_affected_containers_and_thaw_skips_already_paused_ones(
    node: BackupRig,
) -> None:
    volume = await node.new_volume()
    containers = [node.start(), node.start(volume=volume, task="x"), node.start(task="y")]
    containers.append(node.start())
    node.client.pause(containers[-1])
    async with node.freezer.frozen([volume], TASKS, PATIENCE_MS):
        assert list(map(node.status, containers)) == ["paused", "paused", "running", "paused"]
    assert list(map(node.status, containers)) == ["running", "running", "running", "paused"]


async def test_freeze_waits_only_for_freezes_of_the_same_containers(node: BackupRig) -> None:
    slow, other = node.start(), node.start(task="other")

    async def freeze(task: str) -> list[str]:
        async with node.freezer.frozen((), [TaskId(task)], PATIENCE_MS):
            return sorted(node.journal.read_text().split())

    async with node.freezer.frozen((), TASKS, PATIENCE_MS):
        same = asyncio.create_task(freeze("task"))
        async with asyncio.timeout(30):
            assert await freeze("other") == sorted([slow, other])
        assert (node.status(slow), node.status(other)) == ("paused", "running")
        assert node.journal.read_text().split() == [slow]
        assert not same.done()
    assert await same == [slow]
    assert not node.journal.exists()


@pytest.mark.parametrize("event", ["start", "kill", "unpause"])
async def test_freeze_fails_when_a_container_changes(node: BackupRig, event: str) -> None:
    container = node.start()
    with pytest.raises(VolumeFailed, match="unsteady"):
        async with node.freezer.frozen((), TASKS, PATIENCE_MS):
            _ = node.start() if event == "start" else getattr(node.client, event)(container)
    assert node.status(container) != "paused"


async def test_freeze_thaws_when_it_catches_an_exec_that_is_starting(node: BackupRig) -> None:
    container, finished = node.start(), threading.Event()

    def check_health() -> None:
        while not finished.wait(0.01):
            with contextlib.suppress(docker.errors.APIError):  # the container is paused
                node.client.exec_start(node.client.exec_create(container, ["true"]))

    checking = asyncio.create_task(asyncio.to_thread(check_health))
    try:
        for _ in range(4):  # about one freeze in three happens while an exec is starting
            with contextlib.suppress(VolumeFailed):
                async with node.freezer.frozen((), TASKS, PATIENCE_MS):
                    pass
            assert node.status(container) == "running"
    finally:
        finished.set()
        await checking


async def test_freeze_fails_and_thaws_at_its_limit(node: BackupRig) -> None:
    container = node.start()
    with pytest.raises(VolumeFailed) as raised:
        async with node.freezer.frozen((), TASKS, 200):
            await asyncio.Event().wait()
    assert raised.value.failure == VolumeFailure(FailureCode.FREEZE_TOO_LONG, "200")
    assert node.status(container) == "running"


async def test_guard_thaws_at_the_limit_when_agent_hangs(node: BackupRig) -> None:
    container = node.start()
    async with freezing_agent(node, 1000):
        await until(lambda: node.status(container) == "running")


async def test_guard_thaws_when_agent_is_killed(node: BackupRig) -> None:
    container = node.start()
    async with freezing_agent(node, 10 * PATIENCE_MS) as agent:
        assert node.status(container) == "paused"
        agent.kill()
        await until(lambda: node.status(container) == "running")


async def test_next_agent_cleans_up_when_agent_and_guard_are_killed(node: BackupRig) -> None:
    container, volume = node.start(), await node.new_volume()
    await node.disk.create(f"cube-staging-{node.rig.node_id}-left")
    async with freezing_agent(node, 10 * PATIENCE_MS) as agent:
        children = Path(f"/proc/{agent.pid}/task/{agent.pid}/children")
        os.kill(int(await asyncio.to_thread(children.read_text)), signal.SIGKILL)
    assert node.status(container) == "paused"
    await node.staging.recover()
    assert node.status(container) == "running"
    assert await node.disk.names() == [volume]


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(lambda file: file.write_text("new"), id="written"),
        pytest.param(lambda file: file.unlink(), id="deleted"),
        pytest.param(lambda file: os.utime(file, (0, 0)), id="backdated"),
    ],
)
async def test_change_in_any_volume_is_noticed(node: BackupRig, change) -> None:
    volumes = [await node.new_volume(), await node.new_volume()]
    (file := node.path(volumes[1]) / "deep/file").parent.mkdir()
    file.write_text("old")
    written_s = time.monotonic()
    assert await node.disk.has_changed(volumes, 600_000)
    async with asyncio.timeout(60):
        while await node.disk.has_changed(volumes, 3_000):
            pass
    assert time.monotonic() - written_s >= 3
    change(file)
    assert await node.disk.has_changed(volumes, int((time.monotonic() - written_s) * 1000) - 1_000)
