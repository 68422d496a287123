"""Find and read the entries of the volumes that differ from the copy.

Invariant: an entry that differs from its row in the index is covered by a hint, is polled, or is
below a directory without a watch. DESIGN.md describes the one exception, which the audit repairs.
"""

import contextlib
import errno
import itertools
import os
import stat
import time
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from cube.volumes.mirror import files
from cube.volumes.mirror.files import Entry, Tree, ancestors, is_directory, is_regular
from cube.volumes.mirror.index import (
    Audit,
    Compared,
    Index,
    compare,
    inode_of,
    unsettled_stamp,
    walk,
)
from cube.volumes.mirror.watcher import Hints, Watcher

SECOND_NS = 1_000_000_000
TICK_NS = 20_000_000  # two changes that are this close can have the same ctime
SUSPECTS_MAX = 50_000  # with more, a scan replaces the audit
PROBED_MAX = 200  # files at a time, which makes a scan twice as fast as probing each alone
DEFERRED_MAX = 50_000  # hard links and deleted directories that wait for the end of a pass

# These errors only mean that a task has changed the entry meanwhile, or has a lease on it.
_RACES = (
    errno.ENOENT,
    errno.ENOTDIR,
    errno.ELOOP,
    errno.ENXIO,
    errno.EINVAL,
    errno.ENODATA,
    errno.EAGAIN,
)


class TooMuchWork(Exception):
    """Raised when a pass exceeds its limit."""


class Change(NamedTuple):
    """The paths of one changed inode, or without a `status`, a path that no longer exists."""

    paths: list[bytes]
    status: os.stat_result | None


def differs(found: Compared) -> bool:
    _, status, row = found
    if status is None or row is None:
        return status is not None or row is not None
    version = inode_of(status), status.st_ctime_ns, status.st_size
    return version != (row.inode, row.stamp, row.size_bytes)


def _is_suspect(found: Compared) -> bool:
    # A directory's ctime changes with its children, which are compared themselves.
    return differs(found) and not (
        is_directory(found.status) and found.row and found.row.is_directory
    )


def _is_replaced_directory(found: Compared) -> bool:
    _, status, row = found
    if row is None or not row.is_directory:
        return False
    return status is None or not is_directory(status) or inode_of(status) != row.inode


def changed_at_ns(status: os.stat_result) -> int:
    """Return the ctime, rounded up if the file system keeps only whole seconds."""
    return status.st_ctime_ns if status.st_ctime_ns % SECOND_NS else status.st_ctime_ns + SECOND_NS


def is_since(at_ns: int, since_ns: int) -> bool:
    """Return True if `at_ns` is between `since_ns` and now. A later time is from a wrong clock."""
    return since_ns <= at_ns <= time.time_ns() + SECOND_NS


