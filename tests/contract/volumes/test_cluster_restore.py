"""Tests that save a cluster with the real restic, and run `cube cluster restore --repository`."""

from __future__ import annotations

import asyncio
import itertools
import os
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from cube.agent.offline.restore import read_keys
from cube.api.handlers.cluster.raft_snapshot import encoded
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.errors import Unavailable
from cube.model.images.repository import Blob, PushedImage, digest_of
from cube.model.storage.repository import restic_environment
from cube.volumes.adapters.restic import Restic
from cube.volumes.adapters.restic_cluster import ResticArchive, list_snapshots
from cube.volumes.core.cluster_backups import Part
from tests.contract.volumes.backup_rig import BackupRig
from tests.support.builders import START_MS, World, job_spec
from tests.support.command_line import Done, cube_alone
from tests.support.data_dirs import KEYS
from tests.support.servers.s3 import CREDENTIALS, PASSWORD, s3_server
from tests.unit.cli.cluster.test_cli_restore import a_world, restored_state

pytestmark = [pytest.mark.root, pytest.mark.docker]

OTHER_USER = 4321


class Site:
    """A test rig that backs up a cluster to a repository and restores it into a new `data_dir`."""

    def __init__(self, node: BackupRig, address: str, login: str, home: Path) -> None:
        self.data_dir, self.blobs, self._home = home / "new", home / "blobs", home
        self.missing: list[str] = []
        self._node, self._address = node, address
        (self.blobs / "arriving").mkdir(parents=True)
        (home / "password").write_text(PASSWORD + "\n")
        (home / "credentials").write_text(login)
        variables = restic_environment(self._address, PASSWORD.encode(), login.encode())
        self.restic = Restic(node.toolbox, variables, claim=lambda: asyncio.sleep(0, True))
        times_ms = itertools.count(START_MS, 1000)
        self.archive = ResticArchive(
            restic=lambda: self.restic,
            staging=home / "saving",
            blobs=self.blobs,
            gather_blobs=lambda _state: asyncio.sleep(0, self.missing),
            keys=lambda: KEYS,
            encode=lambda state, at_ms: encoded(state, at_ms, "0.1.0", pause=lambda _: None),
            now_ms=lambda: next(times_ms),
        )

    def push(self, world: World, name: str) -> Path:
        """Add an image that has only a manifest, and return the manifest's file."""
        digest = digest_of(name.encode())
        media_type = "application/vnd.oci.image.manifest.v1+json"
        image = PushedImage(digest=digest, media_type=media_type, blobs=(Blob(digest, len(name)),))
        world.do(c.PushImage(name, "1", image, 5))
        path = self.blobs / digest.partition(":")[2]
        path.write_text(name)
        os.chown(path, OTHER_USER, OTHER_USER)
        return path

    async def restore(self, *options: str) -> Done:
        return await asyncio.to_thread(
            cube_alone,
            *("cluster", "restore", "--repository", self._address, "--insecure"),
            *("--data-dir", self.data_dir, "--credentials-file", self._home / "credentials"),
            *options,
            RESTIC_PASSWORD_FILE=str(self._home / "password"),
            DOCKER_HOST=self._node.rig.settings.host or "",
        )


@pytest.fixture
def site(node: BackupRig, tmp_path: Path) -> Iterator[Site]:
    with s3_server(tmp_path) as s3:
        yield Site(node, s3.address(), CREDENTIALS, tmp_path)


async def test_restore_brings_back_the_newest_state_and_names_the_missing_image(site: Site) -> None:
    world = a_world()
    await site.archive.save(Part.STATE, world.state)
    kept, lost = site.push(world, "kept"), site.push(world, "lost")
    lost.unlink()
    site.missing.append(lost.name)
    world.submit(job_spec("newer", web={}))
    for _ in range(2):  # the retry has nothing new to store
        with pytest.raises(Unavailable, match="1 blob"):
            await site.archive.save(Part.IMAGES, world.state)
    await site.archive.save(Part.STATE, world.state)
    await site.archive.forget_old(Part.STATE, world.state.cluster_id)
    assert len(await list_snapshots(site.restic)) == 3

    done = await site.restore()
    assert done.code == 0, done.err
    assert set(restored_state(site.data_dir)[1].job_names) == {"shop", "newer"}
    assert read_keys(site.data_dir / "keys.json") == KEYS
    [blob] = (site.data_dir / "blobs").iterdir()
    assert (blob.name, blob.read_text(), blob.stat().st_uid) == (kept.name, "kept", os.getuid())
    assert "is missing 1 image of lost" in done.err
    assert not (site.blobs.parent / "saving").exists()


async def test_restore_writes_nothing_unless_one_saved_cluster_is_chosen(site: Site) -> None:
    done = await site.restore()
    assert (done.code, "there is no repository" in done.err) == (1, True), done.err
    state: ClusterState = a_world().state
    for cluster_id in ("one", "two"):
        await site.archive.save(Part.STATE, msgspec.structs.replace(state, cluster_id=cluster_id))
    done = await site.restore()
    assert (done.code, done.err.count(" --snapshot ")) == (2, 2), done.err
    assert not site.data_dir.exists()
    first = done.err.partition(" --snapshot ")[2].split()[0]
    assert (await site.restore("--snapshot", first)).code == 0
    assert restored_state(site.data_dir)[1].cluster_id == "one"
