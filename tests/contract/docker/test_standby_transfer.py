"""The contract of StandbyTransfer, for the fake and for rsync between two nodes on a real engine."""

from __future__ import annotations

import asyncio
import mmap
import os
import secrets
import shutil
import time
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest

from cube.model import commands as c
from cube.model.errors import VolumeFailed
from cube.model.job import VolumeOptions
from cube.model.outcome import Done
from cube.model.storage.operations import STAGING_PREFIX, FailureCode, VolumeSettings, engine_name
from cube.model.storage.standbys import AssignStandby, EndStandby, Standby
from cube.ports.standbys import RoundResult, StandbyTransfer
from cube.volumes.adapters import transfer_link
from cube.volumes.adapters.toolbox import LABEL_TOOL
from cube.volumes.core import staging_scripts
from tests.contract.docker.transfer_rig import OTHER, SOURCE, TARGET, Move, started_move
from tests.contract.docker_rig import IMAGE, DockerRig
from tests.contract.volumes.backup_rig import describe, plant_odd_files
from tests.fakes.standbys import FakeStandbyTransfer, FakeVolumeDisk, Files
from tests.support.waiting import until

ID = "stand1"
A, B = f"{ID}-a", f"{ID}-b"
MIB = 1 << 20


class Pair:
    """Two nodes with a standby between them. The methods refer to its first volume."""

    transfer: StandbyTransfer

    def write(self, files: Files) -> None:
        """Replace the source's files."""
        raise NotImplementedError

    def read(self, copy_id: str) -> Files:
        raise NotImplementedError

    def remove_source(self) -> None:
        raise NotImplementedError

    def set_broken(self, is_broken: bool) -> None:
        """Make rounds break off after they have begun to write."""
        raise NotImplementedError

    async def round(self, copy_id: str) -> RoundResult:
        return await self.transfer.prepare(copy_id) or await self.transfer.fill(copy_id)


class FakePair(Pair):
    def __init__(self) -> None:
        standby = Standby(id=ID, source=SOURCE, target=TARGET, names=("db",), source_copy_ids=("",))
        self._source = FakeVolumeDisk({"db": {}})
        self._target = FakeVolumeDisk({engine_name("db", one): {} for one in (A, B)})
        self.transfer = self._fake = FakeStandbyTransfer(standby, self._source, self._target)

    def write(self, files: Files) -> None:
        self._source.volumes["db"] = files

    def read(self, copy_id: str) -> Files:
        return self._target.volumes[engine_name("db", copy_id)]

    def remove_source(self) -> None:
        del self._source.volumes["db"]

    def set_broken(self, is_broken: bool) -> None:
        self._fake.failure = VolumeFailed(FailureCode.TRANSFER) if is_broken else None


class RealPair(Pair):
    def __init__(self, move: Move) -> None:
        self.move, self.source, self.client = move, move.source, move.rig.client
        assignment = AssignStandby(id=ID, source=SOURCE, target=TARGET, names=move.names)
        assert move.machine.do(assignment) == Done()
        (self.standby,) = move.machine.state.storage.standbys
        labels = {"cube.cluster": move.rig.cluster_id}
        for name in move.names:
            for copy_id in (A, B):
                self.client.create_volume(engine_name(name, copy_id), labels=labels)
        self.transfer = move.node(TARGET).receive_standby(self.standby)

    def path(self, copy_id: str) -> Path:
        volume = self.client.inspect_volume(engine_name(self.move.names[0], copy_id))
        return Path(volume["Mountpoint"])

    def write(self, files: Files) -> None:
        for path in self.source.iterdir():
            if path.name not in files:
                path.unlink()
        for name, content in files.items():
            (self.source / name).write_bytes(content)

    def read(self, copy_id: str) -> Files:
        return {path.name: path.read_bytes() for path in self.path(copy_id).iterdir()}

    def remove_source(self) -> None:
        self.client.remove_volume(self.move.names[0])

    def set_broken(self, is_broken: bool) -> None:
        wire = self.move.wire
        wire.limit_bytes = wire.carried_bytes + MIB if is_broken else 1 << 60

    def start_writer(self) -> str:
        config = self.client.create_host_config(binds=[f"{self.move.names[0]}:/data"])
        config["NetworkMode"] = "none"
        labels = {"cube.cluster": self.move.rig.cluster_id}
        created = self.client.create_container(
            IMAGE, ["sleep", "1000"], labels=labels, host_config=config
        )
        self.client.start(created["Id"])
        return str(created["Id"])

    def tools(self) -> set[str]:
        return {one["Id"] for one in self.move.rig.containers() if LABEL_TOOL in one["Labels"]}

    def staged(self) -> list[Path]:
        """Return the directories of the source's staging volumes."""
        volumes = self.client.volumes(filters={"label": f"cube.cluster={self.move.rig.cluster_id}"})
        found = [one for one in volumes["Volumes"] if one["Name"].startswith(STAGING_PREFIX)]
        return [Path(one["Mountpoint"]) for one in found]

    async def settled_round(self, copy_id: str) -> None:
        """Run a round after which the source regards every file of the copy as up to date."""
        await self.until_settled()
        if await self.transfer.prepare(copy_id) is None:
            await self.until_settled()
            await self.transfer.fill(copy_id)

    async def until_settled(self) -> None:
        """Wait until the ctimes of the source's files and of their staged copies are trusted."""
        paths = [path for top in (self.source, *self.staged()) for path in top.rglob("*")]
        newest = max(path.lstat().st_ctime for path in paths)
        await until(lambda: time.time() > newest + 1.1)


