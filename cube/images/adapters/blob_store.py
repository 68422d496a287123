"""A ports.blob_parts.BlobStore that keeps each blob in a file in a private directory.

All disk I/O runs in a dedicated thread pool, so a hung disk blocks neither the event loop nor the
agent's other threads.
"""

import asyncio
import contextlib
import errno
import hashlib
import logging
import os
import re
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from cube.host import entropy
from cube.host.file_disk import sync_directory, sync_path
from cube.model.units import format_size
from cube.ports.blob_parts import DiskFailed, NoRoom
from cube.ports.blobs import PIECE_BYTES

THREADS = 4  # more threads would not make the disk faster
# Sync after this many bytes. An fsync of the Raft log then has to wait for at most twice this
# amount to be flushed.
UNSYNCED_BYTES = 32 << 20
RECHECK_BYTES_PER_S = 32 << 20  # rate limit for re-verifying stored blobs
ARRIVING, DAMAGED = "arriving", "damaged"  # subdirectories of the blob directory
_NAME = re.compile(r"[0-9a-f]{64}")
_FILE = os.O_CLOEXEC | os.O_NOFOLLOW
_NO_SPACE_ERRNOS = (errno.ENOSPC, errno.EDQUOT)
_PREFIX = "sha256:"

_log = logging.getLogger(__name__)


class FileFingerprint(NamedTuple):
    """The file metadata that reveals whether a file's contents have changed."""

    size_bytes: int
    modified_ns: int
    changed_ns: int
    inode: int


def _fingerprint(fd: int) -> FileFingerprint:
    found = os.fstat(fd)
    return FileFingerprint(found.st_size, found.st_mtime_ns, found.st_ctime_ns, found.st_ino)


