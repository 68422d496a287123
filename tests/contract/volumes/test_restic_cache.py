"""Tests that restic's commands cost what they move, with a real engine and a counting bucket."""

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from cube.host.system_clock import SystemClock
from cube.model.errors import VolumeFailed
from cube.model.storage.operations import STAGING_PREFIX
from cube.model.storage.repository import restic_environment
from cube.ports.volume_backups import SHARES
from cube.volumes.adapters.restic import RUN, Restic
from cube.volumes.adapters.restic_cache import ResticCache
from cube.volumes.core.restic_output import volume_tags
from tests.contract.volumes.backup_rig import BackupRig
from tests.support.servers.counting_bucket import Bucket, counting_bucket
from tests.support.servers.s3 import CREDENTIALS, PASSWORD
from tests.support.volumes.restic import AT_MS, granted
from tests.support.volumes.restic_history import History

pytestmark = [pytest.mark.docker, pytest.mark.root]

HOURS = 150


class Site:
    """A node with a cache, and a repository that has another project's history."""

    def __init__(self, node: BackupRig, bucket: Bucket) -> None:
        self.node, self.bucket = node, bucket
        self.cache = ResticCache(node.rig.node_id, SystemClock())
        variables = restic_environment(bucket.address, PASSWORD.encode(), CREDENTIALS.encode())
        self.restic = Restic(node.toolbox, variables, claim=granted, cache=self.cache)
        self.volume = ""

    async def fill(self) -> None:
        await self.restic.ensure()
        history = History(self.bucket.directory, PASSWORD)
        history.add_project(HOURS)
        history.index(unmerged=HOURS)
        self.volume = await self.node.new_volume(STAGING_PREFIX)

    async def back_up(self, text: str) -> str:
        (self.node.path(self.volume) / "file").write_text(text)
        tags = volume_tags({"db": "mine"})
        return await self.restic.back_up({"db": self.volume}, tags, AT_MS, lambda _: None)

    async def restored(self, snapshot: str) -> str:
        copy = await self.node.new_volume(STAGING_PREFIX)
        await self.restic.restore(snapshot, {"db": copy}, lambda _: None)
        return (self.node.path(copy) / "file").read_text()


@pytest.fixture
def bucket(tmp_path: Path) -> Iterator[Bucket]:
    with counting_bucket(tmp_path / "bucket") as found:
        yield found


@pytest.fixture
async def site(node: BackupRig, bucket: Bucket) -> Site:
    site = Site(node, bucket)
    await site.fill()
    return site


async def test_later_commands_download_none_of_the_other_projects_history(site: Site) -> None:
    await site.back_up("first")
    with site.bucket.counting() as requests:
        snapshot = await site.back_up("second")
        assert len(await site.restic.backups()) == HOURS + 2
        assert await site.restored(snapshot) == "second"
    assert (requests["GET index"], requests["GET snapshots"]) == (0, 0)
    assert requests.total() < 100


@pytest.mark.parametrize("part", ["snapshots", "index", "data", "version"])
async def test_damaged_cache_costs_only_time(site: Site, part: str) -> None:
    snapshot = await site.back_up("rows")
    cache = site.node.path(site.cache.name)
    damaged = [path for path in cache.rglob("*") if part in path.parts and path.is_file()]
    assert damaged
    for path in damaged:
        path.write_bytes(bytes(path.stat().st_size))
    assert len(await site.restic.backups()) == HOURS + 1
    assert await site.restored(snapshot) == "rows"
    await site.back_up("more")
    with site.bucket.counting() as requests:
        await site.back_up("again")
    assert requests["GET index"] == 0


async def test_deleted_cache_is_filled_again_and_a_replaced_one_is_deleted(site: Site) -> None:
    snapshot = await site.back_up("rows")
    old = site.cache.name
    await site.node.disk.remove(old)
    assert await site.restored(snapshot) == "rows"
    await site.node.staging.recover(site.cache.name)
    assert old in await site.node.disk.names()
    site.cache.discard(old)
    await site.cache.wait_for_leftover(timeout_s=600)
    await site.node.staging.recover(site.cache.name)
    assert old not in await site.node.disk.names()


async def test_backup_succeeds_when_the_cache_has_no_room(site: Site) -> None:
    options = {"type": "tmpfs", "device": "tmpfs", "o": "size=16k"}
    labels = {"cube.cluster": site.node.rig.cluster_id}
    site.node.client.create_volume(site.cache.name, driver_opts=options, labels=labels)
    assert await site.restored(await site.back_up("rows")) == "rows"


async def test_merged_index_is_one_file_and_restic_finds_the_repository_sound(site: Site) -> None:
    snapshot = await site.back_up("rows")
    assert await site.restic.count_index_files() == HOURS + 1
    await site.restic.merge_index()
    assert await site.restic.count_index_files() == 1
    assert await site.restored(snapshot) == "rows"
    argv = "restic", "-r", str(site.bucket.directory), "--no-cache", "check", "--read-data"
    (site.bucket.directory / "locks").mkdir(exist_ok=True)
    subprocess.run(argv, env=os.environ | {"RESTIC_PASSWORD": PASSWORD}, check=True)


async def test_reader_starts_again_when_a_listed_file_has_been_removed(site: Site) -> None:
    """The line is that of restic 0.14, which would go on trying for about a minute."""
    gone = "Load(<index/0123456789>, 0, 0) returned error, retrying after 1s: key does not exist"
    script = f'[ -e /cache/seen ] || {{ : >/cache/seen; echo "{gone}"; exec sleep 600; }}; {RUN}'
    printed = await site.restic.run("snapshots", "--json", "--no-lock", script=script)
    assert len(json.loads(printed)) == HOURS


async def test_only_the_share_with_a_damaged_pack_fails(site: Site) -> None:
    await site.back_up(os.urandom(50_000).hex())
    pack = max(site.bucket.directory.glob("data/*/*"), key=lambda path: path.stat().st_size)
    with pack.open("r+b") as file:
        file.write(bytes(64))
    share = int(pack.name[:2], 16) % SHARES  # see selectPacksByBucket in restic's cmd_check.go
    with site.bucket.counting() as requests:
        await site.restic.read_share((share + 1) % SHARES)
    assert requests["PUT locks"] == 0
    with pytest.raises(VolumeFailed):
        await site.restic.read_share(share)
