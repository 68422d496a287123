"""Tests for both ends of a volume transfer, using real helpers, TLS and a Docker engine."""

import asyncio
import contextlib
import hashlib
import mmap
import os
import random
import socket
import stat
import struct
import subprocess
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest

from cube.model import commands as c
from cube.model.errors import VolumeFailed
from cube.model.storage.operations import (
    AdvanceVolumeOperation,
    FailureCode,
    OperationStep,
    VolumeFailure,
    VolumeSettings,
    engine_name,
)
from cube.ports.volumes import CopyProgress
from cube.volumes.adapters import transfer_link
from cube.volumes.adapters.mirror import MirrorProcess
from cube.volumes.core import transfer
from tests.contract.docker.transfer_rig import OTHER, TARGET, Move, started_move
from tests.contract.docker_rig import IMAGE, DockerRig
from tests.raft.disks import Disk, why_unavailable
from tests.support.drivers.transfer import ODD_NAMES
from tests.support.raft_tls import Authority
from tests.support.waiting import until

pytestmark = pytest.mark.docker

MB = 1 << 20
TIME_NS = 10**18
CAPABILITY = bytes.fromhex("0100000200200000") + bytes(12)  # NET_RAW, in version 2
# the owner, user 77, the group, the mask and others
ACL_ENTRIES = ((1, 6, -1), (2, 4, 77), (4, 4, -1), (16, 4, -1), (32, 4, -1))
ACL = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in ACL_ENTRIES)


@pytest.fixture
async def move(rig: DockerRig, tmp_path: Path) -> AsyncIterator[Move]:
    async with started_move(rig, tmp_path, has_tls=True) as started:
        yield started


@pytest.fixture
def copy_disk(move: Move, tmp_path: Path) -> Iterator[Disk]:
    """Put the first volume and its copy on separate disks, and yield the copy's disk.

    Nothing else syncs these disks.
    """
    if reason := why_unavailable(tmp_path):
        pytest.skip(reason)
    disks = Disk(tmp_path / "source", 16), Disk(tmp_path / "copy", 8)
    names = move.names[0], engine_name(move.names[0], move.request.id)
    for name, disk in zip(names, disks, strict=True):
        device = subprocess.check_output(["findmnt", "-no", "SOURCE", disk.path], text=True).strip()
        move.rig.client.remove_volume(name)
        move.rig.client.create_volume(name, driver_opts={"type": "ext4", "device": device})
    move.source, move.copy = move.directories[0] = disks[0].path, disks[1].path
    yield disks[1]
    for disk in disks:
        disk.remove()


def describe(top: Path) -> dict[str, object]:
    """Return everything that a copy must preserve, for the directory and each file in it."""
    found: dict[str, object] = {}
    for path in (top, *top.rglob("*")):
        status = path.lstat()
        keys = os.listxattr(path, follow_symlinks=False)
        content: object = path.readlink() if path.is_symlink() else status.st_rdev
        if stat.S_ISREG(status.st_mode):
            is_small = status.st_blocks * 512 < 2 * MB
            content = (hashlib.sha1(path.read_bytes()).hexdigest(), status.st_nlink, is_small)
        found[str(path.relative_to(top))] = (
            (oct(status.st_mode), status.st_uid, status.st_gid, status.st_mtime_ns),
            {key: os.getxattr(path, key, follow_symlinks=False) for key in keys},
            content,
        )
    return found


def assert_identical(move: Move) -> None:
    for source, copy in move.directories:
        assert describe(copy) == describe(source)


def shell(script: str, directory: Path) -> None:
    subprocess.run(["sh", "-ec", script], cwd=directory, check=True)


async def until_settled(directory: Path) -> None:
    """Wait until the files are old enough for a pass to trust their ctime."""
    newest = max(path.stat().st_ctime for path in directory.iterdir())
    await until(lambda: time.time() > newest + 1.1)


def overwrite(path: Path, content: bytes, mtime_ns: int = TIME_NS) -> None:
    with open(os.open(path, os.O_WRONLY | os.O_CREAT), "wb") as file:
        file.write(content)
    os.utime(path, ns=(mtime_ns, mtime_ns))


