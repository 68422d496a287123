"""Tests of leases and abandoned locks, with a real engine and a real restic."""

import asyncio
import contextlib
import os
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from cube.model.errors import Unavailable, VolumeFailed
from cube.model.storage.operations import STAGING_PREFIX
from cube.model.storage.repository import restic_environment
from cube.volumes.adapters import restic as restic_module
from cube.volumes.adapters import toolbox
from cube.volumes.adapters.restic import Restic
from cube.volumes.core.locks import ENDED_AFTER_MS
from tests.contract.volumes.backup_rig import BackupRig
from tests.support.restic_locks import hanging_script
from tests.support.servers.s3 import PASSWORD
from tests.support.volumes.locks import Cluster, no_leader
from tests.support.volumes.restic import AT_MS

pytestmark = pytest.mark.docker


class Site:
    """A repository in a directory, which node a of `cluster` uses."""

    def __init__(self, node: BackupRig, path: Path) -> None:
        self.node, self.path = node, path
        self.cluster = Cluster("a")
        self.restic = self.opened_by(self.cluster)
        self.by_hand = ["restic", "--no-cache", "--quiet", f"--repo={path}"]
        subprocess.run([*self.by_hand, "init"], check=True)

    def opened_by(self, cluster: Cluster) -> Restic:
        variables = restic_environment(str(self.path), PASSWORD.encode(), b"")
        return Restic(self.node.toolbox, variables, locks=cluster.loop)

    def locks(self) -> set[Path]:
        return set(self.path.glob("locks/*"))


@pytest.fixture
def site(node: BackupRig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Site:
    monkeypatch.setenv("RESTIC_PASSWORD", PASSWORD)
    monkeypatch.setattr(restic_module, "OPEN_TIMEOUT_S", 120.0)
    monkeypatch.setattr(restic_module, "LOCK_WAIT_S", 0.0)
    return Site(node, tmp_path / "repository")


@contextlib.asynccontextmanager
async def holding(restic: Restic, command: str) -> AsyncIterator[asyncio.Task[bytes]]:
    """Hold a lock of the command's kind, and leave it behind when the block cancels the holder."""
    is_hanging = asyncio.Event()
    script = hanging_script(is_exclusive=command != "backup")
    holder = asyncio.create_task(
        restic.run(command, script=script, on_line=lambda _: is_hanging.set())
    )
    holder.add_done_callback(lambda _: is_hanging.set())
    await is_hanging.wait()
    assert not holder.done(), holder.result()
    try:
        yield holder
    finally:
        holder.cancel()
        await asyncio.gather(holder, return_exceptions=True)


async def test_sweep_removes_a_cancelled_backups_lock_and_spares_all_live_ones(
    site: Site, tmp_path: Path
) -> None:
    os.mkfifo(fifo := tmp_path / "fifo")
    command = [*site.by_hand, "key", "add", f"--new-password-file={fifo}"]
    with subprocess.Popen(command) as person, fifo.open("w"):
        person.kill()
    async with holding(site.restic, "backup"), holding(site.opened_by(Cluster("b")), "backup"):
        others = site.locks()
        async with holding(site.restic, "backup"):
            assert site.cluster.loop.failures == 0
        assert (len(site.locks()), site.cluster.loop.failures) == (4, 1)
        site.cluster.mark("c")
        await site.cluster.expired_after()
        site.cluster.clock.advance(ENDED_AFTER_MS)
        site.cluster.on_barrier = no_leader
        with pytest.raises(Unavailable):
            await site.restic.sweep_locks()
        assert site.locks() == others


async def test_sweep_removes_a_killed_containers_lock_although_another_lock_is_damaged(
    site: Site,
) -> None:
    async with holding(site.restic, "prune") as holder:
        [name] = await site.node.toolbox.names()
        site.node.client.kill(name)
        with pytest.raises(VolumeFailed):
            await holder
    assert site.cluster.loop.failures == 1
    damaged = site.path / "locks" / ("0" * 64)
    damaged.touch()
    with pytest.raises(VolumeFailed):
        await site.restic.sweep_locks()
    assert site.locks() == {damaged}


async def test_prune_of_a_node_that_is_cut_off_ends_and_another_node_removes_its_lock(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(toolbox, "LEASE_S", 5)
    monkeypatch.setattr(toolbox, "RENEW_S", 0.5)
    cut_off = Cluster("b")
    async with holding(site.opened_by(cut_off), "prune") as holder:
        cut_off.on_barrier = no_leader
        with pytest.raises(VolumeFailed, match="lost contact"):
            await holder
    site.cluster.mark("b")
    await site.restic.sweep_locks()
    assert len(site.locks()) == 1
    site.cluster.clock.advance(ENDED_AFTER_MS)
    await site.restic.sweep_locks()
    await site.restic.prune()
    assert (site.locks(), site.cluster.loop.failures) == (set(), 0)


async def test_command_outlasts_its_first_lease_while_that_is_renewed(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(toolbox, "LEASE_S", 5)
    monkeypatch.setattr(toolbox, "RENEW_S", 0.5)
    assert await site.restic.run("prune", script="sleep 7; echo done") == b"done\n"


async def test_node_without_a_quorum_backs_up_but_deletes_nothing(site: Site) -> None:
    site.cluster.on_barrier = no_leader
    volumes = {"db": await site.node.new_volume(STAGING_PREFIX)}
    snapshot = await site.restic.back_up(volumes, ["volume:db@a"], AT_MS, lambda _: None)
    with pytest.raises(VolumeFailed, match="lost contact"):
        await site.restic.forget([snapshot])
    assert (site.path / "snapshots" / snapshot).exists()
