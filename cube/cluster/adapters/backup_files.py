"""An implementation of ports.backups.Backups that stores backups in a directory.

The directory is usually on another disk or host. All access to it runs on a daemon thread, one
operation at a time, so that a hung file server blocks neither the agent nor its shutdown.

Other accounts and hosts may write to the directory. Therefore no symlink is followed, only regular
files are opened, and a file counts as a backup only if it is complete and signed with the cluster
key.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import datetime
import errno
import os
import re
import secrets
import stat
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import BinaryIO, TypeVar

from cube.model.encoding.saved_state import (
    PREFIX_BYTES,
    SavedHeader,
    StreamDigest,
    check,
    check_signature,
    decode_head,
    encode_head,
    head_bytes,
    signed,
)
from cube.model.errors import BadPacket, Unavailable
from cube.model.units import format_size
from cube.ports.backups import Backup, Encode

PREFIX, SUFFIX = "cube-", ".snapshot"
# timeout per operation; backing up a large cluster state to a slow disk takes about a minute
CALL_TIMEOUT_S = 600.0
READ_BYTES = 1 << 20
# Errors that affect a single file rather than the directory or its disk.
_FILE_ERRORS = (errno.ENOENT, errno.EACCES, errno.EPERM, errno.ELOOP, errno.ENXIO, errno.EAGAIN)

T = TypeVar("T")


class BackupFiles:
    """A directory of backups named PREFIX…SUFFIX. Other files in it are left alone."""

    def __init__(
        self, directory: Path, data_dir: Path, free_min_bytes: int, cluster_key: Callable[[], bytes]
    ) -> None:
        """Initialize the backup store.

        At least `free_min_bytes` are kept free on the disk of `data_dir`, which holds the Raft log.
        `cluster_key` returns the current key. Backups signed with a former key are ignored, because
        a removed node may know that key.
        """
        self._cluster_key = cluster_key
        # the message authentication code, inode and ctime of each backup that has been verified as
        # complete
        self._verified: set[tuple[str, int, int]] = set()
        self._directory = directory
        self._data_dir = data_dir
        self._free_min_bytes = free_min_bytes
        self._working: concurrent.futures.Future[object] | None = None

    async def found(self, cluster_id: str) -> list[Backup]:
        key = self._cluster_key()
        backups = await self._call(lambda directory: self._find(directory, key))
        return [backup for backup in backups if backup.header.cluster_id == cluster_id]

    async def save(self, node: str, encode: Encode) -> Backup:
        key = self._cluster_key()
        return await self._call(lambda directory: self._save(directory, node, key, *encode()))

    async def remove(self, name: str) -> None:
        await self._call(lambda directory: _unlink(directory, name))

    async def _call(self, work: Callable[[int], T]) -> T:
        """Run `work` on a background thread, passing it a file descriptor for the directory."""
        done: concurrent.futures.Future[T] = concurrent.futures.Future()
        # Cancelling the caller must not cancel the thread's future.
        done.set_running_or_notify_cancel()

        def run() -> None:
            try:
                with _open_directory(self._directory) as directory:
                    result = work(directory)
                done.set_result(result)
            except OSError as error:
                done.set_exception(Unavailable(self._describe_error(error)))
            except BaseException as error:  # noqa: BLE001 - re-raised in the awaiting task
                done.set_exception(error)

        timeout_message = f"{self._directory} is not responding; check its disk or file server"
        if self._working is not None and not self._working.done():
            raise Unavailable(timeout_message)
        self._working = done  # type: ignore[assignment]  # only the future's done() method is used
        threading.Thread(target=run, name="cube-backup", daemon=True).start()
        try:
            async with asyncio.timeout(CALL_TIMEOUT_S):
                return await asyncio.wrap_future(done)
        except TimeoutError:
            raise Unavailable(timeout_message) from None

    def _describe_error(self, error: OSError) -> str:
        if error.errno == errno.ENOENT:
            return f"{self._directory} does not exist; create it, or mount its disk"
        if error.errno == errno.ENOTDIR:
            return (
                f"{self._directory} is not a directory, or its path has a symbolic link; "
                "set [backup] directory to the real path"
            )
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            return f"{self._directory} is full; free some space"
        if error.errno in (errno.EACCES, errno.EPERM):
            return f"the agent's user cannot read and write {self._directory}; change its owner"
        return f"cannot use {self._directory}: {(error.strerror or str(error)).lower()}"

    # Methods that run on the background thread

    def _find(self, directory: int, key: bytes) -> list[Backup]:
        backups: dict[
            str, Backup
        ] = {}  # keyed by MAC, so that copies of a backup count only once towards `keep`
        verified = set()
        for backup in list_backups(directory, key, lambda _name, _error: None):
            with contextlib.suppress(BadPacket), open_backup(directory, backup.name) as file:
                status = os.fstat(file.fileno())
                identity = backup.header.mac, status.st_ino, status.st_ctime_ns
                if identity not in self._verified:
                    _verify(file, backup.header)
                verified.add(identity)
                backups.setdefault(backup.header.mac, backup)
        self._verified = verified
        return list(backups.values())

    def _save(
        self, directory: int, node: str, key: bytes, header: SavedHeader, pieces: list[bytes]
    ) -> Backup:
        header = signed(header, key)
        _remove_partial_files(directory, node)
        self._check_free_space(directory, header.size)
        at = datetime.datetime.fromtimestamp(header.saved_at_ms / 1000, datetime.UTC)
        name = f"{PREFIX}{at:%Y%m%dT%H%M%SZ}-{node}{SUFFIX}"
        partial = f".{PREFIX}{node}.{secrets.token_hex(8)}.partial"
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        try:
            # Only the owner may read a backup, because it contains the environment of every task.
            with open(os.open(partial, flags, 0o600, dir_fd=directory), "r+b") as file:
                file.write(encode_head(header))
                file.writelines(pieces)
                file.flush()
                os.fsync(file.fileno())
                # Drop the page cache, so that the verification reads from the disk.
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                with open(file.fileno(), "rb", closefd=False) as written:
                    written.seek(0)
                    _verify(written, header)
            # The file name may already be in use if another cluster wrote a backup in the same
            # second.
            if name in os.listdir(directory):
                raise FileExistsError(errno.EEXIST, f"{name} exists")
            os.rename(partial, name, src_dir_fd=directory, dst_dir_fd=directory)
        except BadPacket as error:
            raise Unavailable(
                f"{self._directory} returned different data from what was written ({error}); check its disk"
            ) from None
        finally:
            with contextlib.suppress(OSError):
                _unlink(directory, partial)
        _sync_directory(directory)
        return Backup(name, header)

    def _check_free_space(self, directory: int, size: int) -> None:
        """Raise Unavailable if the backup would use up the disk space reserved for the Raft log."""
        if os.stat(directory).st_dev != os.stat(self._data_dir).st_dev:
            return
        disk = os.statvfs(directory)
        if disk.f_bavail * disk.f_frsize - size < self._free_min_bytes:
            minimum = format_size(self._free_min_bytes)
            raise Unavailable(
                f"{self._directory} shares a disk with the data directory, and less than {minimum} would "
                "remain free; use another disk"
            )


@contextlib.contextmanager
def _open_directory(path: Path) -> Iterator[int]:
    """Open a directory without following symlinks anywhere in its path. May raise OSError."""
    flags = os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
    with contextlib.ExitStack() as stack:
        parent = None
        for part in path.absolute().parts:
            parent = os.open(part, flags | os.O_PATH, dir_fd=parent)
            stack.callback(os.close, parent)
        directory = os.open(".", flags | os.O_RDONLY, dir_fd=parent)
        stack.callback(os.close, directory)
        yield directory


def list_backups(
    directory: int, cluster_key: bytes, on_skipped: Callable[[str, BadPacket], None]
) -> list[Backup]:
    """Return the backups whose headers are signed with the key, oldest first.

    Only the headers are read. `on_skipped` is called for each file that is named like a backup but
    is not included in the result. May raise OSError.
    """
    backups = []
    for name in sorted(os.listdir(directory)):
        if not (name.startswith(PREFIX) and name.endswith(SUFFIX)):
            continue
        try:
            with open_backup(directory, name) as file:
                header = read_head(file)
            check_signature(header, cluster_key)
        except BadPacket as error:
            on_skipped(name, error)
        else:
            backups.append(Backup(name, header))
    return sorted(backups, key=_sort_key)


def open_backup(directory: int, name: str) -> BinaryIO:
    """Open a regular file in the directory, and raise BadPacket for any other kind of entry.

    May also raise OSError.
    """
    try:
        return open_regular(name, directory)
    except OSError as error:
        if error.errno in _FILE_ERRORS:
            raise BadPacket(f"it cannot be read: {os.strerror(error.errno).lower()}") from None
        raise


def open_regular(path: str | Path, directory: int | None = None) -> BinaryIO:
    """Open a regular file for reading, without blocking on a FIFO.

    Symlinks are followed only if `directory` is None, which means that the user typed the path. May
    raise BadPacket or OSError.
    """
    follow = directory is None
    flags = os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC
    # Check the file type both before and after opening. Opening a device can have side effects, and
    # the file could be replaced between the first check and the open call.
    if stat.S_ISREG(os.stat(path, dir_fd=directory, follow_symlinks=follow).st_mode):
        fd = os.open(path, flags if follow else flags | os.O_NOFOLLOW, dir_fd=directory)
        if stat.S_ISREG(os.fstat(fd).st_mode):
            return open(fd, "rb")
        os.close(fd)
    raise BadPacket("it is not a regular file")


def _sort_key(backup: Backup) -> tuple[int, int, int, str]:
    """Return the sort key that orders backups from oldest to newest.

    A restored cluster resumes with a much higher Raft term, so its backups sort as newer.
    """
    header = backup.header
    return header.term, header.index, header.saved_at_ms, backup.name


def read_head(file: BinaryIO) -> SavedHeader:
    """Read a backup's header, leaving the file positioned at the start of the saved state.

    May raise BadPacket or OSError.
    """
    prefix = file.read(PREFIX_BYTES)
    return decode_head(prefix + file.read(head_bytes(prefix) - PREFIX_BYTES))


def read_state(file: BinaryIO, header: SavedHeader) -> Iterator[bytes]:
    """Yield the state that follows the header, in chunks.

    Raise BadPacket if the size or the digest does not match the header. The size is checked before
    the first chunk, and the digest after the last. May also raise OSError.
    """
    size = os.fstat(file.fileno()).st_size - file.tell()
    if size != header.size:
        raise BadPacket(f"it has {size} bytes of state instead of {header.size}")
    found = StreamDigest()
    while data := file.read(min(READ_BYTES, header.size - found.size)):
        found.add(data)
        yield data
    check(header, found)


def _verify(file: BinaryIO, header: SavedHeader) -> None:
    """Raise BadPacket unless the file contains the given header and the matching state."""
    if read_head(file) != header:
        raise BadPacket("its header has changed")
    for _ in read_state(file, header):
        pass


def _remove_partial_files(directory: int, node: str) -> None:
    """Remove the partial files that this node's agent left behind when it was killed."""
    pattern = re.compile(rf"\.{PREFIX}{re.escape(node)}(\.[0-9a-f]{{16}})?\.partial")
    for name in filter(pattern.fullmatch, os.listdir(directory)):
        with contextlib.suppress(OSError):
            _unlink(directory, name)


def _unlink(directory: int, name: str) -> None:
    with contextlib.suppress(FileNotFoundError):
        os.unlink(name, dir_fd=directory)


def _sync_directory(directory: int) -> None:
    try:
        os.fsync(directory)
    except OSError as error:
        if error.errno != errno.EINVAL:  # SMB does not support fsync on directories
            raise