class FileBlobs:
    """A blob store in a local directory.

    `free_bytes` returns the free space at a path. Writes fail if they would leave less than
    `free_min_bytes`, because the agent needs the same disk for its Raft log.
    """

    def __init__(
        self, directory: Path, free_min_bytes: int, free_bytes: Callable[[str], int | None]
    ) -> None:
        self._directory = directory
        self.free_min_bytes = free_min_bytes
        self._free_bytes = free_bytes
        self._pool = ThreadPoolExecutor(THREADS, thread_name_prefix="blobs")
        self._is_open = False
        self._sizes: dict[str, int] = {}
        # maps each digest to the file's fingerprint at its last successful hash check
        self._verified: dict[str, FileFingerprint] = {}

    async def run[T](
        self,
        work: Callable[[], T],
        undo: Callable[[T], None] | None = None,
        stop: threading.Event | None = None,
    ) -> T:
        """Run `work` in the thread pool, converting OSError to DiskFailed.

        On cancellation, set `stop`, wait for `work` to finish and pass its result to `undo`.
        Waiting lets the caller close descriptors safely afterwards.
        """
        future = asyncio.get_running_loop().run_in_executor(self._pool, work)
        try:
            return await asyncio.shield(future)
        except asyncio.CancelledError:
            if stop is not None:
                stop.set()
            await asyncio.wait({future})
            if future.exception() is None and undo is not None:
                undo(future.result())
            raise
        except OSError as error:
            raise DiskFailed(self._error_message(error)) from error

    def _error_message(self, error: OSError) -> str:
        if error.errno in _NO_SPACE_ERRNOS:
            return f"no room for images: the disk of {self._directory} is full"
        return f"cannot use {self._directory}: {error.strerror or error}"

    def close_later(self, fd: int) -> None:
        """Close a descriptor in a worker thread.

        Closing a deleted file blocks while its disk space is freed.
        """
        try:
            self._pool.submit(os.close, fd)
        except RuntimeError:  # the agent is stopping
            os.close(fd)

    def close(self) -> None:
        self._pool.shutdown(wait=False, cancel_futures=True)

    async def open(self) -> None:
        self._sizes = await self.run(self._open)
        self._verified.clear()
        self._is_open = True

    def _open(self) -> dict[str, int]:
        for directory in (self._directory, self._directory / ARRIVING, self._directory / DAMAGED):
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        sync_directory(self._directory)  # other nodes count on the blobs that this node reports
        for left in os.scandir(self._directory / ARRIVING):
            os.unlink(left.path)
        sizes = {}
        for entry in os.scandir(self._directory):
            if _NAME.fullmatch(entry.name) and entry.is_file(follow_symlinks=False):
                sizes[_PREFIX + entry.name] = entry.stat(follow_symlinks=False).st_size
        return sizes

    @property
    def sizes(self) -> Mapping[str, int]:
        return self._sizes

    def _path(self, digest: str) -> Path:
        name = digest.removeprefix(_PREFIX)
        assert _NAME.fullmatch(name), digest
        return self._directory / name

    # Stored blobs

    async def check(self, digest: str, *, again: bool = False) -> str:
        found = await self._open_known(digest)
        if found is None:
            return ""
        fd, fingerprint = found
        try:
            if not again and self._verified.get(digest) == fingerprint:
                return str(self._path(digest))
            stop = threading.Event()
            try:
                found_digest = await self.run(lambda: _hash_of(fd, stop, slowly=again), stop=stop)
            except DiskFailed as failure:
                self.lose(digest, failure)
                return ""
            is_right = found_digest == digest
            await self.record_hash_result(digest, fingerprint, is_right=is_right)
            return str(self._path(digest)) if digest in self._verified else ""
        finally:
            os.close(fd)

    async def reader(self, digest: str) -> FileReader | None:
        """Open a blob for reading, or return None if it is missing or corrupt.

        A file that has changed since it was verified is hashed first. Files that predate the
        agent's start are not hashed, because that would delay the caller by several seconds.
        """
        found = await self._open_known(digest)
        if found is None:
            return None
        fd, fingerprint = found
        if self._verified.get(digest, fingerprint) != fingerprint:
            os.close(fd)
            return await self.reader(digest) if await self.check(digest) else None
        return FileReader(self, fd, digest, fingerprint)

    def known_path(self, digest: str, fingerprint: FileFingerprint | None) -> str:
        """Return the blob's path if the file is unchanged since it was verified, else ""."""
        is_right = fingerprint is not None and self._verified.get(digest) == fingerprint
        return str(self._path(digest)) if is_right else ""

    async def _open_known(self, digest: str) -> tuple[int, FileFingerprint] | None:
        if digest not in self._sizes:
            return None
        found = await self.run(
            lambda: self._open_file(digest), lambda one: None if one is None else os.close(one[0])
        )
        if found is None:
            self._forget(digest)
        return found

    def _open_file(self, digest: str) -> tuple[int, FileFingerprint] | None:
        try:
            fd = os.open(self._path(digest), os.O_RDONLY | _FILE)
        except FileNotFoundError:
            return None
        return fd, _fingerprint(fd)

    async def record_hash_result(
        self, digest: str, fingerprint: FileFingerprint, *, is_right: bool
    ) -> None:
        """Record the result of hashing a blob's file, and quarantine the file if it is corrupt.

        Only the most recent corrupt file is kept, for diagnosis.
        """
        if is_right:
            self._verified[digest] = fingerprint
            return
        quarantine = self._directory / DAMAGED

        def move() -> bool:
            opened = self._open_file(digest)
            if opened is None:
                return False
            os.close(opened[0])
            if opened[1].inode != fingerprint.inode:
                # a valid copy has already replaced the corrupt file
                return False
            for former in os.scandir(quarantine):
                with contextlib.suppress(FileNotFoundError):
                    os.unlink(former.path)
            os.rename(self._path(digest), quarantine / self._path(digest).name)
            return True

        if await self.run(move):
            self._forget(digest)
            _log.error("blob_damaged digest=%s kept_in=%s", digest, quarantine)

    def lose(self, digest: str, failure: DiskFailed) -> None:
        """Stop tracking a blob that cannot be read, for example because of a bad sector.

        The file is kept until a copy from another node replaces it or the disk recovers.
        """
        self._forget(digest)
        _log.error("blob_unreadable digest=%s cause=%s", digest, failure)

    def _forget(self, digest: str) -> None:
        self._sizes.pop(digest, None)
        self._verified.pop(digest, None)

    async def remove(self, digest: str) -> None:
        def unlink() -> None:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(self._path(digest))

        self._forget(digest)
        await self.run(unlink)

    # Incoming blobs

    async def begin(self) -> FileArriving:
        if not self._is_open:
            raise DiskFailed("this node's images are not ready yet; try again")
        path = self._directory / ARRIVING / entropy.new_id()
        self.check_free_space(0)
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | _FILE
        fd = await self.run(lambda: os.open(path, flags, 0o600), os.close)
        return FileArriving(self, path, fd)

    def check_free_space(self, wanted_bytes: int) -> None:
        """Raise NoRoom if there is not enough free space. This does no disk I/O."""
        free_bytes = self._free_bytes(str(self._directory))
        if free_bytes is not None and free_bytes - wanted_bytes < self.free_min_bytes:
            raise NoRoom(
                f"no room for images: less than {format_size(self.free_min_bytes)} would be left on "
                f"the disk of {self._directory} ([gc] disk_free_min)"
            )

    async def take(self, path: Path, fd: int, digest: str) -> None:
        """Store the verified file at `path` as the blob `digest`."""

        def rename() -> FileFingerprint:
            os.fsync(fd)
            os.rename(path, self._path(digest))
            sync_path(self._directory)
            return _fingerprint(fd)

        fingerprint = await self.run(rename)
        self._verified[digest] = fingerprint
        self._sizes[digest] = fingerprint.size_bytes


