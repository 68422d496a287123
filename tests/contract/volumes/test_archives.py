"""Tests for packing and unpacking volumes with the real tar. Python's tarfile is the reference."""

import io
import os
import tarfile
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from cube.model.errors import VolumeFailed
from cube.model.storage.operations import FailureCode, VolumeFailure
from cube.volumes.adapters import toolbox_image
from cube.volumes.adapters.archives import pack, unpack
from tests.contract.volumes.backup_rig import BackupRig, describe, plant_odd_files
from tests.support.programs import find_program

pytestmark = [pytest.mark.root, pytest.mark.docker]

HOLE_BYTES = 64 << 20
BLOCK = 512


def archive(*members: tuple[str, bytes, str]) -> bytes:
    """Return an archive of (name, type, link target). Each regular file takes two blocks."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w", format=tarfile.USTAR_FORMAT) as tar:
        for name, type_, target in members:
            info = tarfile.TarInfo(name)
            info.type, info.linkname, info.uid, info.gid = type_, target, 472, 473
            info.size = 4 if info.isreg() else 0
            tar.addfile(info, io.BytesIO(b"rows"))
    return buffer.getvalue()


def file(name: str) -> tuple[str, bytes, str]:
    return name, tarfile.REGTYPE, ""


async def fill(node: BackupRig, data: bytes) -> Path:
    async def chunks() -> AsyncIterator[bytes]:
        yield data

    volume = await node.new_volume()
    await unpack(node.toolbox, volume, chunks())
    return node.path(volume)


async def test_packed_and_unpacked_volume_keeps_every_property_of_its_files(
    node: BackupRig,
) -> None:
    volume = await node.new_volume()
    root = node.path(volume)
    (root / "holes").write_bytes(b"start")
    os.truncate(root / "holes", HOLE_BYTES)
    plant_odd_files(root)
    async with pack(node.toolbox, volume) as chunks:
        data = b"".join([chunk async for chunk in chunks])
    times = root.stat()
    (root / "device").unlink()  # the one thing that an archive must not have
    os.utime(root, ns=(times.st_atime_ns, times.st_mtime_ns))

    assert len(data) < HOLE_BYTES / 100
    with tarfile.open(fileobj=io.BytesIO(data)) as tar:
        secret = tar.getmember("./private/data")
        assert (secret.uid, secret.gid, secret.mode) == (70, 71, 0o4750)
        assert tar.getmember("./holes").size == HOLE_BYTES
    copy = await fill(node, data)
    assert describe(copy) == describe(root)
    assert (copy / "holes").stat().st_blocks * BLOCK < HOLE_BYTES / 100


async def test_archive_without_a_top_directory_gives_the_volume_to_its_files_owner(
    node: BackupRig,
) -> None:
    root = await fill(node, archive(file("a")) + archive(file("appended")))
    assert sorted(path.name for path in root.iterdir()) == ["a", "appended"]
    assert (root.stat().st_uid, root.stat().st_gid, root.stat().st_mode & 0o7777) == (
        472,
        473,
        0o755,
    )


TWO = archive(file("a"), file("b"))
BAD = {
    "cut_in_a_file": (TWO[: BLOCK + 2], "Unexpected EOF"),
    "cut_between_files": (TWO[: 2 * BLOCK], ""),
    "cut_in_a_header": (TWO[: 2 * BLOCK + 100], ""),
    "cut_second_archive": (TWO + TWO[: 2 * BLOCK], ""),
    "zeroed_header": (TWO[: 2 * BLOCK] + bytes(BLOCK) + TWO[3 * BLOCK :], "Skipping"),
    "no_files": (archive(), "it contains no files"),
    "not_an_archive": (b"select 1;\n" * 500_000, "does not look like a tar archive"),
    "parent": (archive(file("../out")), "points outside"),
    "absolute": (archive(file("/tmp/out")), "points outside"),
    "hard_link_out": (archive(("twin", tarfile.LNKTYPE, "../../bin/sh")), "points outside"),
    "write_through_link": (archive(("ln", tarfile.SYMTYPE, "/tmp"), file("ln/out")), "ln/out"),
    "device": (archive(("disk", tarfile.BLKTYPE, "")), "disk is a device file"),
}


@pytest.mark.parametrize("case", BAD)
async def test_bad_archive_is_rejected_with_its_reason(node: BackupRig, case: str) -> None:
    data, reason = BAD[case]
    with pytest.raises(VolumeFailed) as raised:
        await fill(node, data)
    failure = raised.value.failure
    assert failure.code is FailureCode.BAD_ARCHIVE
    assert reason in failure.detail if reason else not failure.detail


async def test_host_with_another_tar_is_told_to_install_gnu_tar(
    node: BackupRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    real, busybox = toolbox_image.find_program, find_program("busybox")
    monkeypatch.setattr(
        toolbox_image,
        "find_program",
        lambda name: Path(str(busybox)) if name == "tar" else real(name),
    )
    with pytest.raises(VolumeFailed) as raised:
        await fill(node, TWO)
    assert raised.value.failure == VolumeFailure(FailureCode.NO_TOOLS, "GNU tar")
