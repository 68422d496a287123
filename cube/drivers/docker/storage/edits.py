"""Find out whether tasks have changed the files that were copied into a volume.

Tasks control these directories, so no link is followed and only regular files are opened. Files are
read again only if their metadata has changed. The functions block.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Collection, Iterator

import docker.errors

from cube.drivers.docker.engine.engine import Client
from cube.model.job import MOUNTS_MAX
from cube.model.storage.copies import (
    FILE_BYTES_MAX,
    MANIFEST,
    MANIFEST_BYTES_MAX,
    digest_of,
    parse_manifest,
)

ENTRIES_MAX = 4 * MOUNTS_MAX  # the copies and their directories; a volume with more has changed
DEPTH_MAX = 16
REMEMBERED_MAX = 1024

_Stamp = tuple[str, int, int, int]  # a file's path, inode, size and change time


class EditFinder:
    """An implementation of cube.ports.volumes.VolumeInspector.unchanged_volumes."""

    def __init__(self) -> None:
        self._directories: dict[str, str] = {}
        self._results: dict[str, tuple[frozenset[_Stamp], bool]] = {}

    def unchanged(self, client: Client, names: Collection[str]) -> set[str]:
        if len(self._directories) > REMEMBERED_MAX:
            self._directories.clear()
            self._results.clear()
        found = set()
        for name in names:
            with contextlib.suppress(docker.errors.NotFound):
                if name not in self._directories:
                    self._directories[name] = client.inspect_volume(name)["Mountpoint"]
                if self.is_unchanged(self._directories[name]):
                    found.add(name)
        return found

    def is_unchanged(self, top: str) -> bool:
        """Return True if the directory can be read, and has exactly the files of its manifest."""
        try:
            os.lstat(f"{top}/{MANIFEST}")
            stamps = frozenset(stamp for stamp, _ in _files(top))
            known = self._results.get(top)
            if known is None or known[0] != stamps:
                known = self._results[top] = stamps, _matches_manifest(top)
        except OSError:
            return False
        return known[1]


def _matches_manifest(top: str) -> bool:
    copied = parse_manifest(_read(f"{top}/{MANIFEST}", None, MANIFEST_BYTES_MAX))
    present = {}
    for (path, *_), directory in _files(top):
        if path in copied:
            present[path] = digest_of(_read(os.path.basename(path), directory, FILE_BYTES_MAX))
        elif path != MANIFEST:
            return False
    return bool(copied) and present == copied


def _files(top: str) -> Iterator[tuple[_Stamp, int]]:
    """Yield everything but directories, each with its open parent. Raise OSError if there is too much."""
    count = 0

    def walk(name: str, parent: int | None, prefix: str) -> Iterator[tuple[_Stamp, int]]:
        nonlocal count
        directory = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)
        try:
            with os.scandir(directory) as entries:
                for entry in entries:
                    count += 1
                    if count > ENTRIES_MAX or prefix.count("/") > DEPTH_MAX:
                        raise OSError("too many files")
                    info, path = entry.stat(follow_symlinks=False), prefix + entry.name
                    if stat.S_ISDIR(info.st_mode):
                        yield from walk(entry.name, directory, f"{path}/")
                    else:
                        yield (path, info.st_ino, info.st_size, info.st_ctime_ns), directory
        finally:
            os.close(directory)

    return walk(top, None, "")


def _read(name: str, directory: int | None, bytes_max: int) -> bytes:
    """Return the start of a regular file, or raise OSError. Opening a device could have effects."""
    handle = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=directory)
    try:
        if not stat.S_ISREG(os.fstat(handle).st_mode):
            raise OSError("not a regular file")
        with open(f"/proc/self/fd/{handle}", "rb") as file:
            return file.read(bytes_max + 1)
    finally:
        os.close(handle)
