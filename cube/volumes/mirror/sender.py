"""Bring a copy up to date in live passes, and then make it show one instant."""

import contextlib
import os
import stat
import statistics
import time
from collections import deque
from collections.abc import Iterator
from typing import NamedTuple, Protocol

from cube.volumes.mirror import blocks, files, patches
from cube.volumes.mirror.blocks import Patch, block_bytes
from cube.volumes.mirror.changes import (
    SECOND_NS,
    TICK_NS,
    Change,
    Source,
    TooMuchWork,
    changed_at_ns,
    differs,
    is_since,
    try_to_flush,
)
from cube.volumes.mirror.files import Entry, ancestors, is_directory
from cube.volumes.mirror.index import Row, compare, inode_of, row_of, unsettled_stamp
from cube.volumes.mirror.patches import Base
from cube.volumes.mirror.stream import LARGE_BYTES
from cube.volumes.mirror.watcher import Hints

RENAMED_BYTES_MIN = 256 << 10  # sending less again is quicker than the flushes around a rename
PASSES_MAX = 100
SHORT_PASS_S = 0.1
CAPTURED_MAX = 2_000  # with more work than this, a capture gives up, so that its freeze is short
CAPTURES_MAX = 5  # without a freeze
STAGED_IN_MEMORY_BYTES_MAX = 32 << 20
CACHED_BYTES_MAX = 512 << 20  # half of a helper container's memory
FLUSHED_FILES_MAX = 64  # with more files than this, it is faster to flush the whole file system
PATCHED_BYTES_MIN = 4 << 20  # a smaller file is always staged whole
BASES_MAX = 256
RECENT_SPEEDS_MAX = 5
REWRITTEN_MAX = 1_000
SPARE_BYTES = 64 << 20

_CLOCK_REALTIME_COARSE = 5  # the clock that stamps files


class Sink(Protocol):
    """The copy, on this host or another."""

    def put(self, entry: Entry, file: int, base: Row | None, patch: Patch | None) -> int:
        """Write an entry, and return its Row.digest.

        `base` is the version at its path, if that may be changed in place. With a `patch` to that
        version, `file` has only the patch's blocks.
        """

    def digests(self, path: bytes, row: Row) -> bytes | None:
        """Return the digests of the blocks of this version of a large file, if they are known."""

    def remove(self, path: bytes) -> None: ...

    def rename(self, old: bytes, new: bytes) -> None: ...


class LocalCopy(files.Tree):
    """The Sink for a staging copy."""

    def put(self, entry: Entry, file: int, base: Row | None, patch: Patch | None) -> int:
        if patch is None:
            self.write(entry, lambda copy: files.copy_contents(file, copy, SPARE_BYTES))
            return 0
        extents = (
            extent
            for number, block in blocks.blocks_of(file, entry.size_bytes, patch)
            for extent in blocks.extents_of(number, block, entry.size_bytes)
        )
        self.write(entry, lambda copy: blocks.write_extents(copy, extents), in_place=True)
        return 0

    def digests(self, path: bytes, row: Row) -> bytes | None:
        with files.closing(os.open(self.locate(path), files.READING)) as file:
            return blocks.digests_of(file, row.size_bytes)


class _Staged(NamedTuple):
    change: Change
    entry: Entry | None = None
    contents: str = ""  # the path of a temporary file
    patch: Patch | None = None


class BusyFile(NamedTuple):
    """The largest file that a freeze had to read whole, and the usual time for all such files."""

    path: bytes
    size_bytes: int
    pause_ms: int