@pytest.fixture
async def real(rig: DockerRig, tmp_path: Path) -> AsyncIterator[RealPair]:
    options = VolumeOptions(max_loss_ms=60_000, pause_max_ms=20_000)
    async with started_move(rig, tmp_path, has_tls=True, options=options) as move:
        pair = RealPair(move)
        yield pair
        await pair.transfer.close()


@pytest.fixture
def fake() -> FakePair:
    return FakePair()


@pytest.fixture(params=["fake", pytest.param("real", marks=pytest.mark.docker)])
def pair(request: pytest.FixtureRequest) -> Pair:
    found: Pair = request.getfixturevalue(request.param)
    return found


def overwrite(path: Path, content: bytes) -> None:
    """Change a file's content, but neither its size nor its modification time."""
    times = path.stat()
    with path.open("r+b") as file:
        file.write(content)
    os.utime(path, ns=(times.st_atime_ns, times.st_mtime_ns))


async def test_round_fills_only_its_copy_and_a_broken_one_is_repaired(pair: Pair) -> None:
    assert (await pair.round(A)).size_bytes == 0
    first = {"table": b"first", "gone": b"soon"}
    pair.write(first)
    assert (await pair.round(B)).size_bytes > 0
    assert (pair.read(A), pair.read(B)) == ({}, first)
    second = {"table": secrets.token_bytes(4 * MIB)}
    pair.write(second)
    pair.set_broken(True)
    with pytest.raises(VolumeFailed, match="transfer"):
        await pair.round(A)
    assert pair.read(A) != second
    pair.set_broken(False)
    await pair.round(A)
    assert (pair.read(A), pair.read(B)) == (second, first)


async def test_round_fails_when_source_has_no_volume(pair: Pair) -> None:
    pair.remove_source()
    with pytest.raises(VolumeFailed, match="no_data"):
        await pair.round(A)


@pytest.mark.docker
async def test_both_copies_get_changes_that_times_hide(real: RealPair) -> None:
    root = real.source
    plant_odd_files(root)
    with (root / "a b*").open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        mapped[:3] = b"old"
        for copy_id in (B, A):
            await real.settled_round(copy_id)
        mapped[:3] = b"new"
        overwrite(root / "new\nline", b"new")
        (root / "twin").unlink()
        (root / "twin").write_text("no longer a link")
        (root / "escape").unlink()
        shutil.copytree(root / "private", root / "escape")
        os.link(root / "-rf", root / "escape/link")
        for copy_id in (B, A):
            await real.settled_round(copy_id)
            assert describe(real.path(copy_id)) == describe(root)
    for content, copy_id in ((b"one", B), (b"two", A), (b"six", B)):
        overwrite(root / "-rf", content)
        await real.round(copy_id)
        assert describe(real.path(copy_id)) == describe(root)
    overwrite(root / "new\nline", b"end")
    await real.transfer.close()
    await real.round(A)
    assert describe(real.path(A)) == describe(root)


@pytest.mark.docker
async def test_round_freezes_only_while_files_are_changing(real: RealPair) -> None:
    real.write({"table": b"one"})
    real.start_writer()
    with (real.source / "table").open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        mapped[:] = b"two"
        await real.until_settled()
        assert [(await real.round(copy_id)).freeze_ms for copy_id in (A, B)] == [0, 0]
        idle = await real.transfer.prepare(A)
        assert idle is not None and idle.size_bytes > 0
        (real.path(B) / "table").unlink()
        await real.round(B)
        assert real.read(A) == real.read(B) == {"table": b"two"}

        mapped[:] = b"six"
        assert await real.transfer.prepare(A) is None
        mapped[:] = b"ten"
        os.utime(real.source / "table")
        assert (await real.transfer.fill(A)).freeze_ms > 0
        assert real.read(A) == {"table": b"ten"}

        mapped[:] = b"end"  # the page is still dirty, so no time changes
        await real.until_settled()
        assert (await real.round(A)).freeze_ms == 0
        assert real.read(A) == {"table": b"end"}


