"""Keep the copy of a volume, and the redo log that protects it from a broken round.

Each round has a file in the log, which is applied only after the cluster has committed the round.
A crash repeats the records since the last checkpoint. That is harmless, because each record sets
its paths or blocks whatever they held. Only a rename does not, so it has a checkpoint on each side.
"""

import contextlib
import marshal
import os
import stat
import time
from collections.abc import Iterator
from typing import IO, Any

from cube.volumes.mirror import files, records, stream
from cube.volumes.mirror.blocks import Extent, digests_of, write_extents
from cube.volumes.mirror.files import Entry, Tree, is_directory
from cube.volumes.mirror.index import (
    Audit,
    Compared,
    Index,
    Row,
    compare,
    inode_of,
    row_of,
    unsettled_stamp,
    walk,
)

CHECKPOINT_S = 30.0  # an interrupted first copy loses this much work
SPACE_CHECK_BYTES = 4 << 20
ENTRY_BYTES = 4096  # the disk space that an entry may need besides its data
RECORD_BYTES = 256  # the same for a record that creates no entry
PATH_COPIES = 3  # a record's paths are also stored in the index, its journal and the copy
ORDINARY_BYTES_MAX = 1 << 40


class CopyDamaged(Exception):
    """Raised when a copy differs from its index. The next connection repairs it."""

    def __init__(self) -> None:
        super().__init__("the copy was changed outside Cube, and will be repaired")


def _fingerprint(status: os.stat_result, *, is_linked: bool = False) -> int:
    """Return a digest of an entry's metadata, to detect changes that the mirror did not make."""
    facts = [status.st_ino, status.st_mode, status.st_uid, status.st_gid]
    if not is_directory(status):
        is_shared = is_linked or status.st_nlink > 1  # deleting another link changes the ctime
        facts += [status.st_size, status.st_mtime_ns, 0 if is_shared else status.st_ctime_ns]
    return hash(tuple(facts))


def _is_intact(found: Compared) -> bool:
    _, status, row = found
    if status is None or row is None:
        return status is None and row is None
    if row.fingerprint == _fingerprint(status):
        return True
    return row.fingerprint == _fingerprint(status, is_linked=True)


