"""A simulated disk, with the parts of `os` and `pathlib` that Raft's storage code uses.

A sync takes virtual time, so a crash can interrupt it. After a power cut, each unsynced sector has
either its old or its new content, and each directory keeps only the first few of its unsynced
changes. Creating a directory is durable at once, and synced data is never damaged.
"""

import errno
import fnmatch
import os
import posixpath
from collections import defaultdict
from collections.abc import Callable
from types import SimpleNamespace
from typing import Self

from tests.raft.simulation.scheduler import Scheduler

# Real sectors are larger, but so are real entries. This size tears most batches.
SECTOR_BYTES = 64


class Inode:
    def __init__(self) -> None:
        self.data = bytearray()
        self.synced = b""


# An atomic change to a directory. It maps paths to their new files, or to None if they are deleted.
Change = dict[str, Inode | None]


class Disk:
    """The files of one host. While `is_full` is set, every write fails."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.scheduler = scheduler
        self.files: dict[str, Inode] = {}
        self.is_full = False
        self.sync_s = 0.002  # the mean duration of a sync
        self.on_sync: Callable[[float], None] = lambda _duration_s: None
        self._synced_files: Change = {}
        self._unsynced: defaultdict[str, list[Change]] = defaultdict(list)

    def find(self, path: str) -> Inode:
        if path not in self.files:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", path)
        return self.files[path]

    def change(self, directory: str, change: Change) -> None:
        self._unsynced[directory].append(change)
        self.files = _existing({**self.files, **change})

    def sync(self, descriptor: Descriptor) -> None:
        duration_s = self.scheduler.rng.expovariate(1 / self.sync_s)
        self.on_sync(duration_s)
        self.scheduler.current.sleep(duration_s)
        descriptor.inode.synced = bytes(descriptor.inode.data)
        for change in self._unsynced.pop(descriptor.path.text, ()):
            self._synced_files |= change

    def cut_power(self) -> None:
        """Lose all unsynced data, or a random part of it."""
        rng = self.scheduler.rng
        for changes in self._unsynced.values():
            for change in changes[: rng.randint(0, len(changes))]:
                self._synced_files |= change
        self._unsynced.clear()
        self.files = _existing(self._synced_files)
        for inode in self.files.values():
            if inode.data != inode.synced:
                self._tear(inode, kept=rng.choice((0.0, 0.5, 0.9)))

    def _tear(self, inode: Inode, kept: float) -> None:
        rng = self.scheduler.rng
        size = len(inode.data if rng.random() < kept else inode.synced)
        data = bytearray(inode.synced[:size].ljust(size, b"\0"))
        for start in range(0, min(size, len(inode.data)), SECTOR_BYTES):
            if rng.random() < kept:
                sector = inode.data[start : min(size, start + SECTOR_BYTES)]
                data[start : start + len(sector)] = sector
        inode.data, inode.synced = data, bytes(data)


def _existing(files: Change) -> dict[str, Inode]:
    return {path: inode for path, inode in files.items() if inode is not None}


class Path:
    """A simulated pathlib.Path, which knows its disk."""

    def __init__(self, disk: Disk, text: str) -> None:
        self.disk = disk
        self.text = text
        self.directory, _, self.name = text.rpartition("/")

    def __truediv__(self, name: str) -> Path:
        return Path(self.disk, f"{self.text}/{name}")

    def __lt__(self, other: Path) -> bool:
        return self.text < other.text

    def __str__(self) -> str:
        return self.text

    @property
    def parent(self) -> Path:
        return Path(self.disk, self.directory)

    @property
    def stem(self) -> str:
        return posixpath.splitext(self.name)[0]

    def with_name(self, name: str) -> Path:
        return self.parent / name

    def with_suffix(self, suffix: str) -> Path:
        return self.with_name(self.stem + suffix)

    def mkdir(self, **_options: object) -> None:
        """Do nothing, because every directory exists."""

    def exists(self) -> bool:
        return self.text in self.disk.files

    def glob(self, pattern: str) -> list[Path]:
        found = fnmatch.filter(self.disk.files, f"{self.text}/{pattern}")
        return [Path(self.disk, text) for text in found]

    def read_bytes(self) -> bytes:
        return bytes(self.disk.find(self.text).data)

    def unlink(self, *, missing_ok: bool = False) -> None:
        if self.exists() or not missing_ok:
            self.disk.find(self.text)
            self.disk.change(self.directory, {self.text: None})

    def open(self, mode: str, buffering: int = -1) -> File:
        if mode == "rb":
            self.disk.find(self.text)
        return File(_open(self, os.O_CREAT | os.O_TRUNC if mode == "wb" else 0), mode)


class Descriptor(int):
    """A file descriptor, which carries its file so that no table of open files is needed."""

    path: Path
    inode: Inode


class File:
    """A simulated binary file object, without a buffer."""

    def __init__(self, descriptor: Descriptor, _mode: str) -> None:
        self._descriptor = descriptor
        self._offset = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def read(self, size: int = 1 << 40) -> bytes:
        data = _pread(self._descriptor, size, self._offset)
        self._offset += len(data)
        return data

    def write(self, data: bytes) -> int:
        self._offset += _pwrite(self._descriptor, data, self._offset)
        return len(data)

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> None:
        self._offset = offset + (self._offset if whence == os.SEEK_CUR else 0)

    def tell(self) -> int:
        return self._offset

    def fileno(self) -> Descriptor:
        return self._descriptor

    def close(self) -> None:
        """Do nothing, because there is no buffer."""

    flush = close


def _open(path: Path, flags: int, _mode: int = 0) -> Descriptor:
    """Open a file. Without O_CREAT, a path that names no file is taken to be a directory."""
    descriptor = Descriptor(3)
    descriptor.path = path
    descriptor.inode = path.disk.files.get(path.text) or Inode()
    if flags & os.O_CREAT and not path.exists():
        path.disk.change(path.directory, {path.text: descriptor.inode})
    if flags & os.O_TRUNC:
        descriptor.inode.data.clear()
    return descriptor


def _pread(descriptor: Descriptor, size: int, offset: int) -> bytes:
    return bytes(descriptor.inode.data[offset : offset + size])


def _pwrite(descriptor: Descriptor, data: bytes, offset: int) -> int:
    if descriptor.path.disk.is_full:
        raise OSError(errno.ENOSPC, "No space left on device")
    content = descriptor.inode.data
    if offset > len(content):
        content += bytes(offset - len(content))
    content[offset : offset + len(data)] = data
    return len(data)


def _ftruncate(descriptor: Descriptor, size: int) -> None:
    del descriptor.inode.data[size:]


def _rename(source: Path, target: Path) -> None:
    inode = source.disk.find(source.text)
    source.disk.change(source.directory, {source.text: None, target.text: inode})


def _fsync(descriptor: Descriptor) -> None:
    descriptor.path.disk.sync(descriptor)


def simulated_os(scheduler: Scheduler) -> SimpleNamespace:
    """Return a replacement for the module `os`. Functions that it lacks raise AttributeError."""
    return SimpleNamespace(
        **{name: getattr(os, name) for name in _CONSTANTS},
        open=_open,
        close=lambda _descriptor: None,
        dup=lambda descriptor: descriptor,
        fchmod=lambda _descriptor, _mode: None,
        fstat=lambda descriptor: SimpleNamespace(st_size=len(descriptor.inode.data)),
        pread=_pread,
        pwrite=_pwrite,
        ftruncate=_ftruncate,
        rename=_rename,
        replace=_rename,
        fsync=_fsync,
        fdatasync=_fsync,
        urandom=scheduler.rng.randbytes,
    )


_CONSTANTS = [name for name in vars(os) if name.startswith(("O_", "SEEK_"))]