def _hash_of(fd: int, stop: threading.Event, *, slowly: bool) -> str:
    """Return the file's digest. Raise InterruptedError if `stop` is set."""
    found = hashlib.sha256()
    at = 0
    while piece := os.pread(fd, PIECE_BYTES, at):
        found.update(piece)
        at += len(piece)
        if stop.wait(len(piece) / RECHECK_BYTES_PER_S if slowly else 0):
            raise InterruptedError
    return _PREFIX + found.hexdigest()


class FileReader:
    """A BlobReader for a file. `digest` is empty for an incomplete blob, which cannot be verified."""

    def __init__(
        self,
        store: FileBlobs,
        fd: int,
        digest: str = "",
        fingerprint: FileFingerprint | None = None,
    ) -> None:
        self._store = store
        self._fd = fd
        self._digest = digest
        self._stat_fingerprint = fingerprint
        self._hash = hashlib.sha256()
        self._hashed_bytes = 0

    @property
    def size_bytes(self) -> int:
        return 0 if self._stat_fingerprint is None else self._stat_fingerprint.size_bytes

    @property
    def path(self) -> str:
        return self._store.known_path(self._digest, self._stat_fingerprint)

    async def read(self, first: int, count: int) -> bytes:
        assert self._fd >= 0, "it is open"
        try:
            piece, is_right = await self._store.run(lambda: self._read(first, count))
        except DiskFailed as failure:
            if self._digest:
                self._store.lose(self._digest, failure)
            raise
        if is_right is not None and self._stat_fingerprint is not None:
            await self._store.record_hash_result(
                self._digest, self._stat_fingerprint, is_right=is_right
            )
            if not is_right:
                raise DiskFailed(f"{self._digest} was damaged on this node's disk; try again")
        return piece

    def _read(self, first: int, count: int) -> tuple[bytes, bool | None]:
        """Read a chunk of the blob, and return the chunk and a verification flag.

        The flag is True if the blob matches its digest, False if it does not, and None until the
        result is known.
        """
        piece = os.pread(self._fd, count, first)
        if self._stat_fingerprint is None or first != self._hashed_bytes:
            return piece, None
        self._hash.update(piece)
        self._hashed_bytes += len(piece)
        if self._hashed_bytes < self._stat_fingerprint.size_bytes and len(piece) == count:
            return piece, None
        return piece, _PREFIX + self._hash.hexdigest() == self._digest

    def close(self) -> None:
        fd, self._fd = self._fd, -1
        if fd >= 0:
            self._store.close_later(fd)

    # Also close on garbage collection, because a generator that never started does not run its
    # finally block.
    __del__ = close


class FileArriving:
    """An incoming blob that is being written to a temporary file.

    See `Arriving` for the interface.
    """

    def __init__(self, store: FileBlobs, path: Path, fd: int) -> None:
        self._store = store
        self._path = path
        self._fd = fd
        self._hash = hashlib.sha256()
        self._unsynced_bytes = 0
        # background fsync that overlaps with writes
        self._syncing: asyncio.Task[None] | None = None
        self.size_bytes = 0

    async def append(self, data: bytes | bytearray) -> None:
        assert self._fd >= 0, "it is neither finished nor discarded"
        self._store.check_free_space(len(data))
        await self._store.run(lambda: self._append(data))
        self._unsynced_bytes += len(data)
        if self._unsynced_bytes >= UNSYNCED_BYTES:
            await self._wait_for_sync()
            self._unsynced_bytes = 0
            self._syncing = asyncio.create_task(self._store.run(lambda: os.fdatasync(self._fd)))

    async def _wait_for_sync(self) -> None:
        syncing, self._syncing = self._syncing, None
        if syncing is not None:
            await syncing

    def _append(self, data: bytes | bytearray) -> None:
        rest = memoryview(data)
        while rest:
            rest = rest[os.pwrite(self._fd, rest, self.size_bytes + len(data) - len(rest)) :]
        self._hash.update(data)
        # Update the size in the worker thread, because the caller may be cancelled and later resume
        # the transfer.
        self.size_bytes += len(data)

    def reader(self) -> FileReader:
        assert self._fd >= 0, "it is neither finished nor discarded"
        return FileReader(self._store, os.dup(self._fd))

    async def finish(self, digest: str) -> bool:
        try:
            if _PREFIX + self._hash.hexdigest() != digest:
                return False
            await self._wait_for_sync()
            await self._store.take(self._path, self._fd, digest)
            return True
        finally:
            await self.discard()

    async def discard(self) -> None:
        if self._fd < 0:
            return
        with contextlib.suppress(DiskFailed):
            await self._wait_for_sync()
        fd, self._fd = self._fd, -1

        def remove() -> None:
            os.close(fd)
            with contextlib.suppress(FileNotFoundError):
                os.unlink(self._path)

        await self._store.run(remove)
