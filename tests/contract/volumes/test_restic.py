"""Tests of the restic adapter against a real engine and a real S3 server."""

import asyncio
import json
import os
import secrets
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from cube.model.errors import VolumeFailed
from cube.model.storage.operations import STAGING_PREFIX, FailureCode
from cube.model.storage.repository import restic_environment
from cube.ports.volumes import CopyProgress
from cube.postgres.wal_archives import list_backups
from cube.volumes.adapters import restic as restic_module
from cube.volumes.adapters.restic import Restic
from cube.volumes.adapters.restic_cluster import list_snapshots
from cube.volumes.core.restic_output import format_time, size_tags, volume_tags
from tests.contract.volumes.backup_rig import BackupRig, describe, plant_odd_files
from tests.support.servers.s3 import CREDENTIALS, PASSWORD, S3Server, s3_server
from tests.support.volumes.restic import AT_MS, granted, opened

pytestmark = pytest.mark.docker

HOLE_BYTES = 8 << 20
DAY_MS = 24 * 3_600_000


@pytest.fixture
def s3(tmp_path: Path) -> Iterator[S3Server]:
    with s3_server(tmp_path) as server:
        yield server


@pytest.fixture(autouse=True)
def _patient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(restic_module, "OPEN_TIMEOUT_S", 120.0)


async def test_restore_reproduces_one_volume_of_a_set_with_all_metadata(
    node: BackupRig, s3: S3Server
) -> None:
    restic = opened(node, s3.address())
    volumes = {
        "db": await node.new_volume(STAGING_PREFIX),
        "db2": await node.new_volume(STAGING_PREFIX),
    }
    plant_odd_files(node.path(volumes["db"]))
    with (node.path(volumes["db"]) / "holes").open("wb") as file:
        file.truncate(HOLE_BYTES)
    (node.path(volumes["db2"]) / "other").write_text("other")
    series = {"db": "s1", "db2": "s2"}
    await asyncio.gather(restic.ensure(), restic.ensure())
    assert len(list((s3.root / "backups/keys").iterdir())) == 1

    tags = volume_tags(series) + size_tags({"db": 30, "db2": 4})
    snapshot = await restic.back_up(volumes, tags, AT_MS, lambda _: None)
    [stored] = await restic.backups(snapshot)
    assert (stored.snapshot.id, stored.snapshot.at_ms) == (snapshot, AT_MS)
    assert (stored.snapshot.series, stored.sizes) == (series, {"db": 30, "db2": 4})

    copy = await node.new_volume(STAGING_PREFIX)
    reports: list[CopyProgress] = []
    await restic.restore(snapshot, {"db": copy}, reports.append)
    if s3.restic("version").split()[1] >= "0.16":
        assert reports[-1].done_bytes == reports[-1].total_bytes > HOLE_BYTES
        assert (node.path(copy) / "holes").stat().st_blocks * 512 < HOLE_BYTES / 2
    assert describe(node.path(copy)) == describe(node.path(volumes["db"]))
    assert s3.restic("dump", snapshot, "/volumes/db2/other") == "other"


async def test_ensure_reports_wrong_password_and_wrong_credentials(
    node: BackupRig, s3: S3Server
) -> None:
    assert await opened(node, s3.address()).backups() == []
    s3.restic("init")
    with pytest.raises(VolumeFailed) as raised:
        await opened(node, s3.address(), password="another").ensure()
    assert raised.value.failure.code is FailureCode.WRONG_PASSWORD
    wrong = "AWS_ACCESS_KEY_ID=canary-id\nAWS_SECRET_ACCESS_KEY=canary-key"
    with pytest.raises(VolumeFailed) as raised:
        await opened(node, s3.address(), credentials=wrong).backups()
    assert raised.value.failure.code is FailureCode.REPOSITORY
    assert "canary" not in str(raised.value)


async def test_repository_that_was_wiped_or_replaced_is_reported_and_left_alone(
    node: BackupRig, s3: S3Server
) -> None:
    id_ = await opened(node, s3.address()).ensure()
    assert id_ == json.loads(s3.restic("cat", "config"))["id"]
    s3.restic("init", bucket="replaced")
    for bucket in ("wiped", "replaced"):
        variables = restic_environment(s3.address(bucket), PASSWORD.encode(), CREDENTIALS.encode())
        restic = Restic(node.toolbox, variables, expected_id=id_, claim=granted)
        for attempt in (restic.ensure, restic.backups):
            with pytest.raises(VolumeFailed, match="repository_gone"):
                await attempt()
    assert not (s3.root / "wiped").exists()


