"""The on-disk Raft log: entries, term, vote and commit index in append-only segments.

PySyncObj's own journal never syncs. It loses entries if killed during compaction, mistakes a
damaged record for a command, forgets the vote when a second file is unreadable, crashes on a full
disk, never shrinks, and trusts a commit index beyond its last entry. This replacement appends
batches of checksummed records (records.py), starts a new segment when the current segment is full,
and deletes segments covered by a snapshot.

Nothing reaches the disk before sync(), and the caller syncs before acknowledging anything. A failed
sync sets `fault` and calls `on_fault`. All records since the last successful sync stay in memory,
and retry() writes them to a new segment. A file is never synced again after a failure, because the
kernel drops the pages it could not write and reports success the next time.
"""

import logging
import os
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec

from cube.host.file_disk import sync_path
from cube.model.errors import BadPacket
from cube.raft.commands import NO_OP
from cube.raft.library import Entry, monotonic
from cube.raft.storage import records
from cube.raft.storage.files import write_all
from cube.raft.storage.records import ENTRY, HARD, RESET, SEGMENT_HEAD_BYTES, TRUNCATE

logger = logging.getLogger(__name__)

# The segment size is small enough that compaction frees space soon, and large enough that new files
# are rarely needed.
SEGMENT_BYTES = 8 << 20
# Number of zero bytes preallocated after the records. With preallocation, most syncs do not change
# file metadata and take half as long.
ALLOCATE_BYTES = 256 << 10
# A full disk is considered usable again once this many bytes can be written.
RESUME_BYTES = 1 << 20
# Limits on the entries that PySyncObj applies or sends in one go. Applying a large entry takes 0.1 s,
# and peers elect another leader if this member is silent for too long. The library needs a
# slice of at least two entries to see that it must truncate.
BATCH_ENTRIES_MAX = 2_000
BATCH_S_MAX = 0.02
_SUFFIX = ".log"
_HINT = (
    "entries that this member acknowledged may be lost; restore the original file, or remove "
    "this member from the cluster, delete its data directory and rejoin it"
)


class _Segment(msgspec.Struct):
    number: int
    path: Path
    max_index: int = 0  # highest index written, including truncated entries
    size: int = 0  # excludes the preallocated zeros


class _Batch(list[Entry]):
    """A slice of the journal. A loop over it ends early if it takes too long."""

    def __iter__(self) -> Iterator[Entry]:
        deadline = monotonic() + BATCH_S_MAX
        for entry in super().__iter__():
            yield entry
            if monotonic() > deadline:
                return


