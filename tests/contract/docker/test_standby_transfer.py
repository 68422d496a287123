"""The contract of StandbyTransfer, for the fake and for the real one between two nodes on a real engine."""

import asyncio
import mmap
import os
import secrets
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest

from cube.model import commands as c
from cube.model.errors import VolumeFailed
from cube.model.job import VolumeOptions
from cube.model.outcome import Done
from cube.model.storage.operations import FailureCode, VolumeSettings, engine_name
from cube.model.storage.standbys import AssignStandby, EndStandby, Standby, StandbyCopy
from cube.ports.standbys import RoundResult, StandbyTransfer
from cube.ports.volumes import VolumeDisk
from cube.volumes.adapters import transfer_link
from cube.volumes.adapters.toolbox import LABEL_TOOL, Toolbox
from cube.volumes.adapters.toolbox_disk import EngineVolumeDisk
from tests.contract.docker.transfer_rig import OTHER, SOURCE, TARGET, Move, started_move
from tests.contract.docker_rig import IMAGE, DockerRig
from tests.contract.volumes.backup_rig import describe, force_freezes, plant_odd_files
from tests.contract.volumes.mirror_rig import let_ctimes_age
from tests.fakes.standbys import FakeStandbyTransfer, FakeVolumeDisk, Files
from tests.support.waiting import until

ID = "stand1"
COPY, LOG = f"{ID}-a", f"{ID}-a-log"
MIB = 1 << 20
BUSY = "cd /data; exec 3<>hot; echo x >&3; touch busy; while :; do echo x 1<>hot; done"


class Pair:
    """Two nodes with a standby between them. The methods refer to its first volume."""

    transfer: StandbyTransfer
    standby: Standby
    disk: VolumeDisk

    def write(self, files: Files) -> None:
        """Replace the source's files."""
        raise NotImplementedError

    def read(self) -> Files:
        raise NotImplementedError

    def remove_source(self) -> None:
        raise NotImplementedError

    def set_broken(self, is_broken: bool) -> None:
        """Make rounds break off after they have begun to write."""
        raise NotImplementedError

    async def fill(self) -> RoundResult:
        if not self.transfer.is_open:
            await self.transfer.open(self.standby)
        self.standby = msgspec.structs.replace(self.standby, round=self.standby.round + 1)
        return await self.transfer.fill(self.standby.round)

    def commit(self) -> int:
        standby = self.standby
        copy = StandbyCopy(
            node_id=TARGET, copy_id=COPY, at_ms=0, names=standby.names, round=standby.round
        )
        self.standby = msgspec.structs.replace(standby, copy=copy)
        return copy.round

    async def round(self) -> RoundResult:
        result = await self.fill()
        await self.transfer.apply(self.commit())
        return result


class FakePair(Pair):
    def __init__(self) -> None:
        self.standby = standby = Standby(
            id=ID, source=SOURCE, target=TARGET, names=("db",), source_copy_ids=("",)
        )
        self._source = FakeVolumeDisk({"db": {}})
        self.disk = self._target = FakeVolumeDisk(
            {engine_name("db", one): {} for one in (COPY, LOG)}
        )
        self.transfer = self._fake = FakeStandbyTransfer(standby, self._source, self._target)

    def write(self, files: Files) -> None:
        self._source.volumes["db"] = files

    def read(self) -> Files:
        return self._target.volumes[engine_name("db", COPY)]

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
        self.disk = EngineVolumeDisk(Toolbox(move.engine, move.rig.cluster_id, TARGET))
        labels = {"cube.cluster": move.rig.cluster_id}
        for name in move.names:
            for copy_id in (COPY, LOG):
                self.client.create_volume(engine_name(name, copy_id), labels=labels)
        self.transfer = move.node(TARGET).receive_standby(self.standby)

    def path(self) -> Path:
        volume = self.client.inspect_volume(engine_name(self.move.names[0], COPY))
        return Path(volume["Mountpoint"])

    def write(self, files: Files) -> None:
        for path in self.source.iterdir():
            if path.name not in files:
                path.unlink()
        for name, content in files.items():
            (self.source / name).write_bytes(content)

    def read(self) -> Files:
        return {path.name: path.read_bytes() for path in self.path().iterdir()}

    def remove_source(self) -> None:
        self.client.remove_volume(self.move.names[0])

    def set_broken(self, is_broken: bool) -> None:
        wire = self.move.wire
        wire.limit_bytes = wire.carried_bytes + MIB if is_broken else 1 << 60

    def start_writer(self, script: str = "sleep 1000") -> str:
        config = self.client.create_host_config(binds=[f"{self.move.names[0]}:/data"])
        config["NetworkMode"] = "none"
        labels = {"cube.cluster": self.move.rig.cluster_id}
        created = self.client.create_container(
            IMAGE, ["sh", "-c", script], labels=labels, host_config=config
        )
        self.client.start(created["Id"])
        return str(created["Id"])

    def tools(self) -> set[str]:
        return {one["Id"] for one in self.move.rig.containers() if LABEL_TOOL in one["Labels"]}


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