@pytest.mark.root
async def test_backup_stops_retrying_when_the_server_cannot_store_its_lock(
    node: BackupRig, s3: S3Server
) -> None:
    s3.restic("init")
    volumes, locks = {"db": await node.new_volume(STAGING_PREFIX)}, s3.root / "backups/locks"
    locks.mkdir(exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "ro", "tmpfs", locks], check=True)
    try:
        with pytest.raises(VolumeFailed) as raised:
            await opened(node, s3.address()).back_up(volumes, [], AT_MS, lambda _: None)
    finally:
        subprocess.run(["umount", locks], check=True)
    assert raised.value.failure.code is FailureCode.WRITE_REFUSED
    assert "Internal Error" in raised.value.failure.detail


async def test_backup_reports_the_lock_of_a_killed_restic_and_continues_once_it_is_removed(
    node: BackupRig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(restic_module, "LOCK_POLL_S", 0.0)
    repository, fifo = tmp_path / "repository", tmp_path / "fifo"
    monkeypatch.setenv("RESTIC_PASSWORD", PASSWORD)
    local = ["restic", "--no-cache", "--quiet", f"--repo={repository}"]
    subprocess.run([*local, "init"], check=True)
    os.mkfifo(fifo)
    # This command takes an exclusive lock before it opens the file.
    with subprocess.Popen([*local, "key", "passwd", f"--new-password-file={fifo}"]) as holder:
        writer = os.open(fifo, os.O_WRONLY)
        holder.kill()
    os.close(writer)
    reports: list[CopyProgress] = []

    def unlock(progress: CopyProgress) -> None:
        reports.append(progress)
        if progress.awaits_lock:
            subprocess.run([*local, "unlock", "--remove-all"], check=True)

    volumes = {"db": await node.new_volume(STAGING_PREFIX)}
    restic = opened(node, str(repository), credentials="")
    assert await restic.back_up(volumes, volume_tags({"db": "mine"}), AT_MS, unlock)
    assert reports[0].awaits_lock


async def test_ensure_gives_up_when_server_never_answers(
    node: BackupRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(restic_module, "OPEN_TIMEOUT_S", 0.5)
    with socket.create_server(("127.0.0.1", 0)) as silent, pytest.raises(VolumeFailed) as raised:
        await opened(node, f"s3:http://127.0.0.1:{silent.getsockname()[1]}/backups").ensure()
    assert raised.value.failure.code is FailureCode.UNREACHABLE
    assert node.rig.containers() == []


async def test_forget_removes_only_the_named_snapshots_and_trial_finds_damage(
    node: BackupRig, s3: S3Server
) -> None:
    restic, volume = opened(node, s3.address()), await node.new_volume(STAGING_PREFIX)
    s3.restic("init")
    for days, series in ((0, "mine"), (1, "other")):
        time = format_time(AT_MS + days * DAY_MS)[:19]
        s3.restic("backup", f"--tag=volume:db@{series}", f"--time={time}", __file__)
    (node.path(volume) / "data").write_bytes(secrets.token_bytes(200_000))
    tags = volume_tags({"db": "mine"})
    old = await restic.back_up({"db": volume}, tags, AT_MS + 2 * DAY_MS, lambda _: None)
    last = await restic.back_up({"db": volume}, tags, AT_MS + 9 * DAY_MS, lambda _: None)

    await restic.forget([old])
    await restic.prune()
    kept = [one["time"][:10] for one in json.loads(s3.restic("snapshots", "--json"))]
    assert kept == ["2023-11-14", "2023-11-15", "2023-11-23"]
    await restic.try_restore(last, has_free_space=True)

    pack = max((s3.root / "backups/data").glob("*/*"), key=lambda path: path.stat().st_size)
    with pack.open("r+b") as file:
        file.seek(1000)
        file.write(bytes(64))
    await restic.check()  # the check passes, because it reads no file contents
    for has_free_space in (True, False):
        with pytest.raises(VolumeFailed):
            await restic.try_restore(last, has_free_space=has_free_space)


async def test_backups_are_found_among_40_mib_of_other_snapshots(
    node: BackupRig, tmp_path: Path
) -> None:
    repository = tmp_path / "repository"
    restic = opened(node, str(repository), credentials="")

    def run(*arguments: str) -> None:
        command = ["restic", "--no-cache", "--quiet", f"--repo={repository}", *arguments]
        subprocess.run(command, env={**os.environ, "RESTIC_PASSWORD": PASSWORD}, check=True)

    run("init")
    padding = [f"--tag={number}{'x' * 100_000}" for number in range(7)]
    run("backup", "--tag=volume:big@other", *padding, __file__)
    directory = repository / "snapshots"
    for number in range(
        6
    ):  # tagging rewrites every snapshot, so restoring the old ones doubles them
        old = {path: path.read_bytes() for path in directory.iterdir()}
        run("tag", f"--add=round{number}")
        for path, data in old.items():
            path.write_bytes(data)
    run("backup", "--tag=volume:db@mine", "--tag=cluster-state:c1", __file__)
    [backup] = await list_backups(restic, "db", "")
    [saved] = await list_snapshots(restic)
    assert (saved.id, saved.cluster_id) == (backup.id, "c1")
    assert len(await restic.backups()) == 65
