"""Tests of uploading and downloading the WAL of a hostile database, with a real engine and restic."""

import asyncio
import contextlib
import json
import os
from pathlib import Path
from unittest.mock import AsyncMock, Mock, patch

import pytest

from cube.model.errors import VolumeFailed
from cube.model.storage.operations import STAGING_PREFIX
from cube.model.storage.repository import restic_environment
from cube.postgres import wal_archives
from cube.postgres.core.archive import Piece
from cube.volumes.adapters.restic import Restic
from cube.volumes.adapters.toolbox import Tool, ToolMount
from cube.volumes.core.tools import Purpose
from tests.contract.docker_rig import IMAGE
from tests.contract.volumes.backup_rig import BackupRig
from tests.support.waiting import until

pytestmark = [pytest.mark.docker, pytest.mark.promise("P3")]

SEGMENT_BYTES = 1 << 20
PIECE = Piece("a.1", 1, 0, SEGMENT_BYTES, 1)


@pytest.fixture
async def restic(node: BackupRig, tmp_path: Path) -> Restic:
    (tmp_path / "backups").mkdir()
    variables = restic_environment(str(tmp_path / "backups"), b"password", b"")
    restic = Restic(node.toolbox, variables, claim=lambda: asyncio.sleep(0, True))
    await restic.ensure()
    return restic


def plant_wal(directory: Path) -> list[str]:
    """Create the file 01, and other entries with the names of WAL files. Return all names."""
    (directory / "02/inner").mkdir(parents=True)
    (directory / "02/inner/environ").write_text("stolen")
    (directory / "01").write_text("wal")
    (directory / "03").symlink_to("/proc/self/environ")
    os.mkfifo(directory / "04")
    return ["01", "02", "03", "04"]


@contextlib.asynccontextmanager
async def archiving(node: BackupRig, restic: Restic, volume: str):
    """Yield the volume's store, and an event that stops its server's task."""
    has_stopped = asyncio.Event()
    databases = Mock(toolbox=lambda: node.toolbox, disk=lambda: node.disk)
    databases.staging = lambda: node.staging
    databases.node.state.storage.data_of.return_value.engine_name = volume
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(wal_archives, "_owner_tag", lambda *_: "owner")
        patched.setattr(
            wal_archives, "database_task", lambda *_: None if has_stopped.is_set() else 1
        )
        databases.node.states.changed = lambda _index: has_stopped.wait()
        async with wal_archives.NodeArchives(databases, lambda: restic)._store("db") as store:
            store._segment_bytes, store._connection = SEGMENT_BYTES, Mock(path="")
            yield store, has_stopped


async def upload(node: BackupRig, restic: Restic, volume: str, *pieces: list[str]) -> None:
    async with archiving(node, restic, volume) as (store, _):
        for files in pieces:
            await store.upload(PIECE, files)


async def test_copier_serves_many_uploads_is_replaced_when_killed_and_ends_with_its_server(
    node: BackupRig, restic: Restic
) -> None:
    volume = await node.new_volume()
    plant_wal(node.path(volume) / "pg_wal")

    def users() -> list[str]:
        return [one["Id"] for one in node.client.containers(all=True, filters={"volume": volume})]

    async with archiving(node, restic, volume) as (store, has_stopped):
        await store.upload(PIECE, ["01"])
        (copier,) = users()
        await store.upload(PIECE, ["01"])
        assert users() == [copier]
        listing = node.client.exec_create(copier, ["sh", "-c", "echo /volumes/wal/*"])
        assert node.client.exec_start(listing) == b"/volumes/wal/*\n"  # its memory is free again

        node.client.kill(copier)
        await until(lambda: not users())
        await store.upload(PIECE, ["01"])
        assert len(users()) == 1

        has_stopped.set()
        await until(lambda: not users())


