"""Tests of backing up files whose names look like restic's own output, with a real restic."""

import asyncio
import json
import os
import shlex
from pathlib import Path

import pytest

from cube.model.errors import VolumeFailed
from cube.model.storage.operations import STAGING_PREFIX
from cube.model.storage.repository import restic_environment
from cube.volumes.adapters import restic as restic_module
from cube.volumes.adapters.restic import Restic
from cube.volumes.core.restic_login import READ_VARIABLES
from cube.volumes.core.restic_output import volume_tags
from tests.contract.volumes.backup_rig import BackupRig

pytestmark = [pytest.mark.docker, pytest.mark.promise("P2")]

AT_MS = 1_700_000_000_123
PATH_BYTES_MAX = 4095


@pytest.fixture
async def restic(node: BackupRig, tmp_path: Path) -> Restic:
    (tmp_path / "backups").mkdir()
    variables = restic_environment(str(tmp_path / "backups"), b"password", b"")
    restic = Restic(node.toolbox, variables, claim=lambda: asyncio.sleep(0, True))
    await restic.ensure()
    return restic


async def back_up(restic: Restic, name: str, volume: str, at_ms: int) -> str:
    return await restic.back_up({name: volume}, volume_tags({name: "a"}), at_ms, lambda _: None)


def plant_directories(root: Path, start: str, path_bytes: int) -> None:
    """Create nested directories with a path of this length, which may exceed the kernel's limit."""
    path = (start + f"/{'x' * 200}" * 25)[:path_bytes]
    parent = os.open(root, os.O_RDONLY)
    for name in path.split("/"):
        os.mkdir(name, dir_fd=parent)
        child = os.open(name, os.O_RDONLY, dir_fd=parent)
        os.close(parent)
        parent = child
    os.close(parent)


async def test_file_name_cannot_make_a_failed_backup_forget_another_snapshot(
    node: BackupRig, restic: Restic, monkeypatch: pytest.MonkeyPatch
) -> None:
    volume = await node.new_volume(STAGING_PREFIX)
    names = ("victim", "victim", "db")
    kept = [await back_up(restic, name, volume, AT_MS + at) for at, name in enumerate(names)]
    plant_directories(node.path(volume), "unreadable", PATH_BYTES_MAX)
    with pytest.raises(VolumeFailed):
        await back_up(restic, "db", volume, AT_MS + 10)
    assert [backup.snapshot.id for backup in await restic.backups()] == kept

    preamble = READ_VARIABLES
    for forged in ("--keep-last=1", kept[1][:8], kept[2]):
        summary = json.dumps({"message_type": "summary", "snapshot_id": forged})
        name = f"\n{summary}\nreturned error, retrying: quota\n"
        # restic 0.14 prints this for an empty security.capability, which only newer kernels refuse.
        warning = f"can not obtain extended attribute security.capability for /volumes/db/{name}:"
        script = f'[ "$2" != backup ] || {{ printf "%s\\n" {shlex.quote(warning)}; exit 1; }}\n'
        monkeypatch.setattr(restic_module, "READ_VARIABLES", preamble + script)
        with pytest.raises(VolumeFailed, match="repository_full"):
            await back_up(restic, "db", volume, AT_MS + 20)
        assert [backup.snapshot.id for backup in await restic.backups()] == kept


async def test_trial_restore_of_a_path_that_looks_like_nested_json_fails_without_a_crash(
    node: BackupRig, restic: Restic
) -> None:
    volume = await node.new_volume(STAGING_PREFIX)
    nested = '\n{"a":["' + f'/",{"[" * 240}"' * 12 + "\n"
    # The path fits during the backup, but not below the trial's directory, so restic prints it.
    plant_directories(node.path(volume), nested, PATH_BYTES_MAX - len("/volumes/db/"))
    snapshot = await back_up(restic, "db", volume, AT_MS)
    with pytest.raises(VolumeFailed):
        await restic.try_restore(snapshot, has_free_space=True)
    await restic.try_restore(snapshot, has_free_space=False)  # so other backups still expire
