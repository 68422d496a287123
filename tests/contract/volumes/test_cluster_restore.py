"""Tests that save a cluster with the real restic, and run `cube cluster restore --repository`."""

import os
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from cube.agent.offline.restore import read_keys
from cube.model.cluster import ClusterState
from cube.model.errors import Unavailable
from cube.volumes.adapters.restic_cluster import list_snapshots
from cube.volumes.core.cluster_backups import Part
from tests.contract.volumes.backup_rig import BackupRig
from tests.support.builders import job_spec
from tests.support.cli.restore import a_world, restored_state
from tests.support.data_dirs import KEYS
from tests.support.servers.s3 import CREDENTIALS, s3_server
from tests.support.volumes.cluster_restore import Site

pytestmark = [pytest.mark.root, pytest.mark.docker]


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