@pytest.mark.parametrize("is_backlog", [False, True])
async def test_upload_stores_only_regular_files_and_needs_disk_space_only_for_a_backlog(
    is_backlog: bool, node: BackupRig, restic: Restic, monkeypatch: pytest.MonkeyPatch
) -> None:
    volume = await node.new_volume()
    files = plant_wal(node.path(volume) / "pg_wal")
    os.truncate(node.path(volume) / "pg_wal/01", 1 << 30)
    monkeypatch.setattr(node.disk, "free_bytes", AsyncMock(side_effect=[0, 1 << 30]))
    if is_backlog:
        monkeypatch.setattr(wal_archives, "MEMORY_BYTES_MAX", SEGMENT_BYTES)
        with pytest.raises(VolumeFailed, match="no_space"):
            await upload(node, restic, volume, files)
    await upload(node, restic, volume, files)
    _, *entries = map(json.loads, (await restic.run("ls", "--json", "latest")).splitlines())
    assert [(entry["path"], entry.get("size")) for entry in entries] == [("/01", SEGMENT_BYTES)]
    assert await node.disk.names() == [volume]


async def test_later_upload_creates_no_volume_and_stores_only_its_own_files(
    node: BackupRig, restic: Restic
) -> None:
    """A power cut may tear the options of a new volume, and Docker then refuses to start."""
    volume = await node.new_volume()
    plant_wal(node.path(volume) / "pg_wal")
    (node.path(volume) / "pg_wal/05").write_text("wal")
    with patch.object(node.staging, "empty", wraps=node.staging.empty) as empty:
        await upload(node, restic, volume, ["01"], ["05"])
    assert sum("memory_bytes" in call.kwargs for call in empty.call_args_list) == 1
    _, *entries = map(json.loads, (await restic.run("ls", "--json", "latest")).splitlines())
    assert [entry["path"] for entry in entries] == ["/05"]


async def test_upload_fails_when_the_server_has_removed_a_file(
    node: BackupRig, restic: Restic
) -> None:
    volume = await node.new_volume()
    plant_wal(node.path(volume) / "pg_wal")
    with pytest.raises(VolumeFailed, match="already removed"):
        await upload(node, restic, volume, ["00", "01"])


async def test_download_keeps_only_the_regular_files_of_a_piece(
    node: BackupRig, restic: Restic
) -> None:
    source, target = await node.new_volume(STAGING_PREFIX), await node.new_volume(STAGING_PREFIX)
    files = plant_wal(node.path(source))
    access = Tool(purpose=Purpose.UPLOAD_WAL, mounts=(ToolMount(source, "wal"),))
    await restic.run("backup", *files, access=access, script='cd /volumes/wal && restic "$@"')
    await wal_archives.download(restic, [PIECE._replace(snapshot="latest")] * 2, target)
    assert os.listdir(node.path(target)) == ["01"]


async def test_download_keeps_the_last_version_of_each_file_of_many_pieces(
    node: BackupRig, restic: Restic
) -> None:
    source, target = await node.new_volume(STAGING_PREFIX), await node.new_volume(STAGING_PREFIX)
    access = Tool(purpose=Purpose.UPLOAD_WAL, mounts=(ToolMount(source, "wal"),))
    count = wal_archives.DOWNLOADS_MAX + 2
    for number in range(count):
        (node.path(source) / f"{number}").write_text("whole")
        (node.path(source) / f"{number + 1}").write_text("begun")
        names = f"{number}", f"{number + 1}"
        await restic.run("backup", *names, access=access, script='cd /volumes/wal && restic "$@"')
    listed = []
    await restic.list_snapshots(listed.append)
    pieces = [PIECE._replace(snapshot=one.id) for one in sorted(listed, key=lambda one: one.time)]
    await wal_archives.download(restic, pieces, target)
    files = {path.name: path.read_text() for path in node.path(target).iterdir()}
    assert files == {f"{number}": "whole" for number in range(count)} | {f"{count}": "begun"}

    pieces[1] = PIECE._replace(snapshot="0" * 64)
    with pytest.raises(VolumeFailed):
        await wal_archives.download(restic, pieces, await node.new_volume(STAGING_PREFIX))


async def test_jobs_image_cannot_label_its_helper_container_as_a_task(node: BackupRig) -> None:
    template = node.client.create_container(IMAGE, ["true"], labels={"cube.task": "victim"})
    image = node.client.commit(template["Id"])["Id"]
    node.client.remove_container(template["Id"])
    try:
        async with node.toolbox.prepare(Tool(purpose=Purpose.REPLAY_WAL, image=image)):
            (listed,) = node.client.containers(filters={"ancestor": image})
        assert listed["Labels"]["cube.task"] == ""
    finally:
        node.client.remove_image(image, force=True)