class Sender:
    """The passes over a source. Captured files go to the directory `memory` or `scratch`.

    `used_bytes` is the disk usage of the copy, and `changed_bytes` adds up the files sent.
    `compared_bytes` adds up what captures have read of large files only to find their changes.
    """

    def __init__(self, source: Source, sink: Sink, *, memory: str, scratch: str) -> None:
        self._source = source
        self._index = source.index
        self._sink = sink
        self._memory = memory
        self._scratch = scratch
        self._staged: list[_Staged] = []
        self._captured = Hints()  # the hints that `_staged` answers
        self._in_memory_bytes = 0
        self._has_renamed = False
        self._busy: list[bytes] = []
        self._bases: dict[bytes, Base] = {}  # of the busy files that cannot be cloned
        self._unchecked: list[tuple[Base, bytes, int]] = []  # open files, staged only at their end
        self._rewritten: deque[bytes] = deque(maxlen=REWRITTEN_MAX)  # these do not only grow
        self._speeds: deque[float] = deque(maxlen=RECENT_SPEEDS_MAX)  # staged bytes a second
        self._can_clone = _can_clone(scratch, source.tree.status(source.volumes[0]))
        self.busy_file: BusyFile | None = None  # as of the last capture
        self.compared_bytes = 0
        self._unflushed: set[bytes] = set()
        self.used_bytes = sum(map(self._index.used_bytes_below, source.volumes))
        self.changed_bytes = 0

    def live_pass(self, *, skips_busy: bool) -> None:
        """Send the changes straight from the volumes. If nothing writes, the copy is then exact."""
        self.discard_capture()
        self._has_renamed = False
        self._send_changes(skips_busy=skips_busy, follows_renames=True)
        if self._has_renamed:
            self._send_changes(skips_busy=skips_busy, follows_renames=False)

    def _send_changes(self, *, skips_busy: bool, follows_renames: bool) -> None:
        self._busy = []
        for change in self._source.changes(self._source.watcher.take()):
            if change.status is None:
                self._remove(change.paths[0])
            elif skips_busy and _is_busy(change.status):
                self._busy += change.paths
            else:
                with self._source.read(change, may_flush=True) as (entry, file):
                    if entry and follows_renames:
                        self._follow_rename(entry)
                    if entry:
                        self._put(entry, file)
        self._source.look_again(self._busy)

    def catch_up(self) -> None:
        """Repeat live passes until little is left, or until more of them would not help."""
        previous_s = float("inf")
        for _ in range(PASSES_MAX):
            began_s = time.monotonic()
            self.live_pass(skips_busy=True)
            took_s = time.monotonic() - began_s
            is_shrinking = SHORT_PASS_S < took_s < previous_s * 0.75
            if not is_shrinking and self._source.work < CAPTURED_MAX // 2:
                return
            previous_s = took_s

    def capture_live(self) -> bool:
        """Try to stage the remaining changes as of one instant, while the tasks run."""
        source = self._source
        self.prepare_capture()
        open_files = self._open_all(sorted(source.writers.intersection(self._busy)))
        sizes = (os.fstat(file).st_size for path, file in open_files if not self._grows(path, file))
        if sum(sizes) > STAGED_IN_MEMORY_BYTES_MAX:
            return False  # they would change again before they had been copied
        deadline_s = time.monotonic() + CAPTURES_MAX * SHORT_PASS_S / 2
        for _ in range(CAPTURES_MAX):
            flushed_ns = time.clock_gettime_ns(_CLOCK_REALTIME_COARSE)
            written = [
                path
                for path in source.writers.union(self._busy)
                if differs(compare(source.tree, self._index, path))
            ]
            flushed = {
                path: flushed_ns for path, file in self._open_all(written) if try_to_flush(file)
            }
            if self._capture(time.clock_gettime_ns(_CLOCK_REALTIME_COARSE), flushed):
                return self.confirm_capture()
            if time.monotonic() > deadline_s:
                break
            time.sleep(TICK_NS / SECOND_NS)
        return False

    def prepare_capture(self) -> None:
        """Learn which blocks of the large busy files the copy has, and send it most of the rest."""
        self.busy_file = None
        self._bases = {}
        for path, file in self._open_all([] if self._can_clone else self._busy):
            status = os.fstat(file)
            is_large = files.is_regular(status) and status.st_size >= PATCHED_BYTES_MIN
            if not is_large or status.st_nlink > 1 or len(self._bases) == BASES_MAX:
                continue
            base = self._base_of(path, status)
            lacking_bytes = status.st_size - (base.row.size_bytes if base else 0)
            if is_sent_early := lacking_bytes > STAGED_IN_MEMORY_BYTES_MAX:
                with self._source.read(Change([path], status), may_flush=False) as (entry, opened):
                    if entry:
                        self._put(entry._replace(stamp=unsettled_stamp()), opened)
                base = self._base_of(path, status)
            if base:
                self._bases[path] = base._replace(is_fresh=is_sent_early)

    def _base_of(self, path: bytes, status: os.stat_result) -> Base | None:
        row = self._index.get(path)
        if row is None or row.size_bytes < LARGE_BYTES or not self._is_patchable(path, row, status):
            return None
        digests = self._sink.digests(path, row)
        return None if digests is None else Base(row, digests)

    def _is_patchable(self, path: bytes, row: Row, status: os.stat_result) -> bool:
        """Return True if the copy has this version of the file, alone, and with the same blocks."""
        is_same_file = not row.is_directory and row.inode == inode_of(status)
        is_alone = status.st_nlink == 1 and not self._index.other_paths(path, row.inode)
        has_same_blocks = block_bytes(row.size_bytes) == block_bytes(status.st_size)
        return is_same_file and is_alone and has_same_blocks and self._index.get(path) == row

    def _grows(self, path: bytes, file: int) -> bool:
        """Return True if the file has probably changed only at its end."""
        if (base := self._bases.get(path)) is None or path in self._rewritten:
            return False
        growth_bytes = os.fstat(file).st_size - base.row.size_bytes
        return growth_bytes > 0 or (growth_bytes == 0 and base.is_fresh)  # an upload has just ended

    def prepare_freeze(self) -> None:
        """Shorten the coming freeze by flushing the busy files and reading them into the cache."""
        with files.closing(os.open(os.devnull, os.O_WRONLY)) as nowhere:
            for path, file in self._open_all(self._busy):
                try_to_flush(file)
                is_read = not (self._can_clone or self._grows(path, file))
                if is_read and os.fstat(file).st_size < CACHED_BYTES_MAX:
                    with contextlib.suppress(OSError):
                        os.sendfile(nowhere, file, 0, CACHED_BYTES_MAX)

    def confirm_capture(self) -> bool:
        """Return True if the files that were staged only at their end have not changed elsewhere.

        Otherwise, discard the capture.
        """
        wrong = [path for base, path, file in self._unchecked if not base.is_start_of(file)]
        self.compared_bytes += sum(base.row.used_bytes for base, _, _ in self._unchecked)
        self._close_unchecked()
        if wrong:
            self._rewritten += wrong
            self.discard_capture()
        return not wrong

    def capture_frozen(self) -> bool:
        """Stage the remaining changes. Return False if they are too many, or something writes."""
        began_s = time.monotonic()
        is_staged = self._capture(time.time_ns(), flushed=None)
        self._note_busy_file(time.monotonic() - began_s)
        return is_staged

    def _note_busy_file(self, took_s: float) -> None:
        """Estimate the usual pause from the size of the files, so that one slow freeze is ignored."""
        growing = {path for _, path, _ in self._unchecked}
        sizes = {
            entry.paths[0]: min(entry.size_bytes, entry.used_bytes)
            for _, entry, contents, _ in self._staged
            if entry and contents and entry.paths[0] not in growing
        }
        total_bytes = sum(sizes.values())
        if total_bytes > STAGED_IN_MEMORY_BYTES_MAX and not self._can_clone:
            self._speeds.append(total_bytes / took_s)
            pause_ms = round(1000 * total_bytes / statistics.median_high(self._speeds))
            largest = max(sizes, key=sizes.__getitem__)
            self.busy_file = BusyFile(largest, sizes[largest], pause_ms)

    def _capture(self, instant_ns: int, flushed: dict[bytes, int] | None) -> bool:
        """Stage the changes, and check that none of those entries has changed since the instant.

        Other entries may have, because the copy already holds them as they were. A running writer
        can change a dirty page unnoticed, so its file must be unchanged since it was `flushed`.
        """
        source = self._source

        def is_steady(path: bytes) -> bool:
            if (status := source.tree.status(path)) is None:
                return False
            if flushed is None:
                return not is_since(status.st_ctime_ns, instant_ns)
            since_ns = flushed.get(path, 0) if path in source.writers else instant_ns
            return not is_since(changed_at_ns(status), since_ns)

        self._captured = source.watcher.take()
        with contextlib.suppress(TooMuchWork):
            changes = list(source.changes(self._captured, CAPTURED_MAX))
            read = [paths[0] for paths, status in changes if status and not is_directory(status)]
            read += source.listed
            is_staged = all(map(is_steady, read)) and all(map(self._stage, changes))
            if is_staged and all(map(is_steady, read)) and not self._has_later_events(changes):
                return True
        self.discard_capture()
        return False

    def _stage(self, change: Change) -> bool:
        if change.status is None:
            self._staged.append(_Staged(change))
            return True
        with self._source.read(change, may_flush=False) as (entry, file):
            if entry is None or file < 0:
                self._staged.append(_Staged(change, entry))
                return entry is not None
            fits = self._in_memory_bytes + entry.size_bytes <= STAGED_IN_MEMORY_BYTES_MAX
            self._in_memory_bytes += entry.size_bytes if fits else 0
            contents = f"{self._memory if fits else self._scratch}/staged-{len(self._staged)}"
            with files.closing(os.open(contents, os.O_WRONLY | os.O_CREAT | os.O_EXCL)) as copy:
                self._staged.append(_Staged(change, entry, contents))
                if not fits and (patch := self._stage_patch(entry.paths[0], file, copy)):
                    self._staged[-1] = _Staged(change, entry, contents, patch)
                else:
                    files.copy_contents(file, copy, 0 if fits else SPARE_BYTES)
        return True

    def _stage_patch(self, path: bytes, file: int, staged: int) -> Patch | None:
        """Stage the blocks that the copy lacks. Return None if those are not known."""
        base = self._bases.get(path)
        if base is None or not self._is_patchable(path, base.row, os.fstat(file)):
            return None
        if self._grows(path, file):
            self._unchecked.append((base, path, os.dup(file)))
            return patches.stage_end(file, base, staged, SPARE_BYTES)
        self.compared_bytes += base.row.used_bytes
        patch = patches.stage_changes(file, base, staged, SPARE_BYTES)
        has_only_grown = not patch.numbers and patch.rest == base.whole_blocks
        if has_only_grown and path in self._rewritten:
            self._rewritten.remove(path)  # as a log does after it has been truncated
        elif not has_only_grown and path not in self._rewritten:
            self._rewritten.append(path)
        return patch

    def _has_later_events(self, changes: list[Change]) -> bool:
        paths = self._captured.changed | self._captured.trees
        paths.update(path for change in changes for path in change.paths)
        directories = {directory for path in paths for directory in ancestors(path)}
        # A rename or deletion is visible before its event, but locks its directory until then.
        for directory in directories:
            next(self._source.tree.children(directory), None)
        later = self._source.watcher.take()
        self._source.watcher.give_back(later)
        has_overflowed = not later.trees.isdisjoint(self._source.volumes)
        is_moved = not later.trees.isdisjoint(paths | directories)
        return has_overflowed or is_moved or not paths.isdisjoint(later.changed | later.closed)

    def send_capture(self) -> None:
        """Send the staged changes, after which the copy shows their instant."""
        for change, entry, contents, patch in self._staged:
            if entry is None:
                self._remove(change.paths[0])
            else:
                with files.closing(os.open(contents or os.devnull, os.O_RDONLY)) as file:
                    self._put(entry, file, patch)
        self._captured = Hints()
        self._delete_staged()

    def discard_capture(self) -> None:
        self._source.watcher.give_back(self._captured)
        self._captured = Hints()
        self._delete_staged()

    def _delete_staged(self) -> None:
        for staged in self._staged:
            if staged.contents:
                os.unlink(staged.contents)
        self._close_unchecked()
        self._staged = []
        self._in_memory_bytes = 0

    def _close_unchecked(self) -> None:
        while self._unchecked:
            os.close(self._unchecked.pop()[2])

    def flush(self) -> None:
        """Flush the originals of what was sent, so that a power cut cannot destroy them."""
        if len(self._unflushed) <= FLUSHED_FILES_MAX:
            for _, file in self._open_all(sorted(self._unflushed)):
                try_to_flush(file)
        else:
            for volume in self._source.volumes:
                with contextlib.suppress(OSError):
                    self._source.tree.flush_file_system(volume)
        self._unflushed.clear()

    def _open_all(self, paths: list[bytes]) -> Iterator[tuple[bytes, int]]:
        tree = self._source.tree
        for path in paths:
            status = tree.status(path)
            if files.is_regular(status) or is_directory(status):
                with (
                    contextlib.suppress(OSError),
                    files.closing(os.open(tree.locate(path), files.READING)) as file,
                ):
                    yield path, file

    def _has_parent(self, path: bytes) -> bool:
        """Return False if the path's directory is too new to be in the copy. Its scan is due."""
        parent = files.parent_of(path)
        row = self._index.get(parent)
        return row.is_directory if row else not parent

    def _put(self, entry: Entry, file: int, patch: Patch | None = None) -> None:
        # The paths were found at different times, so one may even be below another.
        found = set(entry.paths)
        paths = [path for path in entry.paths if found.isdisjoint(ancestors(path))]
        if not (paths := list(filter(self._has_parent, paths))):
            return
        entry = entry._replace(paths=paths)
        row = row_of(entry)
        base = self._base_for(entry)
        if patch and base != self._bases[paths[0]].row:
            raise RuntimeError("a large file was replaced while it was being copied")
        for path in paths:
            old = self._index.get(path)
            if old and old.is_directory != row.is_directory:
                self._remove(path)
                old = None
            if path not in self._source.volumes:
                self.used_bytes += row.used_bytes - (old.used_bytes if old else 0)
        row = row._replace(digest=self._sink.put(entry, file, base, patch))
        for path in paths:
            self._index.put(path, row)
        self.changed_bytes += entry.size_bytes if stat.S_ISREG(entry.mode) else 0
        if len(self._unflushed) <= FLUSHED_FILES_MAX:
            self._unflushed.add(paths[0])
        if entry.stamp < 0 and not row.is_directory:
            self._source.look_again(paths)

    def _base_for(self, entry: Entry) -> Row | None:
        """Return the row of the copy's file, unless another path shares that file."""
        path, *links = entry.paths
        if links or not stat.S_ISREG(entry.mode):
            return None
        row = self._index.get(path)
        if row is None or row.is_directory:
            return None
        return None if self._index.other_paths(path, row.inode) else row

    def _remove(self, path: bytes) -> None:
        if row := self._index.get(path):
            self.used_bytes -= row.used_bytes + self._index.used_bytes_below(path)
            self._index.remove(path)
            self._sink.remove(path)

    def _follow_rename(self, entry: Entry) -> None:
        """Rename the copy's directory that has this inode. A scan then corrects a wrong guess."""
        new = entry.paths[0]
        if not stat.S_ISDIR(entry.mode) or not self._has_parent(new):
            return
        if (row := self._index.get(new)) and row.inode == entry.inode:
            return
        for old in self._index.other_paths(new, entry.inode):
            is_nested = old in ancestors(new) or new in ancestors(old)
            if not is_nested and self._index.used_bytes_below(old) >= RENAMED_BYTES_MIN:
                self._remove(new)
                self._index.rename(old, new)
                self._sink.rename(old, new)
                self._source.scan_again(old)
                self._has_renamed = True
                return


def _can_clone(scratch: str, volume: os.stat_result | None) -> bool:
    """Return True if the volume's files can be cloned into the scratch directory."""
    with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
        one, other = (
            stack.enter_context(files.closing(os.open(scratch, os.O_TMPFILE | os.O_RDWR)))
            for _ in range(2)
        )
        is_same_disk = volume is not None and volume.st_dev == os.stat(scratch).st_dev
        return is_same_disk and files.try_to_clone(one, other)
    return False


def _is_busy(status: os.stat_result) -> bool:
    is_large = files.is_regular(status) and status.st_size >= LARGE_BYTES
    return is_large and is_since(status.st_ctime_ns, time.time_ns() - SECOND_NS)