async def test_no_change_hides_when_times_mislead_and_target_loses_power_afterwards(
    move: Move, copy_disk: Disk
) -> None:
    names = ("mapped", "same second", "time set back", "between live passes")
    for name in (*names, "unchanged"):
        overwrite(move.source / name, b"old")
    with (move.source / "mapped").open("r+b") as file, mmap.mmap(file.fileno(), 0) as memory:
        await move.copy_live()
        overwrite(move.source / "between live passes", b"new")
        memory[:] = b"mid"  # the page is dirty, so further writes change no time until it is synced
        await until_settled(move.source)
        await move.copy_live()
        memory[:] = b"new"
        overwrite(move.source / "same second", b"new", TIME_NS + 5)
        overwrite(move.source / "time set back", b"new")
        await move.finish()
    copy_disk.cut_power()
    copy_disk.restore_power()
    assert [name for name in names if (move.copy / name).read_bytes() != b"new"] == []
    assert move.progress[-1] == CopyProgress(9, 9)
    assert_identical(move)


async def test_final_pass_succeeds_when_blocks_of_a_file_have_changed_places(move: Move) -> None:
    generator = random.Random(0)
    pages = [generator.randbytes(8192) for _ in range(20)] * 20
    (move.source / "table").write_bytes(b"".join(pages))
    await move.copy_live()
    generator.shuffle(pages)
    (move.source / "table").write_bytes(b"".join(pages))
    await move.finish()
    assert_identical(move)


@pytest.mark.usefixtures("copy_disk")
async def test_live_pass_fails_with_no_space_when_target_fills_up(move: Move) -> None:
    (move.source / "table").write_bytes(random.Random(0).randbytes(9 * MB))
    with pytest.raises(VolumeFailed) as raised:
        await move.copy_live()
    assert raised.value.failure.code is FailureCode.NO_SPACE


async def test_odd_files_arrive_and_links_lead_nowhere(move: Move, tmp_path: Path) -> None:
    source, outside, logs = move.source, tmp_path / "outside", move.names[1]
    outside.mkdir()
    (outside / "secret").write_text("of the host")
    shell(
        f"""echo x >f; ln f hard; chown 999:998 . f; chmod 700 .; mkfifo pipe; mknod disk b 8 0
        truncate -s 16M sparse; echo x >>sparse; mkdir -m 2775 group; echo x >prog; chmod 4755 prog
        mkdir -p was-directory/full; echo x >closed; chmod 0 closed; echo x >gone
        ln -s {outside} trap; ln -s {outside}/secret file; ln -s ../{logs} neighbour""",
        source,
    )
    for name in ODD_NAMES:
        (source / name).write_text("old")
    os.setxattr(source / "f", "user.a", b"b")
    os.setxattr(source / "f", "system.posix_acl_access", ACL)
    os.setxattr(source / "prog", "security.capability", CAPABILITY)
    with socket.socket(socket.AF_UNIX) as listener, contextlib.chdir(source):
        listener.bind("socket")
    await move.copy_live()
    assert_identical(move)
    shell(
        """rm -r trap file hard gone neighbour was-directory; echo other >hard; echo x >was-directory
        mkdir trap neighbour; for name in trap/secret file neighbour/new; do echo planted >$name; done
        chown 5:6 .; chmod 1750 .""",
        source,
    )
    for name in ODD_NAMES:
        overwrite(source / name, b"new", (source / name).stat().st_mtime_ns)
    await move.finish()
    assert_identical(move)
    assert (outside / "secret").read_text() == "of the host"


async def test_final_pass_sends_only_changed_blocks_when_cluster_is_insecure(
    rig: DockerRig, tmp_path: Path
) -> None:
    async with started_move(rig, tmp_path, has_tls=False) as move:
        (move.source / "table").write_bytes(random.Random(0).randbytes(8 * MB))
        assert 8 * MB <= await move.transfer.measure() < 9 * MB
        assert await move.copy_live() == 8 * MB
        inode, move.wire.carried_bytes = (move.copy / "table").stat().st_ino, 0
        overwrite(move.source / "table", b"new" + bytes(20_000))
        await move.finish()
        assert_identical(move)
        assert move.wire.carried_bytes < MB
        assert (move.copy / "table").stat().st_ino == inode
        move.machine.do(AdvanceVolumeOperation(move.request.id, OperationStep.DONE))
        await until(lambda: not rig.containers())
        assert not move.serving.is_serving(move.request.id)


