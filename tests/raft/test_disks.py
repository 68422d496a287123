"""Tests that a power cut can hit only its own disk. A recorder replaces the ioctl in all of them."""

import fcntl
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.raft.disks import Disk, ForeignFileSystem, directory_for_disks

pytestmark = [pytest.mark.root, pytest.mark.needs("mkfs.ext4", "mount", "umount")]


@pytest.fixture(autouse=True)
def devices_shut_down(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    devices: list[int] = []
    monkeypatch.setattr(fcntl, "ioctl", lambda fd, *_: devices.append(os.fstat(fd).st_dev))
    return devices


@pytest.fixture
def directory() -> Iterator[Path]:
    with directory_for_disks() as made:
        yield made


def test_power_cut_shuts_down_the_disks_own_device(
    directory: Path, devices_shut_down: list[int]
) -> None:
    disk = Disk(directory / "disk", 8)
    disk.cut_power()
    assert devices_shut_down == [disk.path.stat().st_dev] != [directory.stat().st_dev]


def test_power_cut_is_refused_if_the_disk_is_not_mounted(
    directory: Path, devices_shut_down: list[int]
) -> None:
    disk = Disk(directory / "disk", 8)
    subprocess.run(["umount", disk.path], check=True)
    with pytest.raises(ForeignFileSystem):
        disk.cut_power()
    assert not devices_shut_down


@pytest.mark.parametrize(
    ("source", "target"),
    [("home", "home"), ("plain", "home/disk"), ("other", "home/disk")],
    ids=["its parent, as by dockerd", "a plain directory", "another loop device"],
)
def test_power_cut_is_refused_if_a_bind_mount_hides_the_disk(
    directory: Path, devices_shut_down: list[int], source: str, target: str
) -> None:
    disk = Disk(directory / "home/disk", 8)
    Disk(directory / "other", 8)
    (directory / "plain").mkdir()
    subprocess.run(["mount", "--bind", directory / source, directory / target], check=True)
    try:
        with pytest.raises(ForeignFileSystem):
            disk.cut_power()
    finally:
        subprocess.run(["umount", directory / target], check=True)
    assert not devices_shut_down
