"""The index of a copy, which records the version of each entry that the copy has."""

import os
import sqlite3
import stat
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

from cube.volumes.mirror.files import Entry, Tree, is_directory, volume_of

PAGE_ROWS = 1_000
SEEN_MAX = 50_000  # names of one directory that a walk keeps in memory
LOCK_WAIT_S = 60.0
CACHE_KIB = 16 << 10  # of the sender's index
CACHE_KIB_MAX = 512 << 10
# The share of the time that is spent on comparing a tree with its index, and each step's limits.
AUDIT_SHARE = 0.001
AUDIT_S_MIN = 0.01
AUDIT_S_MAX = 30.0

_SCHEMA = """
PRAGMA locking_mode = EXCLUSIVE;
PRAGMA journal_mode = {journal};
PRAGMA journal_size_limit = 1000000;
PRAGMA wal_autocheckpoint = 100;
PRAGMA synchronous = FULL;
PRAGMA cache_size = -{cache_kib};
CREATE TABLE IF NOT EXISTS entries (
    parent, name, inode, stamp, size, used, is_directory, digest, fingerprint,
    PRIMARY KEY (parent, name)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS position AS SELECT 0 AS round, 0 AS offset;
"""
_AT = "parent = ? AND name = ?"
_BELOW = "parent >= ? AND parent < ?"


class Row(NamedTuple):
    """A version of an entry. Equal rows mean equal contents.

    `stamp` is the original's ctime, which no task can set. It is random and negative if the entry
    could have changed again without a new ctime. `digest` identifies the contents of a small
    file, and is otherwise 0. Only the receiver sets `fingerprint`.
    """

    inode: int
    stamp: int
    size_bytes: int
    used_bytes: int
    is_directory: bool
    digest: int = 0
    fingerprint: int = 0


class Compared(NamedTuple):
    """A path, with its status in the tree and its row in the index. Either may be missing."""

    path: bytes
    status: os.stat_result | None
    row: Row | None


def row_of(entry: Entry) -> Row:
    used_bytes = entry.used_bytes // len(entry.paths)
    return Row(
        entry.inode,
        entry.stamp,
        entry.size_bytes,
        used_bytes,
        stat.S_ISDIR(entry.mode),
        entry.digest,
    )


def inode_of(status: os.stat_result) -> int:
    return status.st_ino % 2**63  # SQLite's integers are signed


def unsettled_stamp() -> int:
    return -int.from_bytes(os.urandom(7))


