"""Read the files that `cube raft snapshot save` writes, singly or from a directory.

Other accounts and hosts may write to the directory. Therefore no symlink is followed, only regular
files are opened, and a file counts as a backup only if it is signed with the cluster key.
"""

import errno
import os
import stat
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import BinaryIO

import msgspec

from cube.model.encoding.saved_state import (
    PREFIX_BYTES,
    SavedHeader,
    StreamDigest,
    check,
    check_signature,
    decode_head,
    head_bytes,
)
from cube.model.errors import BadPacket

PREFIX = "cube-"
SUFFIX = ".snapshot"
READ_BYTES = 1 << 20
# Errors that affect a single file rather than the directory or its disk.
_FILE_ERRORS = (errno.ENOENT, errno.EACCES, errno.EPERM, errno.ELOOP, errno.ENXIO, errno.EAGAIN)


class Backup(msgspec.Struct, frozen=True):
    name: str
    header: SavedHeader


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
    digest = StreamDigest()
    while data := file.read(min(READ_BYTES, header.size - digest.size)):
        digest.add(data)
        yield data
    check(header, digest)