@pytest.mark.docker
async def test_later_round_reuses_its_tools_and_copies_only_changes(real: RealPair) -> None:
    real.write({"hot": secrets.token_bytes(4 * MIB), "cold": secrets.token_bytes(MIB)})
    writer = real.start_writer()
    await real.until_settled()
    assert (await real.round(A)).sent_bytes > 5 * MIB
    (cold,) = [top / "cold" for top in real.staged() if (top / "cold").exists()]
    before = real.tools(), cold.stat().st_ctime_ns
    overwrite(real.source / "hot", b"changed")
    await real.transfer.prepare(A)
    overwrite(real.source / "hot", b"changed again")
    result = await real.transfer.fill(A)
    assert 0 < result.sent_bytes < MIB // 10
    assert result.freeze_ms > 0
    assert (real.tools(), cold.stat().st_ctime_ns) == before
    assert real.read(A)["hot"].startswith(b"changed")
    assert real.client.inspect_container(writer)["State"]["Status"] == "running"
    assert real.move.machine.do(EndStandby(ID)) == Done()
    await until(lambda: not real.staged())


@pytest.mark.docker
@pytest.mark.parametrize("stage", ["space", "live", "freeze", "tool", "silence", "deleted"])
async def test_broken_round_leaves_good_copy_intact(
    real: RealPair, monkeypatch: pytest.MonkeyPatch, stage: str
) -> None:
    real.write({"table": b"good"})
    writer = real.start_writer()
    await real.round(A)
    real.write({"table": secrets.token_bytes(2 * MIB)})
    await real.transfer.prepare(B)
    expected = "transfer"
    with monkeypatch.context() as patch:
        patch.setattr(staging_scripts, "IS_QUIET", "false")
        if stage == "space":
            expected = "no_space"
            patch.setattr(staging_scripts, "BEGIN_FINAL", "echo 2000000 1000000")
        elif stage == "live":
            patch.setattr(staging_scripts, "BEGIN_LIVE", "exit 1")
        elif stage == "freeze":
            expected = "freeze_too_long"
            patch.setattr(staging_scripts, "COPY_FINAL", "sleep 1000")
            real.move.set_options(VolumeOptions(max_loss_ms=60_000, pause_max_ms=300))
        elif stage == "tool":
            expected = "engine|transfer"
            for tool in real.tools():
                real.client.kill(tool)
        elif stage == "silence":
            real.set_broken(True)
            patch.setattr(real.move.wire, "goes_silent", True)
            patch.setattr(transfer_link, "SILENCE_MAX_S", 3.0)
        else:
            expected = "no_data"
            shutil.rmtree(real.source)
        with pytest.raises(VolumeFailed, match=expected):
            await real.round(B)
    assert real.read(A) == {"table": b"good"}
    await until(lambda: not real.tools() and not real.staged())
    assert real.client.inspect_container(writer)["State"]["Status"] == "running"
    real.source.mkdir(exist_ok=True)


@pytest.mark.docker
async def test_source_serves_only_the_standby_that_the_log_names(real: RealPair) -> None:
    move = real.move
    claims = (real.standby, msgspec.structs.replace(real.standby, target=OTHER))
    for claim in claims:
        with pytest.raises(VolumeFailed, match="no matching move or standby"):
            await move.node(OTHER).receive_standby(claim).prepare(A)
    await real.transfer.prepare(A)
    with pytest.raises(VolumeFailed, match="invalid request"):
        await real.transfer.fill("other-a")
    assert move.machine.do(move.request) == Done()
    with pytest.raises(VolumeFailed, match="no matching move or standby"):
        await real.round(A)


@pytest.mark.docker
async def test_round_obeys_bandwidth_limit_and_stops_when_cancelled(real: RealPair) -> None:
    settings = VolumeSettings(bandwidth_bytes_per_s=10_240)
    assert real.move.machine.do(c.ChangeSettings(volumes=settings)) == Done()
    real.write({"table": secrets.token_bytes(8 * MIB)})
    running = asyncio.create_task(real.round(A))
    await until(lambda: real.move.wire.carried_bytes > 20_000)
    done, _ = await asyncio.wait([running], timeout=1)
    assert not done
    running.cancel()
    await asyncio.wait([running])
    mounting = {"volume": engine_name(real.move.names[0], A)}
    assert real.client.containers(all=True, filters=mounting) == []
