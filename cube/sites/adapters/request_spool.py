"""Read the access log that the proxy writes and rotates in its own directory.

Nothing there is trusted, so only regular files are read, and no link is followed. A file is
recognised by its first line, because its name changes and its inode may be reused.
"""

import contextlib
import logging
import os
import stat
import struct
import zlib
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec

from cube.host.file_disk import write_atomically
from cube.model.errors import Unavailable
from cube.sites.core.access_log import SPOOL_NAME
from cube.sites.core.site_claims import Claim

CURRENT_FILE = f"{SPOOL_NAME}.log"
HEAD_BYTES = 128  # less than any line, and enough to include its time
_POSITION = struct.Struct("<QQ")  # the checksum of a file's head, and an offset in that file
_START = (0, 0)

_log = logging.getLogger(__name__)


@contextlib.contextmanager
def _opened(path: Path) -> Iterator[int | None]:
    """Yield a descriptor for reading a regular file, or None if there is no such file."""
    try:
        handle = os.open(path, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC)
    except FileNotFoundError:
        yield None
        return
    with contextlib.ExitStack() as stack:
        stack.callback(os.close, handle)
        found = os.fstat(handle)
        fd = None
        if stat.S_ISREG(found.st_mode) and found.st_nlink <= 1:
            fd = os.open(f"/proc/self/fd/{handle}", os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
            stack.callback(os.close, fd)
        yield fd


def share_spool(directory: Path) -> None:
    """Let a proxy with another user append to the log. It would not start otherwise."""
    with contextlib.suppress(OSError), _opened(directory / CURRENT_FILE) as fd:
        if fd is not None:
            os.fchmod(fd, 0o666)


class CaddySpool:
    """The Caddy implementation of cube.sites.core.traffic_interface.RequestSpool."""

    def __init__(self, data_dir: Path) -> None:
        root = data_dir / "proxy"
        self._directory = root / "admin"
        self._claims_file = root / "claims.json"
        self._position_file = root / "position"
        self._saved_claims: Sequence[Claim] | None = None
        self._position = _START

    def load_claims(self) -> Sequence[Claim]:
        try:
            self._position = _POSITION.unpack(self._position_file.read_bytes())
            return msgspec.json.decode(self._claims_file.read_bytes(), type=tuple[Claim, ...])
        except OSError, ValueError, struct.error:
            return ()

    def take(self, claims: Sequence[Claim], size_bytes: int) -> tuple[bytes, bool]:
        before = self._position
        try:
            found = self._read(size_bytes)
        except FileNotFoundError:
            return b"", False  # this node has never had a proxy
        except OSError as error:
            raise Unavailable(f"cannot read {self._directory}: {error.strerror}") from error
        if self._position != before or claims is not self._saved_claims:
            self._save(claims)
        return found

    def _read(self, size_bytes: int) -> tuple[bytes, bool]:
        """Read from the oldest file, and delete it if it is finished."""
        # The current file is opened first, so that a rotation cannot make it overtake an older one.
        with _opened(self._directory / CURRENT_FILE) as current:
            oldest = min(self._rotated_files(), default=None)
            if oldest is None:
                data = self._read_from(current, size_bytes)
                return data, len(data) > size_bytes // 2
        with _opened(self._directory / oldest) as fd:
            data = self._read_from(fd, size_bytes)
        if not data:
            (self._directory / oldest).unlink(missing_ok=True)
            self._position = self._position if fd is None else _START
        return data, True

    def _rotated_files(self) -> Iterator[str]:
        with os.scandir(self._directory) as entries:
            for entry in entries:
                if entry.name.startswith(f"{SPOOL_NAME}-") and entry.is_file(follow_symlinks=False):
                    yield entry.name

    def _read_from(self, fd: int | None, size_bytes: int) -> bytes:
        if fd is None or len(head := os.pread(fd, HEAD_BYTES, 0)) < HEAD_BYTES:
            return b""
        checksum, offset = self._position
        if checksum != zlib.crc32(head):
            if offset:
                _log.warning("requests_skipped cause=the proxy deleted them before they were read")
            checksum = zlib.crc32(head)
            offset = 0
        data = os.pread(fd, size_bytes, offset)
        # The last line may still be incomplete. One that fills the whole buffer is skipped.
        end = data.rfind(b"\n") + 1 or (size_bytes if len(data) == size_bytes else 0)
        self._position = checksum, offset + end
        return data[:end]

    def _save(self, claims: Sequence[Claim]) -> None:
        try:
            # Overwriting in place needs no free space.
            fd = os.open(self._position_file, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
            try:
                os.pwrite(fd, _POSITION.pack(*self._position), 0)
            finally:
                os.close(fd)
            if claims is not self._saved_claims:
                write_atomically(self._claims_file, msgspec.json.encode(claims))
                self._saved_claims = claims
        except OSError:
            # Without claims, the next agent skips the old lines instead of counting them again.
            self._saved_claims = None
            with contextlib.suppress(OSError):
                self._claims_file.unlink()
