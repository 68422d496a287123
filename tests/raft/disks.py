"""Sparse ext4 file systems on loop devices that can simulate a power cut. Requires root.

A power cut uses ext4's shutdown ioctl: no further writes reach the disk, and all data and metadata
that were not synced are lost. On the wrong descriptor it would end this machine, so only
`_shut_down` may make that call.
"""

import contextlib
import fcntl
import os
import shutil
import struct
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from tests.support.programs import why_missing

_EXT4_IOC_SHUTDOWN = 0x8004587D
_NO_LOG_FLUSH = 2  # also discard journal records that have not reached the disk
# The long commit interval prevents automatic writeback, so only synced data survives.
_MOUNT_OPTIONS = "loop,commit=600,noinit_itable"
_LAZY_FORMAT = "lazy_itable_init=1,lazy_journal_init=1"  # a sparse file is all zeros already
HOST_DISK_MB = 32_768  # for a whole host; only what it writes takes room


class ForeignFileSystem(Exception):
    """A power cut was refused, because it would have hit a file system other than the disk's."""


class Disk:
    def __init__(self, path: Path, megabytes: int = 64, image: Path | None = None) -> None:
        """Create the file system and mount it at `path`. By default, its image is beside that."""
        self.path = path
        self._image = image or path.with_suffix(".img")
        path.mkdir(parents=True, exist_ok=True)
        with self._image.open("wb") as file:
            file.truncate(megabytes << 20)
        _run("mkfs.ext4", "-q", "-E", _LAZY_FORMAT, str(self._image))
        self._mount()

    def _mount(self) -> None:
        _run("mount", "-o", _MOUNT_OPTIONS, str(self._image), str(self.path))

    def cut_power(self) -> None:
        """Discard all unsynced data and make every further write fail."""
        fd = os.open(self.path, os.O_RDONLY)
        try:
            _shut_down(fd, self._image)
        finally:
            os.close(fd)

    def flush(self) -> None:
        """Write out everything, as if the disk had been idle for a minute."""
        _run("sync", "--file-system", str(self.path))

    def restore_power(self) -> None:
        """Remount the disk with the data that survived the power cut, and no mounts below it."""
        self._unmount()
        if _run("losetup", "--associated", str(self._image)):
            # A container that started in the meantime may still hold the old mount. Remounting the
            # original image would then return the file system that was shut down.
            copy = self._image.with_suffix(".copy")
            _run("cp", "--sparse=always", str(self._image), str(copy))
            copy.rename(self._image)
        self._mount()

    def _unmount(self) -> None:
        """Unmount the disk, unless it has already gone with a disk above it."""
        subprocess.run(["umount", "-l", str(self.path)], check=False, capture_output=True)

    def remove(self) -> None:
        self._unmount()
        self._image.unlink(missing_ok=True)
        shutil.rmtree(self.path, ignore_errors=True)


def _shut_down(fd: int, image: Path) -> None:
    """Shut down the descriptor's file system, but only if that is on a loop device for `image`.

    A path proves nothing, because its mount may be gone or hidden by another one.
    """
    device = os.fstat(fd).st_dev
    number = f"{os.major(device)}:{os.minor(device)}"
    try:
        backing_file = Path(f"/sys/dev/block/{number}/loop/backing_file").read_text()
    except OSError:
        raise ForeignFileSystem(f"device {number} is not a loop device") from None
    if backing_file != f"{image.resolve()}\n":
        raise ForeignFileSystem(f"device {number} holds {backing_file.strip()}, not {image}")
    fcntl.ioctl(fd, _EXT4_IOC_SHUTDOWN, struct.pack("I", _NO_LOG_FLUSH))


def why_unavailable(directory: Path) -> str:
    """Return the reason why this machine cannot simulate power cuts, or "" if it can."""
    if os.geteuid() != 0:
        return "needs root, to mount disks that can lose power"
    if reason := why_missing("mkfs.ext4", "mount", "umount"):
        return reason
    disk: Disk | None = None
    try:
        disk = Disk(directory / "probe", 8)
        disk.cut_power()
        disk.restore_power()
    except (OSError, subprocess.CalledProcessError) as error:
        return f"loop disks or ext4's shutdown do not work here: {error}"
    finally:
        if disk is not None:
            disk.remove()
    return ""


@contextlib.contextmanager
def directory_for_disks() -> Iterator[Path]:
    """Yield a temporary directory for disks, and unmount the disks afterwards.

    pytest's `tmp_path` is unsuitable because its cleanup fails on a disk that is still mounted.
    """
    path = Path(tempfile.mkdtemp(prefix="cube-disks-"))
    try:
        yield path
    finally:
        for mounted in reversed(sorted(path.glob("**/*"))):
            if mounted.is_mount():
                subprocess.run(["umount", "-l", str(mounted)], check=False, capture_output=True)
        shutil.rmtree(path, ignore_errors=True)


def _run(*command: str) -> bytes:
    return subprocess.run(command, check=True, capture_output=True).stdout
