"""Find out whether tasks have changed the files that were copied into a volume.

Tasks control these directories, so no link is followed and only regular files are opened. Files are
read again only if their metadata has changed. The functions block.
"""

import contextlib
import hashlib
import math
import os
import stat
import time
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from typing import BinaryIO

import docker.errors

from cube.data.specs.project_files import (
    DIRECTORY_MARK,
    KEPT,
    MANIFEST,
    MANIFEST_BYTES_MAX,
    link_mark,
    parse_manifest,
)
from cube.drivers.docker.engine.engine import Client

SPARE_ENTRIES = 256  # directories besides the manifest's; a volume with more has changed
DEPTH_MAX = 64
REMEMBERED_MAX = 1024
HASHED_BYTES_MAX = 1 << 30  # a larger file counts as changed
HASHING_S_MAX = 5.0  # per look, which must end before the engine seems hung; the next one goes on
# While the same tasks run, a large volume is examined less often: every 100 s for 5,000 files.
REST_PER_ENTRY_S = 0.02

_Stamp = tuple[str, int, int, int]  # a file's path, inode, size and change time


@dataclass
class _Known:
    """The marks in one version of a volume's manifest, and what has been found out about them."""

    manifest: _Stamp
    marks: dict[str, str | None]
    entries: int
    found: dict[str, tuple[_Stamp, str]] = field(default_factory=dict)
    is_unchanged: bool = False
    running: object = None
    valid_until_s: float = 0.0


class EditFinder:
    """An implementation of cube.ports.volumes.VolumeInspector.unchanged_volumes."""

    def __init__(self) -> None:
        self._directories: dict[str, str] = {}
        self._known: dict[str, _Known] = {}

    def unchanged(self, client: Client, names: Collection[str], running: object) -> set[str]:
        """Return the unchanged volumes. `running` must differ once a task has started or ended."""
        if len(self._directories) > REMEMBERED_MAX:
            self._directories.clear()
            self._known.clear()
        found = set()
        until_s = time.monotonic() + HASHING_S_MAX
        for name in names:
            with contextlib.suppress(docker.errors.NotFound):
                if name not in self._directories:
                    self._directories[name] = client.inspect_volume(name)["Mountpoint"]
                if self.is_unchanged(self._directories[name], running, until_s):
                    found.add(name)
        return found

    def is_unchanged(self, top: str, running: object = None, until_s: float = math.inf) -> bool:
        """Return True if the directory can be read, and has exactly the files of its manifest."""
        try:
            known = self._manifest(top)
            if running != known.running or time.monotonic() >= known.valid_until_s:
                known.is_unchanged = False
                known.valid_until_s = 0.0
                known.is_unchanged = _matches(top, known, until_s)
                known.running = running
                if known.entries > SPARE_ENTRIES:
                    known.valid_until_s = time.monotonic() + REST_PER_ENTRY_S * known.entries
        except OSError:
            return False
        return known.is_unchanged

    def _manifest(self, top: str) -> _Known:
        info = os.lstat(f"{top}/{MANIFEST}")
        stamp = MANIFEST, info.st_ino, info.st_size, info.st_ctime_ns
        known = self._known.get(top)
        if known is None or known.manifest != stamp:
            with _open(f"{top}/{MANIFEST}", None) as file:
                records = parse_manifest(file.read(MANIFEST_BYTES_MAX))
            # A new copy would lack the kept files, so they count as changes.
            marks = {
                name: None if record.status == KEPT else record.mark
                for name, record in records.items()
                if record.mark != DIRECTORY_MARK
            }
            known = self._known[top] = _Known(stamp, marks, len(records))
        return known


def _matches(top: str, known: _Known, until_s: float) -> bool:
    count = 0
    for stamp, directory in _files(top, known.entries + SPARE_ENTRIES):
        path = stamp[0]
        if path == MANIFEST:
            continue
        if path not in known.marks or stamp[2] > HASHED_BYTES_MAX:
            return False
        if path not in known.found or known.found[path][0] != stamp:
            if time.monotonic() > until_s:
                raise TimeoutError
            known.found[path] = stamp, _mark(os.path.basename(path), directory)
        if known.found[path][1] != known.marks[path]:
            return False
        count += 1
    return 0 < count == len(known.marks)


def _mark(name: str, directory: int) -> str:
    with contextlib.suppress(OSError):
        return link_mark(os.readlink(name, dir_fd=directory))
    digest = hashlib.sha256()
    with _open(name, directory) as file:
        while file.tell() <= HASHED_BYTES_MAX and (piece := file.read(1 << 20)):
            digest.update(piece)
    return digest.hexdigest()


def _files(top: str, entries_max: int) -> Iterator[tuple[_Stamp, int]]:
    """Yield everything but directories, each with its open parent. Raise OSError if there is too much."""
    count = 0

    def walk(name: str, parent: int | None, prefix: str) -> Iterator[tuple[_Stamp, int]]:
        nonlocal count
        directory = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)
        try:
            with os.scandir(directory) as entries:
                for entry in entries:
                    count += 1
                    if count > entries_max or prefix.count("/") > DEPTH_MAX:
                        raise OSError("too many files")
                    info = entry.stat(follow_symlinks=False)
                    path = prefix + entry.name
                    if stat.S_ISDIR(info.st_mode):
                        yield from walk(entry.name, directory, f"{path}/")
                    else:
                        yield (path, info.st_ino, info.st_size, info.st_ctime_ns), directory
        finally:
            os.close(directory)

    return walk(top, None, "")


def _open(name: str, directory: int | None) -> BinaryIO:
    """Open a regular file, or raise OSError. Opening a device could have effects."""
    handle = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=directory)
    try:
        if not stat.S_ISREG(os.fstat(handle).st_mode):
            raise OSError("not a regular file")
        return open(f"/proc/self/fd/{handle}", "rb")
    finally:
        os.close(handle)
