"""Crash-safe storage for small files, using write, fsync and rename."""

import contextlib
import fcntl
import os
from pathlib import Path

from cube.model.errors import Unavailable
from cube.model.paths import LOCK_FILE

FILE_BYTES_MAX = 16 << 20  # a larger file is assumed to be corrupt


def sync_path(path: Path) -> None:
    """Flush a file or directory to disk, so it survives a power failure. May raise OSError."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def sync_directory(directory: Path) -> None:
    """Flush a directory's entries, and its own entry in its parent. May raise OSError.

    Call this before relying on files that an earlier process wrote. If it was killed between a
    rename and the sync that follows, the file is visible but a power failure can still undo it.
    """
    sync_path(directory)
    # The parent may be unreadable, or on a read-only file system that cannot be synced.
    with contextlib.suppress(OSError):
        sync_path(directory.parent)


def write_atomically(
    path: Path, data: bytes, mode: int = 0o600, owner: tuple[int, int] | None = None
) -> None:
    """Replace `path` durably, so that a crash leaves either the old or the new content.

    `owner` is a user id and a group id. Other accounts must not have write access to the directory.
    May raise OSError.
    """
    new = path.with_name(path.name + ".new")
    # the temporary file may be left over from a crash, or may be a symlink
    new.unlink(missing_ok=True)
    fd = os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    with open(fd, "wb") as file:
        if owner is not None:
            os.fchown(fd, *owner)
        os.fchmod(fd, mode)
        file.write(data)
        file.flush()
        os.fsync(fd)
    os.replace(new, path)
    sync_path(path.parent)


class FileDisk:
    """A ports.disk.Disk backed by a directory with mode 0700.

    A lock ensures that only one process uses the directory at a time.
    """

    def __init__(self, directory: Path) -> None:
        """Create, lock and sync the directory. Raise Unavailable if another agent holds the lock."""
        self._directory = directory
        try:
            self._make_directory(directory)
            self._lock = os.open(
                directory / LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600
            )
        except OSError as error:
            raise Unavailable(f"cannot use data directory {directory}: {error.strerror}") from error
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(self._lock)
            raise Unavailable(f"another agent is using data directory {directory}") from None
        try:
            sync_directory(directory)
        except OSError as error:
            os.close(self._lock)
            raise Unavailable(f"cannot sync {directory}: {error.strerror}") from error

    def close(self) -> None:
        os.close(self._lock)

    def path(self, name: str) -> Path:
        assert not name.startswith("/"), name
        assert ".." not in Path(name).parts, name
        return self._directory / name

    def read(self, name: str) -> bytes | None:
        try:
            with open(self.path(name), "rb") as file:
                data = file.read(FILE_BYTES_MAX + 1)
        except FileNotFoundError:
            return None
        except OSError as error:
            raise Unavailable(f"cannot read {self.path(name)}: {error.strerror}") from error
        if len(data) > FILE_BYTES_MAX:
            raise Unavailable(f"{self.path(name)} is larger than {FILE_BYTES_MAX} bytes")
        return data

    def replace(self, name: str, data: bytes) -> None:
        path = self.path(name)
        if len(data) > FILE_BYTES_MAX:
            raise Unavailable(
                f"cannot write {path}: {len(data)} bytes is larger than the limit of {FILE_BYTES_MAX}"
            )
        try:
            self._make_directory(path.parent)
            write_atomically(path, data)
        except OSError as error:
            raise Unavailable(f"cannot write {path}: {error.strerror}") from error

    def delete(self, name: str) -> None:
        path = self.path(name)
        try:
            os.unlink(path)
            sync_path(path.parent)
        except FileNotFoundError:
            pass
        except OSError as error:
            raise Unavailable(f"cannot delete {path}: {error.strerror}") from error

    def _make_directory(self, directory: Path, mode: int = 0o700) -> None:
        """Create a directory and its parents durably."""
        if not directory.is_dir():
            self._make_directory(directory.parent, 0o777)
            directory.mkdir(mode=mode, exist_ok=True)
            # Syncing can fail because the parent directory may be writable but not readable.
            with contextlib.suppress(PermissionError):
                sync_path(directory.parent)