async def test_source_serves_only_the_target_of_an_active_move(move: Move) -> None:
    for node, request, message in (
        (move.node(OTHER), move.request, "no matching move"),  # claims to be the target
        (move.node(OTHER), move.claiming(OTHER), "no matching move"),
        (move.node(TARGET, Authority()), move.request, "connect"),
    ):
        with pytest.raises(VolumeFailed, match=message):
            await node.receive(request).measure()
    failure = VolumeFailure(FailureCode.CANCELLED)
    move.machine.do(AdvanceVolumeOperation(move.request.id, OperationStep.FAILED, failure))
    with pytest.raises(VolumeFailed, match="no matching move"):
        await move.transfer.measure()
    assert move.rig.containers() == []


def start_writer(move: Move) -> None:
    """Start a container that mounts the second volume without the worker's knowledge."""
    client = move.rig.client
    host_config = client.create_host_config(binds=[f"{move.names[1]}:/data"], network_mode="none")
    labels = {"cube.cluster": move.rig.cluster_id}
    client.start(
        client.create_container(IMAGE, ["sleep", "600"], labels=labels, host_config=host_config)
    )


@pytest.mark.parametrize("obstacle", ["not holding", "task not stopped", "other container"])
async def test_final_pass_fails_without_copying_when_volume_may_be_in_use(
    move: Move, monkeypatch: pytest.MonkeyPatch, obstacle: str
) -> None:
    monkeypatch.setattr(transfer, "STOP_MARGIN_MS", 300)
    (move.source / "file").write_text("x")
    if obstacle != "not holding":
        move.hold()
    if obstacle != "task not stopped":
        move.is_held.set()
    if obstacle == "other container":
        start_writer(move)
    with pytest.raises(VolumeFailed, match="still in use"):
        await move.copy_final()
    assert list(move.copy.iterdir()) == []


async def test_final_pass_fails_when_container_starts_during_it(
    move: Move, monkeypatch: pytest.MonkeyPatch
) -> None:
    call = MirrorProcess.call

    async def start_and_call(mirror: MirrorProcess, *command: object, **options: Any) -> Any:
        if command == ("live_pass",):
            start_writer(move)
        return await call(mirror, *command, **options)

    monkeypatch.setattr(MirrorProcess, "call", start_and_call)
    with pytest.raises(VolumeFailed, match="in use during the final pass"):
        await move.finish()


@pytest.mark.parametrize("goes_silent", [False, True], ids=["cut", "silent"])
async def test_both_nodes_remove_their_tools_when_link_breaks_during_pass(
    move: Move, monkeypatch: pytest.MonkeyPatch, goes_silent: bool
) -> None:
    (move.source / "table").write_bytes(random.Random(0).randbytes(4 * MB))
    move.wire.limit_bytes, move.wire.goes_silent = MB, goes_silent
    copying = asyncio.create_task(move.copy_live())
    await until(lambda: move.wire.carried_bytes > MB)
    if goes_silent:
        monkeypatch.setattr(transfer_link, "SILENCE_MAX_S", 0.1)
    with pytest.raises(VolumeFailed) as raised:
        await copying
    assert raised.value.failure.code is FailureCode.TRANSFER
    await until(lambda: not move.rig.containers())


async def test_cancelled_pass_removes_tools_when_bandwidth_limit_keeps_it_from_finishing(
    move: Move,
) -> None:
    move.machine.do(c.ChangeSettings(volumes=VolumeSettings(bandwidth_bytes_per_s=32 << 10)))
    (move.source / "table").write_bytes(random.Random(0).randbytes(16 * MB))  # takes 8 minutes
    await move.transfer.measure()
    copying = asyncio.create_task(move.copy_live())
    await until(lambda: len({one.done_bytes for one in move.progress}) > 3 or copying.done())
    assert move.progress[-1].done_bytes < 4 * MB
    copying.cancel()
    with pytest.raises(asyncio.CancelledError):
        await copying
    await until(lambda: not move.rig.containers())