class Replica:
    """The copy of one volume. Its index and its log are in `directory`.

    While the copy `is_new`, there is nothing to protect, and records bypass the log.
    """

    def __init__(self, root: str, volume: bytes, directory: str, *, is_new: bool) -> None:
        os.makedirs(directory, exist_ok=True)
        self._tree = Tree(root)
        self._volume = volume
        self._directory = directory
        self._is_new = is_new
        self._index = Index(f"{directory}/index")
        self._audit = Audit(self._tree, self._index, [volume])
        self._round: IO[bytes] | None = None  # the file of the round that is arriving
        self._checkpoint_at_s = time.monotonic() + CHECKPOINT_S
        self._unchecked_bytes = 0
        self._unapplied_bytes = 0
        self._unapplied_entries = 0
        self.spare_bytes = 0
        self.progress: tuple[bytes, int, int] | None = None  # a path, its size, and an offset in it

    def recover(self, committed: int) -> None:
        """Apply the rounds up to `committed`, and discard the others."""
        if not self._is_new:
            self.replay(committed)
        for number in self._rounds():
            os.unlink(f"{self._directory}/{number}")
        self.discard_round()
        self._flush_directory()
        self._index.commit((0, 0))  # the numbers go back if the cluster's state is restored

    def describe(self) -> Iterator[tuple[bytes, Row]]:
        """Yield what the copy really has, and correct the index. Unknown files match no original."""
        for found in walk(self._tree, self._index, [self._volume]):
            path, status, row = found
            if not _is_intact(found):
                if not is_directory(status):
                    self._index.remove(path)
                if status is None:
                    continue
                # Hard links in the copy must keep sharing an inode in the index.
                inode = row.inode if row else -inode_of(status)
                used_bytes = status.st_blocks * 512
                row = Row(
                    inode, unsettled_stamp(), status.st_size, used_bytes, is_directory(status)
                )
                self._index.put(path, row._replace(fingerprint=_fingerprint(status)))
            if row:
                yield path, row

    def audit(self) -> None:
        self._tree.close()
        if any(self._audit.step(lambda found: not _is_intact(found))):
            raise CopyDamaged

    def digests(self, path: bytes, wanted: Row) -> bytes | None:
        """Return the digests of a file's blocks, or None if the copy has another version."""
        _, status, row = compare(self._tree, self._index, path)
        if not (row and status) or row._replace(fingerprint=0) != wanted or status.st_nlink > 1:
            return None
        with files.closing(os.open(self._tree.locate(path), files.READING)) as file:
            return digests_of(file, row.size_bytes)

    def receive(self, record: tuple[Any, ...], incoming: IO[bytes]) -> None:
        """Add a record to the round, with the blocks that follow it."""
        blocks = self._extents(Entry(*record[2]), incoming) if record[0] == stream.PUT else iter(())
        needs_inode = record[0] == stream.PUT and not record[3]
        self._claim(ENTRY_BYTES if needs_inode else RECORD_BYTES)
        self._claim(PATH_COPIES * len(marshal.dumps(record)))
        if self._is_new:
            self._apply(record, blocks)
            if time.monotonic() > self._checkpoint_at_s:
                self._checkpoint(self._index.position())
            return
        self._round = self._round or open(f"{self._directory}/arriving", "wb")  # noqa: SIM115
        records.write(self._round, record)
        self._unapplied_entries += needs_inode
        if record[0] == stream.PUT:
            self._check(Entry(*record[2]), in_place=record[3])
            for block in blocks:
                records.write(self._round, block)
            records.write(self._round, None)

    def _check(self, entry: Entry, *, in_place: bool) -> None:
        """Raise now if the entry cannot be applied, because a committed round must not fail."""
        if in_place and not _is_intact(compare(self._tree, self._index, entry.paths[0])):
            raise CopyDamaged
        is_ordinary = stat.S_ISREG(entry.mode) or stat.S_ISDIR(entry.mode)
        if entry.attributes or not is_ordinary or entry.size_bytes > ORDINARY_BYTES_MAX:
            with contextlib.closing(Tree(self._directory)) as trial:
                trial.write(entry._replace(paths=[b"trial"]), lambda _: None)
                trial.remove(b"trial")

    def _extents(self, entry: Entry, incoming: IO[bytes]) -> Iterator[Extent]:
        for extent in records.read_sequence(incoming):
            stream.check_extent(extent, entry.size_bytes)
            offset, data = extent
            self.progress = entry.paths[0], entry.size_bytes, offset
            self._claim(RECORD_BYTES if isinstance(data, int) else len(data))
            yield offset, data
        self.progress = None

    def _claim(self, size_bytes: int) -> None:
        self._unchecked_bytes += size_bytes
        self._unapplied_bytes += 0 if self._is_new else size_bytes
        if self._unchecked_bytes > SPACE_CHECK_BYTES:
            self._check_space()

    def _check_space(self) -> None:
        self._unchecked_bytes = 0
        files.require_space(
            self._directory, self._unapplied_bytes + self.spare_bytes, self._unapplied_entries
        )

    def flush(self) -> None:
        """Flush a new copy."""
        self._checkpoint(self._index.position())

    def seal(self, number: int) -> bool:
        """Make the round durable, so that it can be committed. Return False if nothing is new."""
        if self._is_new:
            self.flush()
            self._is_new = False
            return True
        if self._round is not None:
            self._check_space()
            with self._round as file:
                records.write(file, None)
                file.flush()
                os.fsync(file)
            self._round = None
            os.link(f"{self._directory}/arriving", f"{self._directory}/{number}")  # never replaces
            self.discard_round()
            self._flush_directory()
        return bool(self._rounds())

    def discard_round(self) -> None:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(f"{self._directory}/arriving")

    def replay(self, committed: int) -> None:
        """Apply the rounds up to `committed`, and delete them."""
        if not (numbers := [number for number in self._rounds() if number <= committed]):
            return
        first, offset = self._index.position()
        for number in numbers:
            if number >= first:
                self._replay_round(number, offset if number == first else 0)
        self._checkpoint(max((first, offset), (numbers[-1] + 1, 0)))
        for number in numbers:
            os.unlink(f"{self._directory}/{number}")
        self._unapplied_bytes = 0
        self._unapplied_entries = 0

    def _replay_round(self, number: int, offset: int) -> None:
        with open(f"{self._directory}/{number}", "rb") as file:
            file.seek(offset)
            for record in records.read_sequence(file, records.read_own):
                if is_rename := record[0] == stream.RENAME:
                    self._checkpoint((number, offset))
                self._apply(record, records.read_sequence(file, records.read_own))
                offset = file.tell()
                if is_rename:
                    self._checkpoint((number, offset))

    def _apply(self, record: tuple[Any, ...], blocks: Iterator[Extent]) -> None:
        match record:
            case stream.REMOVE, path:
                self._tree.remove(path)
                self._index.remove(path)
            case stream.RENAME, old, new:
                self._tree.rename(old, new)
                self._index.rename(old, new)
            case stream.PUT, path, fields, in_place:
                entry = Entry(*fields)
                self._tree.write(entry, lambda file: write_extents(file, blocks), in_place=in_place)
                next(blocks, None)  # other types of file have an empty sequence
                fingerprint = _fingerprint(os.lstat(self._tree.locate(path)))
                for link in entry.paths:
                    self._index.put(link, row_of(entry)._replace(fingerprint=fingerprint))
            case _:
                raise records.InvalidRecord

    def _checkpoint(self, position: tuple[int, int]) -> None:
        self._tree.flush_file_system(self._volume)
        self._index.commit(position)
        self._checkpoint_at_s = time.monotonic() + CHECKPOINT_S

    def _rounds(self) -> list[int]:
        return sorted(int(name) for name in os.listdir(self._directory) if name.isdigit())

    def _flush_directory(self) -> None:
        with files.closing(os.open(self._directory, os.O_RDONLY)) as directory:
            os.fsync(directory)