async def test_copy_changes_only_with_a_committed_round(pair: Pair) -> None:
    assert (await pair.round()).size_bytes == 0
    first = {"table": b"first", "gone": b"soon"}
    pair.write(first)
    assert (await pair.round()).size_bytes > 0
    second = {"table": secrets.token_bytes(4 * MIB)}
    pair.write(second)
    pair.set_broken(True)
    with pytest.raises(VolumeFailed, match="transfer"):
        await pair.round()
    pair.set_broken(False)
    await pair.fill()
    committed = pair.commit()
    pair.write({"table": b"never committed"})
    await pair.fill()
    assert pair.read() == first
    await pair.transfer.close()
    await pair.disk.replay(pair.standby.names, COPY, committed)
    assert pair.read() == second


async def test_round_fails_when_source_has_no_volume(pair: Pair) -> None:
    pair.remove_source()
    with pytest.raises(VolumeFailed, match="no_data"):
        await pair.round()


@pytest.mark.docker
async def test_copy_gets_odd_files_and_changes_that_times_hide(real: RealPair) -> None:
    root = real.source
    await real.round()
    plant_odd_files(root)
    with (root / "a b*").open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        mapped[:3] = b"old"
        await real.round()
        mapped[:3] = b"new"
        overwrite(root / "new\nline", b"new")
        (root / "twin").unlink()
        (root / "twin").write_text("no longer a link")
        (root / "escape").unlink()
        shutil.copytree(root / "private", root / "escape")
        os.link(root / "-rf", root / "escape/link")
        await real.round()
    assert describe(real.path()) == describe(root)


@pytest.mark.docker
async def test_round_freezes_only_for_a_file_that_keeps_changing(real: RealPair) -> None:
    real.write({"hot": secrets.token_bytes(40 * MIB)})
    real.start_writer()
    assert (await real.round()).freeze_ms == 0
    tools = real.tools()
    (real.source / "upload").write_text("new")
    os.chown(real.source / "upload", 70, 70)
    assert (await real.round()).freeze_ms == 0
    let_ctimes_age()  # a file that was copied just after it changed is sent again
    await real.round()
    assert (await real.round()).sent_bytes == 0

    writer = real.start_writer(BUSY)
    await until((real.source / "busy").exists)
    # Let Cube find that the file is open. After that, it freezes even if the writer stalls briefly.
    await real.round()
    result = await real.round()
    assert result.freeze_ms > 0
    assert 0 < result.sent_bytes < MIB // 10
    assert real.tools() == tools
    assert real.client.inspect_container(writer)["State"]["Status"] == "running"
    assert real.move.machine.do(EndStandby(ID)) == Done()
    await until(lambda: len(real.tools()) == 1)


@pytest.mark.docker
@pytest.mark.parametrize("fault", ["freeze", "tool", "silence", "deleted"])
async def test_broken_round_leaves_good_copy_intact(
    real: RealPair, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    real.write({"table": b"good"})
    writer = real.start_writer()
    await real.round()
    real.write({"table": secrets.token_bytes(2 * MIB)})
    expected = "engine|transfer"
    if fault == "freeze":
        expected = "freeze_too_long"
        force_freezes(monkeypatch, asyncio.Event().wait)
        real.move.set_options(VolumeOptions(max_loss_ms=60_000, pause_max_ms=300))
    elif fault == "tool":
        for tool in real.tools():
            real.client.kill(tool)
    elif fault == "silence":
        real.set_broken(True)
        monkeypatch.setattr(real.move.wire, "goes_silent", True)
        monkeypatch.setattr(transfer_link, "SILENCE_MAX_S", 3.0)
    else:
        expected = "no_data"
        shutil.rmtree(real.source)
    with pytest.raises(VolumeFailed, match=expected):
        await real.round()
    assert real.read() == {"table": b"good"}
    await real.transfer.close()
    await until(lambda: not real.tools())
    assert real.client.inspect_container(writer)["State"]["Status"] == "running"
    real.source.mkdir(exist_ok=True)


@pytest.mark.docker
async def test_source_serves_only_the_standby_that_the_log_names(real: RealPair) -> None:
    move = real.move
    claims = (real.standby, msgspec.structs.replace(real.standby, target=OTHER))
    for claim in claims:
        with pytest.raises(VolumeFailed, match="no matching move or standby"):
            await move.node(OTHER).receive_standby(claim).open(claim)
    await real.round()
    assert move.machine.do(move.claiming(OTHER)) == Done()
    with pytest.raises(VolumeFailed, match="cancelled"):
        await real.transfer.fill(2, move.request.id)


@pytest.mark.docker
async def test_round_obeys_bandwidth_limit_and_stops_when_cancelled(real: RealPair) -> None:
    settings = VolumeSettings(bandwidth_bytes_per_s=10_240)
    assert real.move.machine.do(c.ChangeSettings(volumes=settings)) == Done()
    real.write({"table": secrets.token_bytes(8 * MIB)})
    running = asyncio.create_task(real.round())
    await until(lambda: real.move.wire.carried_bytes > 20_000)
    done, _ = await asyncio.wait([running], timeout=1)
    assert not done
    running.cancel()
    await asyncio.wait([running])
    mounting = {"volume": engine_name(real.move.names[0], COPY)}
    assert real.client.containers(all=True, filters=mounting) == []
