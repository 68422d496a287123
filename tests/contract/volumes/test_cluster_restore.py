"""Tests that save a cluster with the real restic, and run `cube cluster restore --repository`."""

import os
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from cube.agent.offline.restore import read_keys
from cube.agent.rebuild_checks import check_rebuild
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.errors import Unavailable, VolumeFailed
from cube.model.storage.operations import FailureCode, VolumeFailure
from cube.model.storage.stored_values import StoredKind
from cube.trust.adapters.envelope import seal_envelope
from cube.volumes.adapters.restic_cluster import list_snapshots
from cube.volumes.core.cluster_backups import Part
from tests.contract.volumes.backup_rig import BackupRig
from tests.support.builders import job_spec
from tests.support.cli.restore import a_world, restored_state
from tests.support.data_dirs import KEYS
from tests.support.servers.s3 import CREDENTIALS, s3_server
from tests.support.volumes.cluster_restore import Site

pytestmark = [pytest.mark.root, pytest.mark.docker]

WIKI = {"driver": "docker", "image": "code:1", "ports": {}, "env": {"KEY": {"secret": "key"}}}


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


async def test_rebuild_check_names_what_the_repository_lacks_and_finds_damage(
    node: BackupRig, tmp_path: Path
) -> None:
    (repository := tmp_path / "repository").mkdir()
    site, world = Site(node, str(repository), "", tmp_path), a_world()
    await site.restic.ensure()
    await site.archive.save(Part.STATE, world.state)
    site.push(world, "code")
    sealed = seal_envelope(KEYS.cluster_key, "secret/key", b"value")
    world.do(c.StoreVersion(StoredKind.SECRET, "key", sealed, 5, bytes(32)))
    world.submit(job_spec("wiki", web=WIKI))

    async def failure() -> VolumeFailure | None:
        version = world.state.job_named("wiki").versions[-1]
        cluster_id = world.state.cluster_id
        try:
            await check_rebuild(site.restic, node.disk, tmp_path, cluster_id, "wiki", version)
        except VolumeFailed as error:
            return error.failure
        return None

    assert await failure() == VolumeFailure(FailureCode.NOT_SAVED, "project wiki")
    await site.archive.save(Part.STATE, world.state)
    assert await failure() == VolumeFailure(FailureCode.NOT_SAVED, "image code")
    before = set(repository.glob("data/*/*"))
    await site.archive.save(Part.IMAGES, world.state)
    packs = set(repository.glob("data/*/*")) - before
    assert await failure() is None
    assert not (tmp_path / "testing").exists()

    for pack in packs:
        with pack.open("r+b") as file:
            file.write(bytes(32))
    assert (await failure()).code is FailureCode.REPOSITORY

    world.do(c.StoreVersion(StoredKind.SECRET, "key", bytes(64), 5, b"1" * 32))
    world.submit(job_spec("wiki", web=WIKI | {"count": 2}))
    await site.archive.save(Part.STATE, world.state)
    assert await failure() == VolumeFailure(FailureCode.NOT_SAVED, "secret key")
