"""Collect the paths that may have changed, from the kernel's events. See inotify(7).

The kernel queues an event before its system call returns, so no marker event is needed: once the
queue has been read, every finished call is known.
"""

import contextlib
import os
import select
import threading
import time
from collections.abc import Iterable, Sequence

from inotify_simple import INotify, flags

HINT_BYTES_MAX = 24 << 20  # beyond this, one scan replaces the hints
HINT_OVERHEAD_BYTES = 100
WATCH_LIMIT = "/proc/sys/fs/inotify/max_user_watches"
WATCHES_PERCENT_MAX = 75  # of the kernel's limit, which the host's other senders share
WATCHES_MAX = 1_000_000
WATCHES_UID = 65533  # has no account, and exists even if Docker remaps users
BATCH_S = 0.02

_NAMING = flags.CREATE | flags.DELETE | flags.MOVED_FROM | flags.MOVED_TO
_EVENTS = _NAMING | flags.MODIFY | flags.ATTRIB | flags.OPEN | flags.CLOSE_WRITE


def _open_inotify() -> INotify:
    """Create an inotify instance, as WATCHES_UID if permitted.

    The kernel limits instances and watches by their creator's user id. If large volumes used up
    root's, systemd and Docker would get none.
    """
    user = os.geteuid()
    with contextlib.suppress(OSError):
        os.seteuid(WATCHES_UID)
    try:
        return INotify()
    finally:
        os.seteuid(user)


class Hints:
    """The paths to look at."""

    def __init__(self) -> None:
        self.trees: set[bytes] = set()  # anything at or below these may have changed
        self.changed: set[bytes] = set()
        self.opened: set[bytes] = set()  # a write through mmap causes no other event
        self.closed: set[bytes] = set()  # by a writer


class Watcher:
    """The watches on a set's directories. A thread keeps the kernel's short queue empty."""

    def __init__(self, volumes: Sequence[bytes]) -> None:
        self._volumes = volumes
        self._lock = threading.Lock()
        self._paths: dict[int, bytes] = {}  # by watch descriptor
        self._inotify: INotify | None = None
        self._hints = Hints()
        self._start_over()
        self._watches_max = 0
        self.read_limit()

    def read_limit(self) -> None:
        """Use as many watches as the kernel allows now. Without any, every directory is scanned."""
        with contextlib.suppress(OSError), open(WATCH_LIMIT, "rb") as limit:
            self._watches_max = min(int(limit.read()) * WATCHES_PERCENT_MAX // 100, WATCHES_MAX)
            if self._inotify is None:
                self._inotify = _open_inotify()
                threading.Thread(
                    target=self._keep_reading, args=[self._inotify], daemon=True
                ).start()

    def watch(self, path: bytes, location: bytes) -> bool:
        """Watch a directory, or note its new path. Return False if that is impossible."""
        if self._inotify is None:
            return False
        with self._lock, contextlib.suppress(OSError):
            watch = self._inotify.add_watch(location, _EVENTS | flags.ONLYDIR | flags.DONT_FOLLOW)
            if watch in self._paths or len(self._paths) < self._watches_max:
                self._paths[watch] = path
                return True
            self._inotify.rm_watch(watch)
        return False

    def take(self) -> Hints:
        """Return the hints about all calls that have finished since the last take()."""
        with self._lock:
            self._read()
            hints, self._hints = self._hints, Hints()
            self._hint_bytes = 0
        return hints

    def give_back(self, hints: Hints) -> None:
        with self._lock:
            self._hints.trees |= hints.trees
            self._hints.changed |= hints.changed
            self._hints.opened |= hints.opened

    def has_changes(self) -> bool:
        return bool(self._hints.trees or self._hints.changed)

    def forget_opens(self, paths: Iterable[bytes]) -> None:
        """Drop the hints that the caller has caused by opening these files. It must probe them next."""
        with self._lock:
            self._read()
            for path in self._hints.opened.intersection(paths):
                self._hints.opened.remove(path)
                self._hint_bytes -= len(path) + HINT_OVERHEAD_BYTES

    def _keep_reading(self, inotify: INotify) -> None:
        while select.select([inotify], [], []):
            with self._lock:
                self._read()
            time.sleep(BATCH_S)

    def _read(self) -> None:
        for watch, mask, _, name in self._inotify.read(timeout=0) if self._inotify else ():
            if mask & flags.Q_OVERFLOW or self._hint_bytes > HINT_BYTES_MAX:
                self._start_over()
            if mask & flags.IGNORED:
                self._paths.pop(watch, None)
            elif directory := self._paths.get(watch):
                self._note(directory + b"/" + os.fsencode(name) if name else directory, mask)

    def _note(self, path: bytes, mask: int) -> None:
        if mask == flags.OPEN | flags.ISDIR:
            return
        if mask & flags.OPEN:
            paths = self._hints.opened
        elif mask & flags.CLOSE_WRITE:
            paths = self._hints.closed
        elif mask & flags.ISDIR and mask & _NAMING:
            paths = self._hints.trees
        else:
            paths = self._hints.changed
        if path not in paths:
            paths.add(path)
            self._hint_bytes += len(path) + HINT_OVERHEAD_BYTES

    def _start_over(self) -> None:
        self._hints = Hints()
        self._hints.trees.update(self._volumes)
        self._hint_bytes = 0
