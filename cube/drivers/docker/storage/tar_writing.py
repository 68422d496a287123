"""Stream tar archives to and from the engine, without holding them in memory."""

import io
import tarfile
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

from cube.drivers.task_files import Owner
from cube.model.storage.bundles import DIRECTORY_BITS, Entry, EntryKind

CHUNK_BYTES = 1 << 20
_TYPES = {
    EntryKind.FILE: tarfile.REGTYPE,
    EntryKind.DIRECTORY: tarfile.DIRTYPE,
    EntryKind.LINK: tarfile.SYMTYPE,
}


class Member(NamedTuple):
    """An entry of an archive. The `target` of a hard link is another member's name."""

    name: str
    type: bytes
    mode: int
    owner: Owner
    size_bytes: int = 0
    read: Callable[[], Iterable[bytes]] = tuple
    target: str = ""

    @classmethod
    def of(cls, entry: Entry, owner: Owner, read: Callable[[], Iterable[bytes]]) -> Member:
        kind = _TYPES[entry.kind]
        return cls(entry.name, kind, entry.mode, owner, entry.size_bytes, read, entry.target)


def archive_of(root: str, members: Iterable[Member]) -> Iterator[bytes]:
    """Yield an archive that unpacks the members below the absolute path `root`."""
    chunk = bytearray()
    now_s = int(time.time())
    for member in members:
        header = tarfile.TarInfo(f"{root}/{member.name}".strip("/"))
        header.type = member.type
        header.size = member.size_bytes
        header.mtime = now_s
        header.mode = member.mode & (DIRECTORY_BITS if header.isdir() else 0o777)
        header.uid, header.gid = member.owner
        header.linkname = f"{root[1:]}/{member.target}" if header.islnk() else member.target
        chunk += header.tobuf(tarfile.GNU_FORMAT)
        for piece in member.read() if member.size_bytes else ():
            chunk += piece
            if len(chunk) >= CHUNK_BYTES:
                yield bytes(chunk)
                chunk.clear()
        chunk += bytes(-member.size_bytes % tarfile.BLOCKSIZE)
    yield bytes(chunk) + bytes(2 * tarfile.BLOCKSIZE)


class Pieces(io.RawIOBase):
    """A file that reads from an iterator of byte strings."""

    def __init__(self, pieces: Iterator[bytes]) -> None:
        self._pieces = pieces
        self._rest = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        self._rest = self._rest or memoryview(next(filter(None, self._pieces), b""))
        count = min(len(buffer), len(self._rest))
        buffer[:count], self._rest = self._rest[:count], self._rest[count:]
        return count
