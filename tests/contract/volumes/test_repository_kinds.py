"""Tests of repositories on an SFTP server, behind rclone, and in a directory."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from cube.model.errors import VolumeFailed
from cube.model.storage.operations import STAGING_PREFIX
from cube.volumes.adapters import restic as restic_module
from cube.volumes.core.cluster_backups import Part
from tests.contract.volumes.backup_rig import BackupRig
from tests.support.cli.restore import a_world, restored_state
from tests.support.servers.s3 import ACCESS_KEY, SECRET_KEY, find_rclone, s3_server
from tests.support.servers.sshd import sftp_server
from tests.support.volumes.cluster_restore import Site
from tests.support.volumes.restic import AT_MS, opened

pytestmark = [pytest.mark.root, pytest.mark.docker]


@pytest.fixture(autouse=True)
def _patient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(restic_module, "OPEN_TIMEOUT_S", 120.0)


@pytest.fixture(params=["sftp", "rclone", "directory"])
def site(
    request: pytest.FixtureRequest, node: BackupRig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Site]:
    if request.param == "sftp":
        with sftp_server(tmp_path) as server:
            yield Site(node, server.address, server.credentials(), tmp_path)
    elif request.param == "rclone":
        with s3_server(tmp_path) as s3:
            monkeypatch.setenv("PATH", str(Path(str(find_rclone())).parent), prepend=":")
            options = {
                "TYPE": "s3",
                "PROVIDER": "Rclone",
                "ENDPOINT": f"http://{s3.host}:{s3.port}",
            }
            options |= {"ACCESS_KEY_ID": ACCESS_KEY, "SECRET_ACCESS_KEY": SECRET_KEY}
            login = "".join(f"RCLONE_CONFIG_BOX_{key}={value}\n" for key, value in options.items())
            yield Site(node, "rclone:box:backups", login, tmp_path)
    else:
        (tmp_path / "shared").mkdir()
        yield Site(node, str(tmp_path / "shared"), "", tmp_path)


async def test_volume_and_cluster_come_back_from_the_repository(
    node: BackupRig, site: Site
) -> None:
    await site.archive.save(Part.STATE, a_world().state)
    volume, copy = await node.new_volume(STAGING_PREFIX), await node.new_volume(STAGING_PREFIX)
    (node.path(volume) / "data").write_text("rows")
    snapshot = await site.restic.back_up({"db": volume}, ["volume:db@a"], AT_MS, lambda _: None)
    await site.restic.restore(snapshot, {"db": copy}, lambda _: None)
    assert (node.path(copy) / "data").read_text() == "rows"

    done = await site.restore()
    assert done.code == 0, done.err
    assert set(restored_state(site.data_dir)[1].job_names) == {"shop"}


async def test_sftp_fails_with_another_host_key_or_client_key(
    node: BackupRig, tmp_path: Path
) -> None:
    with sftp_server(tmp_path) as server:
        for login, problem in (
            (server.credentials(host="stranger"), "Host key verification failed"),
            (server.credentials(client="stranger"), "Permission denied"),
        ):
            with pytest.raises(VolumeFailed, match=problem):
                await opened(node, server.address, credentials=login).ensure()
    assert not (tmp_path / "repository").exists()
    with pytest.raises(VolumeFailed, match=r"^unreachable"):
        await opened(node, server.address, credentials=server.credentials()).ensure()