class FileJournal:
    """A directory-backed implementation of PySyncObj's journal interface.

    That interface uses camelCase names and list positions. The journal always has at least one
    entry, and indexes are consecutive. The first entry is either entry 1 of a new log or covered by
    the snapshot. Only its term is needed, so it is never sent to peers.
    """

    def __init__(self, directory: Path, *, fsync: bool, segment_bytes: int = SEGMENT_BYTES) -> None:
        """Open or create the journal.

        Raise BadPacket for any damage other than a torn last batch, and OSError on I/O errors.
        """
        self._directory = directory
        self._fsync = fsync
        self._segment_bytes = segment_bytes
        self.on_fault: Callable[[], None] = lambda: None
        self.on_commit: Callable[[int], None] = self.set_commit_index
        self.fault = ""  # why writes are failing; empty if the disk is healthy
        self._entries: list[Entry] = []
        self._term = 0
        self._vote: str | None = None
        self._commit_index = 1
        self._commit_index_written = 1
        self._buffer: list[bytes] = []
        self._buffer_max_index = 0
        self._needs_segment = False
        # True if the log was reset, so that the next segment replaces all earlier segments
        self._is_reset = False
        # True if the last batch is followed by an empty batch, which proves that it was synced
        self._is_closed = True
        self.torn_bytes = 0
        self._segments: list[_Segment] = []
        self._fd = -1
        self._salt = 0
        self._offset = 0  # offset of the next batch; all earlier bytes are synced
        self._allocated = 0
        paths = self._find_segments()
        if paths:
            self._recover(paths)
            if not self._entries:
                raise BadPacket(f"{directory} contains no log entries: {_HINT}")
        else:
            self.reset(1, 0)
            if self.fault:
                raise OSError(self.fault)
        self.synced_index = self.last_index
        # If the commit index were beyond the last entry, new entries would count as committed
        # without a quorum.
        self._commit_index = min(self._commit_index, self.last_index)

    # -- called by the Raft library ----------------------------------------------------------------

    def add(self, command: bytes, idx: int, term: int) -> None:
        assert idx == self.last_index + 1, "a hole in the log"
        self._entries.append((command, idx, term))
        self._buffer.append(records.encode_record(ENTRY, idx, term, command))
        self._buffer_max_index = max(self._buffer_max_index, idx)

    def __getitem__(self, position: int | slice) -> Any:
        """Return an entry, or the beginning of a slice. The library comes back for the rest."""
        if isinstance(position, int):
            return self._entries[position]
        start, stop, _ = position.indices(len(self._entries))
        return _Batch(self._entries[start : min(stop, start + BATCH_ENTRIES_MAX)])

    def deleteEntriesFrom(self, position: int) -> None:  # noqa: N802
        self.truncate_from(self.first_index + position)

    def __len__(self) -> int:
        return len(self._entries)

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:  # noqa: N802, N803
        self.on_commit(raftCommitIndex)

    def getRaftCommitIndex(self) -> int:  # noqa: N802
        return self._commit_index

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:  # noqa: N802, N803
        """Store the term and vote, and sync them immediately.

        PySyncObj sends its vote right after this call. Set `fault` if the sync fails.
        """
        if (term, votedForNodeId) != (self._term, self._vote):
            assert term >= self._term, "the term never goes back"
            self._term = term
            self._vote = votedForNodeId
            self._buffer.append(self._hard_state_record())
            self.sync()

    def getCurrentTerm(self) -> int:  # noqa: N802
        return self._term

    def getVotedForNodeId(self) -> str | None:  # noqa: N802
        return self._vote

    def note_commit_index(self) -> None:
        """Include the commit index in the next sync."""
        if not self.fault and self._commit_index != self._commit_index_written:
            self._buffer.append(self._hard_state_record())

    def onOneSecondTimer(self) -> None:  # noqa: N802
        """Record the commit index, which speeds up the next start.

        If the index is unchanged, write an empty batch to prove that the previous batch was synced.
        """
        if self.fault:
            return
        if self._commit_index != self._commit_index_written:
            self._buffer.append(self._hard_state_record())
        elif not self._buffer and not self._is_closed:
            try:
                self._write_batch([])
                # The next batch's marker will claim that this one is on disk.
                if self._fsync:
                    os.fdatasync(self._fd)
            except OSError as error:
                self.fail(error)
            self._is_closed = True

    def _destroy(self) -> None:
        if self._fd >= 0:
            self.onOneSecondTimer()
            self.sync()
            self.onOneSecondTimer()
            os.close(self._fd)
            self._fd = -1

    # -- called by Cube's own code -----------------------------------------------------------------

    @property
    def first_index(self) -> int:
        return self._entries[0][1]

    @property
    def last_index(self) -> int:
        return self._entries[-1][1]

    @property
    def bytes_on_disk(self) -> int:
        """Return the total size of all segments, excluding preallocated zeros."""
        return sum(segment.size for segment in self._segments)

    def term_at(self, index: int) -> int:
        return self._entries[index - self.first_index][2]

    def entries(self) -> Sequence[Entry]:
        """Return all entries, oldest first.

        The list is not a copy. The journal may append to it, truncate its uncommitted tail, or
        switch to a new list.
        """
        return self._entries

    def has(self, index: int, term: int) -> bool:
        """Return True if the journal has this entry, or if a snapshot covers its index."""
        position = index - self.first_index
        return position < 0 or (position < len(self._entries) and self.term_at(index) == term)

    def set_commit_index(self, index: int) -> None:
        self._commit_index = index

    def truncate_from(self, index: int) -> None:
        """Remove the entries at `index` and above."""
        assert self.first_index < index
        logger.info("raft_conflict from=%d last=%d", index, self.last_index)
        del self._entries[index - self.first_index :]
        self.synced_index = min(self.synced_index, index - 1)
        self._buffer.append(records.encode_record(TRUNCATE, index, 0, b""))

    def trim_to(self, index: int) -> None:
        """Make `index` the first entry and delete the segments that are no longer needed.

        A crash may leave extra segments behind, but never removes a segment that is still needed.
        """
        assert self.first_index <= index <= self.last_index
        self._entries = self._entries[index - self.first_index :]
        while len(self._segments) > 1 and self._segments[0].max_index < index:
            self._drop_oldest()

    def reset(self, index: int, term: int) -> None:
        """Drop all entries and continue the log after a snapshot that ends at (index, term)."""
        self._entries = [(NO_OP, index, term)]
        self._commit_index = max(self._commit_index, index)
        self.synced_index = 0
        self._buffer = [records.encode_record(RESET, index, term, b"")]
        self._buffer_max_index = index
        self._needs_segment = self._is_reset = True
        self.sync()

    def sync(self) -> None:
        """Flush the buffered records to disk (or only to the file, if fsync is off).

        On failure, set `fault`. Entries added since the last successful sync must then not be
        acknowledged.
        """
        if not self._buffer or self.fault:
            return
        try:
            if self._needs_segment or self._offset >= self._segment_bytes:
                self._start_segment(ALLOCATE_BYTES)
            else:
                self._write_batch(self._buffer)
                if self._fsync:
                    os.fdatasync(self._fd)
                self._allocate_ahead()
        except OSError as error:
            self.fail(error)
            return
        self._on_synced()

    def fail(self, error: OSError) -> None:
        """Record a disk fault and stop writing until retry() succeeds."""
        if not self.fault:
            self.fault = f"disk: {error.strerror or error}"
            logger.error("raft_disk_failed error=%s directory=%s", error, self._directory)
            self.on_fault()

    def retry(self) -> bool:
        """Try to write again after a fault. Return True if everything is now on disk."""
        if self.fault:
            try:
                self._start_segment(RESUME_BYTES)
            except OSError as error:
                logger.debug("raft_disk_still_failed error=%s", error)
                return False
            self.fault = ""
            self._on_synced()
            logger.warning("raft_disk_is_back directory=%s", self._directory)
        return True

    # -- file handling -----------------------------------------------------------------------------

    def _on_synced(self) -> None:
        self._buffer.clear()
        self.synced_index = self.last_index
        self._is_closed = False

    def _hard_state_record(self) -> bytes:
        self._commit_index_written = self._commit_index
        vote = (self._vote or "").encode()
        return records.encode_record(HARD, self._commit_index, self._term, vote)

    def _write_batch(self, batch: list[bytes]) -> None:
        data = records.encode_batch(self._salt, self._offset, batch)
        write_all(self._fd, data, self._offset)
        # After a failed sync, the offset is too high. That is harmless, because this file receives
        # no more data and the next segment records its valid length.
        self._offset += len(data)
        segment = self._segments[-1]
        segment.max_index = max(segment.max_index, self._buffer_max_index)

    def _allocate_ahead(self) -> None:
        """Record the segment's size after a successful sync, and preallocate space with zeros."""
        self._segments[-1].size = self._offset
        if self._fsync and self._offset + ALLOCATE_BYTES // 4 > self._allocated:
            start = max(self._offset, self._allocated)
            try:
                write_all(self._fd, bytes(ALLOCATE_BYTES), start)
            except OSError:
                # not a fault yet, because the next batch may still fit on the disk
                logger.debug("raft_disk_is_nearly_full")
            self._allocated = start + ALLOCATE_BYTES

    def _start_segment(self, allocate_bytes: int) -> None:
        """Start a new segment file with the term, the vote and all buffered records.

        If this raises OSError, nothing has changed.
        """
        previous = self._segments[-1] if self._segments else None
        number = previous.number + 1 if previous else 1
        salt = int.from_bytes(os.urandom(8), "little")
        head = records.SegmentHead(number, salt, previous.size if previous else 0)
        batch = records.encode_batch(
            salt, SEGMENT_HEAD_BYTES, [self._hard_state_record(), *self._buffer]
        )
        data = records.encode_head(head) + batch
        path = self._directory / f"{number:010d}{_SUFFIX}"
        temp_path = path.with_suffix(".new")
        fd = os.open(temp_path, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        try:
            zeros = bytes(allocate_bytes) if self._fsync else b""
            write_all(fd, data + zeros, 0)
            if self._fsync:
                os.fsync(fd)
            os.rename(temp_path, path)
            if self._fsync:
                sync_path(self._directory)
        except OSError:
            os.close(fd)
            temp_path.unlink(missing_ok=True)
            raise
        if self._fd >= 0:
            os.close(self._fd)
        self._fd = fd
        self._salt = salt
        self._offset = len(data)
        self._allocated = len(data) + len(zeros)
        self._segments.append(_Segment(number, path, self._buffer_max_index, len(data)))
        self._buffer_max_index = 0
        if self._is_reset:
            while len(self._segments) > 1:
                self._drop_oldest()
        self._needs_segment = self._is_reset = False

    def _drop_oldest(self) -> None:
        """Delete the oldest segment.

        Deleting oldest first ensures that there is no gap if a power failure undoes the latest
        deletions.
        """
        segment = self._segments.pop(0)
        try:
            segment.path.unlink(missing_ok=True)
        except OSError as error:
            logger.warning("raft_segment_stays path=%s error=%s", segment.path, error)

    def _find_segments(self) -> list[tuple[int, Path]]:
        """Delete unfinished files left by a crash and return the segments, oldest first."""
        self._directory.mkdir(exist_ok=True, mode=0o700)
        for path in self._directory.glob("*.new"):
            path.unlink()
        return find_segments(self._directory)

    def _recover(self, paths: list[tuple[int, Path]]) -> None:
        heads: list[records.SegmentHead] = []
        contents: list[bytes] = []
        for number, path in paths:
            contents.append(path.read_bytes())
            try:
                heads.append(records.decode_head(contents[-1]))
                if heads[-1].number != number:
                    raise records.Damage(0, f"its header has segment number {heads[-1].number}")
            except records.Damage as damage:
                raise _damage_error(path, damage) from None
        tail: records.Tail | None = None
        for position, (number, path) in enumerate(paths):
            is_last = position == len(paths) - 1
            limit = None if is_last else heads[position + 1].previous_bytes
            self._segments.append(_Segment(number, path))
            try:
                tail = self._replay_segment(contents[position], heads[position], limit)
            except records.Damage as damage:
                raise _damage_error(path, damage) from None
        assert tail is not None
        self._reopen(contents[-1], heads[-1], tail)

    def _replay_segment(
        self, data: bytes, head: records.SegmentHead, limit: int | None
    ) -> records.Tail:
        segment = self._segments[-1]
        for found in records.read_records(data, head.salt, limit):
            if isinstance(found, records.Tail):
                segment.size = found.end
                return found
            kind, index, term, content = found
            if kind == ENTRY:
                if self._entries and index != self.last_index + 1:
                    raise records.Damage(0, f"there is a gap before entry {index}")
                self._entries.append((content, index, term))
                segment.max_index = max(segment.max_index, index)
            elif kind == TRUNCATE:
                if self._entries:
                    del self._entries[max(0, index - self.first_index) :]
            elif kind == HARD:
                self._commit_index = self._commit_index_written = index
                self._term, self._vote = term, content.decode() or None
            elif kind == RESET:
                self._entries = [(NO_OP, index, term)]
                segment.max_index = max(segment.max_index, index)
            else:
                raise records.Damage(0, f"it has a record of unknown type {kind}")
        raise AssertionError("the tail comes last")

    def _reopen(self, data: bytes, head: records.SegmentHead, tail: records.Tail) -> None:
        """Prepare the newest segment for appending, and rewrite its last batch.

        A killed process may have left that batch only in the page cache. If that process's sync
        failed, the kernel wrongly considers the batch written. The process may also have renamed
        the segment without syncing the directory.
        """
        self.torn_bytes = tail.torn_bytes
        self._salt = head.salt
        self._offset = tail.end
        self._fd = os.open(self._segments[-1].path, os.O_RDWR | os.O_CLOEXEC)
        if tail.torn_bytes:
            logger.warning("raft_torn_tail bytes=%d offset=%d", tail.torn_bytes, tail.end)
            os.ftruncate(self._fd, tail.end)
        self._allocated = tail.end if tail.torn_bytes else len(data)
        write_all(self._fd, data[tail.last_batch : tail.end], tail.last_batch)
        if self._fsync:
            os.fsync(self._fd)
            sync_path(self._directory)
        self._is_closed = False


def find_segments(directory: Path) -> list[tuple[int, Path]]:
    """Return the segments after the last gap in the numbering, oldest first.

    Segments are deleted oldest first, so a gap means that the file system lost a deletion. A
    snapshot covered the segments before the gap; opening the log verifies that the snapshot reaches
    that far.
    """
    segments: list[tuple[int, Path]] = []
    for path in sorted(directory.glob(f"*{_SUFFIX}")):
        if not path.stem.isdigit():
            continue
        if segments and int(path.stem) != segments[-1][0] + 1:
            segments.clear()
        segments.append((int(path.stem), path))
    return segments


def _damage_error(path: Path, damage: records.Damage) -> BadPacket:
    return BadPacket(f"{path} is damaged at byte {damage.offset}: {damage}; {_HINT}")