class Index:
    """An SQLite table of rows by path.

    Without a `file`, it is the sender's index: temporary, and in memory until it outgrows its cache.
    """

    def __init__(self, file: str = "") -> None:
        self._db = sqlite3.connect(file, timeout=LOCK_WAIT_S)
        if file:
            self._db.executescript(_SCHEMA.format(journal="WAL", cache_kib=2 << 10))
        else:
            self._db.executescript(_SCHEMA.format(journal="OFF", cache_kib=CACHE_KIB))
            self._db.execute("CREATE INDEX inodes ON entries (inode)")

    def stay_in_memory(self) -> None:
        """Let the cache grow instead of writing to the disk."""
        self._db.execute(f"PRAGMA cache_size = -{CACHE_KIB_MAX}")

    def get(self, path: bytes) -> Row | None:
        found = self._db.execute(f"SELECT * FROM entries WHERE {_AT}", _key(path)).fetchone()
        return Row(*found[2:]) if found else None

    def put(self, path: bytes, row: Row) -> None:
        self._db.execute(
            "REPLACE INTO entries VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)", _key(path) + row
        )

    def remove(self, path: bytes) -> None:
        self._db.execute(f"DELETE FROM entries WHERE {_AT}", _key(path))
        self._db.execute(f"DELETE FROM entries WHERE {_BELOW}", _range(path))

    def rename(self, old: bytes, new: bytes) -> None:
        """Move a directory's row and all rows below it to a path that has none."""
        update = "UPDATE entries SET parent ="
        self._db.execute(f"{update} ?, name = ? WHERE {_AT}", _key(new) + _key(old))
        self._db.execute(
            f"{update} CAST(? || substr(parent, ?) AS BLOB) WHERE {_BELOW}",
            (new, len(old) + 1, *_range(old)),
        )

    def used_bytes_below(self, path: bytes) -> int:
        query = f"SELECT total(used) FROM entries WHERE {_BELOW}"
        return int(self._db.execute(query, _range(path)).fetchone()[0])

    def other_paths(self, path: bytes, inode: int) -> list[bytes]:
        """Return the other paths in the same volume that have this inode."""
        rows = self._db.execute("SELECT parent, name FROM entries WHERE inode = ?", (inode,))
        paths = (parent + name for parent, name in rows)
        return [other for other in paths if other != path and volume_of(other) == volume_of(path)]

    def links_into(self, path: bytes) -> list[bytes]:
        """Return the paths outside a directory that share an inode with a file below it."""
        inodes = f"SELECT inode FROM entries WHERE {_BELOW} AND NOT is_directory"
        query = f"SELECT parent, name FROM entries WHERE inode IN ({inodes}) AND NOT ({_BELOW})"
        paths = (parent + name for parent, name in self._db.execute(query, _range(path) * 2))
        return [other for other in paths if volume_of(other) == volume_of(path)]

    def count_below(self, path: bytes, limit: int) -> int:
        query = f"SELECT count(*) FROM (SELECT 1 FROM entries WHERE {_BELOW} LIMIT ?)"
        return int(self._db.execute(query, (*_range(path), limit)).fetchone()[0])

    def children(self, path: bytes) -> Iterator[tuple[bytes, Row]]:
        query = "SELECT * FROM entries WHERE parent = ? AND name > ? ORDER BY name LIMIT ?"
        name = b""
        while page := self._db.execute(query, (path + b"/", name, PAGE_ROWS)).fetchall():
            for parent, name, *row in page:
                yield parent + name, Row(*row)

    def position(self) -> tuple[int, int]:
        """Return the round and the offset up to which the redo log has been applied."""
        round_, offset = self._db.execute("SELECT * FROM position").fetchone()
        return round_, offset

    def commit(self, position: tuple[int, int]) -> None:
        self._db.execute("UPDATE position SET round = ?, offset = ?", position)
        self._db.commit()


def _key(path: bytes) -> tuple[bytes, bytes]:
    parent, slash, name = path.rpartition(b"/")
    return parent + slash, name


def _range(path: bytes) -> tuple[bytes, bytes]:
    return path + b"/", path + b"0"  # "0" is the byte after "/"


def compare(tree: Tree, index: Index, path: bytes) -> Compared:
    return Compared(path, tree.status(path), index.get(path))


def walk(tree: Tree, index: Index, tops: Sequence[bytes]) -> Iterator[Compared]:
    """Compare the `tops` and everything below them. A directory is yielded before it is listed."""

    def children(directory: bytes) -> Iterator[tuple[bytes, Row | None]]:
        seen: set[bytes] = set()
        for path, row in index.children(directory):
            if len(seen) < SEEN_MAX:
                seen.add(path)
            yield path, row
        for path in tree.children(directory):
            if path not in seen and (len(seen) < SEEN_MAX or index.get(path) is None):
                yield path, None

    listings: list[Iterator[tuple[bytes, Row | None]]] = [((top, index.get(top)) for top in tops)]
    while listings:
        for path, row in listings.pop():
            status = tree.status(path)
            yield Compared(path, status, row)
            if is_directory(status):
                listings.append(children(path))


class Audit:
    """An endless walk in small steps, which finds the changes that nothing has announced."""

    def __init__(self, tree: Tree, index: Index, volumes: Sequence[bytes]) -> None:
        self._begin = partial(walk, tree, index, volumes)
        self._compare = partial(compare, tree, index)
        self._walk = self._begin()
        self._stepped_at_s = time.monotonic()

    def step(
        self, is_suspect: Callable[[Compared], bool], *, is_complete: bool = False
    ) -> Iterator[bytes]:
        """Yield suspect paths until the walk ends, or has used its share of the time.

        A step that `is_complete` covers the whole tree, however long that takes.
        """
        now_s = time.monotonic()
        share_s = (now_s - self._stepped_at_s) * AUDIT_SHARE
        deadline_s = now_s + min(max(AUDIT_S_MIN, share_s), AUDIT_S_MAX)
        self._stepped_at_s = now_s
        for found in self._begin() if is_complete else self._walk:
            # The walk may have read the row several rounds ago.
            if is_suspect(found) and is_suspect(self._compare(found.path)):
                yield found.path
            if not is_complete and time.monotonic() > deadline_s:
                return
        self._walk = self._begin()