class Source:
    """The volumes that are being copied, and what is known about them.

    - `writers`: the files that may be open for writing. Every pass polls them.
    - `unwatched`: the directories for which the kernel had no watch. Every pass scans them.
    - `listed`: the directories that the last pass has listed.
    - `work`: the number of entries that the last pass has found changed, or scanned for a hint.
    """

    def __init__(self, root: str, volumes: Sequence[bytes]) -> None:
        self.tree = Tree(root)
        self.volumes = volumes
        self.index = Index()
        self.watcher = Watcher(volumes)
        self.writers: set[bytes] = set()
        self.unwatched: set[bytes] = set()
        self.listed: list[bytes] = []
        self.work = 0
        self._audit = Audit(self.tree, self.index, volumes)

    def look_again(self, paths: Sequence[bytes]) -> None:
        hints = Hints()
        hints.changed.update(paths)
        self.watcher.give_back(hints)

    def scan_again(self, path: bytes) -> None:
        hints = Hints()
        hints.trees.add(path)
        self.watcher.give_back(hints)

    def audit(self, *, is_complete: bool = False) -> int:
        """Take a step of the audit. Return how many changes the watcher has missed."""
        self.tree.close()
        step = self._audit.step(_is_suspect, is_complete=is_complete)
        suspects = list(itertools.islice(step, SUSPECTS_MAX))
        if len(suspects) == SUSPECTS_MAX:
            for volume in self.volumes:
                self.scan_again(volume)
        hints = self.watcher.take()
        known = hints.trees | hints.changed | hints.opened | self.writers | self.unwatched
        missed = [path for path in suspects if known.isdisjoint((path, *ancestors(path)))]
        hints.trees.update(missed)
        self.watcher.give_back(hints)
        # The event for a file with hard links may have named another of its paths.
        return sum(not self._links_of(compare(self.tree, self.index, path)) for path in missed)

    def changes(self, hints: Hints, work_max: int | None = None) -> Iterator[Change]:
        """Yield the changes in an order in which they can be applied. May raise TooMuchWork."""
        self.tree.close()
        self.listed = []
        self.work = 0
        parents = {files.parent_of(path) for path in hints.changed | hints.trees}
        for change in self._grouped(self._differences(hints, work_max)):
            parents.update(map(files.parent_of, change.paths))
            yield change
        # Applying the changes has altered the modification times of their directories.
        for path in sorted(parents - {b""}):
            if is_directory(status := self.tree.status(path)):
                yield Change([path], status)
            elif row := self.index.get(path):  # it was renamed meanwhile, and is corrected later
                self.index.put(path, row._replace(stamp=unsettled_stamp()))

    def _differences(self, hints: Hints, work_max: int | None) -> Iterator[Compared]:
        links: set[bytes] = set()
        for found in self._probing(self._candidates(hints)):
            if work_max is not None and self.work > work_max:
                raise TooMuchWork
            if differs(found) or (found.status and found.path in hints.changed):
                self.work += 1
                if _is_replaced_directory(found):
                    if work_max and self.index.count_below(found.path, work_max) == work_max:
                        raise TooMuchWork
                    links.update(self.index.links_into(found.path))
                elif found.path not in links:
                    links.update(self._links_of(found))
                yield found
        # A task may have written through a hard link that it has deleted since.
        yield from filter(differs, (compare(self.tree, self.index, path) for path in links))

    def _links_of(self, found: Compared) -> list[bytes]:
        row = found.row
        return self.index.other_paths(found.path, row.inode) if row and not row.is_directory else []

    def _candidates(self, hints: Hints) -> Iterator[Compared]:
        if self.unwatched:
            self.watcher.read_limit()
        trees = hints.trees | self.unwatched
        paths = (hints.changed | hints.opened | self.writers) - trees
        tops = sorted(path for path in trees if trees.isdisjoint(ancestors(path)))
        # Probes remove files from `writers`, but the pass may be given up and its hints given back.
        hints.opened |= self.writers
        self.unwatched = {path for path in self.unwatched if is_directory(self.tree.status(path))}
        for found in walk(self.tree, self.index, tops):
            if is_directory(found.status):
                self._watch(found.path, hints)
            elif files.parent_of(found.path) not in self.unwatched:
                self.work += 1
            yield found
        for path in sorted(paths):
            if trees.isdisjoint(ancestors(path)):
                yield compare(self.tree, self.index, path)

    def _watch(self, path: bytes, hints: Hints) -> None:
        self.listed.append(path)
        if self.watcher.watch(path, self.tree.locate(path)):
            self.work += 1
            if path in self.unwatched:
                self.unwatched.remove(path)
                hints.trees.add(path)  # in case the pass is given up
        else:
            self.unwatched.add(path)

    def _probing(self, candidates: Iterator[Compared]) -> Iterator[Compared]:
        """Yield the candidates. Files that seem unchanged are probed, and then compared again."""
        unchanged: list[Compared] = []
        for found in candidates:
            if not is_regular(found.status):
                self.writers.discard(found.path)
                yield found
            elif differs(found) or files.parent_of(found.path) in self.unwatched:
                yield found
            else:
                unchanged.append(found)
            if len(unchanged) == PROBED_MAX:
                yield from self._probed(unchanged)
                unchanged.clear()
        yield from self._probed(unchanged)

    def _probed(self, batch: list[Compared]) -> list[Compared]:
        opened: dict[bytes, int] = {}
        try:
            for path, status, _ in batch:
                try:
                    opened[path] = self._open(path)
                except OSError as error:
                    self._tolerate_race(error, Change([path], status))
            self._probe(opened)
            now = {path: os.fstat(file) for path, file in opened.items()}
            return [Compared(path, now.get(path, status), row) for path, status, row in batch]
        finally:
            for file in opened.values():
                os.close(file)

    def _open(self, path: bytes) -> int:
        return os.open(self.tree.locate(path), files.READING)

    def _probe(self, opened: dict[bytes, int]) -> None:
        """Update `writers` for these open files. A later writer will cause a hint."""
        self.watcher.forget_opens(opened)
        for path, file in opened.items():
            if files.may_have_writer(file):
                self.writers.add(path)
            else:
                self.writers.discard(path)

    def _grouped(self, differences: Iterator[Compared]) -> Iterator[Change]:
        """Join hard links. Put deleted directories last, because they may turn up elsewhere."""
        deferred: dict[tuple[bytes, int], Change] = {}
        for path, status, row in differences:
            if status is None and row and row.is_directory:
                deferred[path, -1] = Change([path], None)
            elif status is None or is_directory(status) or status.st_nlink == 1:
                yield Change([path], status)
            else:
                key = files.volume_of(path), inode_of(status)
                deferred.setdefault(key, Change([], status)).paths.append(path)
            if len(deferred) >= DEFERRED_MAX:
                yield from map(self._with_links, deferred.values())
                deferred.clear()
        yield from map(self._with_links, deferred.values())

    def _with_links(self, change: Change) -> Change:
        if change.status is None:
            return change
        paths = set(change.paths)
        for path in self.index.other_paths(change.paths[0], inode_of(change.status)):
            if (status := self.tree.status(path)) and status.st_ino == change.status.st_ino:
                paths.add(path)
        return Change(sorted(paths), change.status)

    def _tolerate_race(self, error: OSError, change: Change) -> None:
        if error.errno not in _RACES:
            raise error
        self.look_again(change.paths)
        if is_directory(change.status):
            self.scan_again(change.paths[0])  # its children cannot be copied without it

    @contextlib.contextmanager
    def read(self, change: Change, *, may_flush: bool) -> Iterator[tuple[Entry | None, int]]:
        """Yield the entry, and its descriptor if it is a regular file, or else -1.

        The entry is None if a task has just replaced it. The next pass then looks at it again.
        """
        entry, file = None, -1
        with contextlib.ExitStack() as stack:
            try:
                if is_regular(change.status):
                    file = stack.enter_context(files.closing(self._open(change.paths[0])))
                    self._probe({change.paths[0]: file})
                entry = self._entry(change, file, may_flush=may_flush)
            except OSError as error:
                self._tolerate_race(error, change)
            yield entry, file

    def _entry(self, change: Change, file: int, *, may_flush: bool) -> Entry:
        assert change.status is not None
        location = self.tree.locate(change.paths[0])
        has_writer = file >= 0 and change.paths[0] in self.writers
        # An asynchronous write sets the ctime when it begins, and causes no event when it ends.
        recent_ns = time.time_ns() - (SECOND_NS if has_writer else TICK_NS)
        status = os.fstat(file) if file >= 0 else os.lstat(location)
        if (status.st_ino, status.st_mode) != (change.status.st_ino, change.status.st_mode):
            raise FileNotFoundError(errno.ENOENT, "the entry was replaced")
        is_settled = not is_since(changed_at_ns(status), recent_ns)
        if has_writer and is_settled:
            is_settled = may_flush and try_to_flush(file)
        return Entry(
            paths=change.paths,
            inode=inode_of(status),
            stamp=status.st_ctime_ns if is_settled else unsettled_stamp(),
            mode=status.st_mode,
            owner=(status.st_uid, status.st_gid),
            mtime_ns=status.st_mtime_ns,
            size_bytes=status.st_size,
            used_bytes=status.st_blocks * 512,
            device=status.st_rdev,
            link_target=os.readlink(location) if stat.S_ISLNK(status.st_mode) else b"",
            attributes=files.attributes_of(location),
        )


def try_to_flush(file: int) -> bool:
    """Flush a file, after which the next write to any mapped page of it changes its ctime."""
    try:
        os.fsync(file)
    except OSError:  # data must still be able to leave a failing disk
        return False
    return True
