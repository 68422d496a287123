"""Choose the files of an abandoned copy that can safely be added to the current copy.

A file is salvaged if the current copy lacks it and it is newer than the standby's copy was. An
older file that is missing must have been deleted after the failover. Age is judged by ctime, which
a rename changes and a task cannot set.

A file is *partial* if a round caught it half written, and it has not changed since. Its whole version
replaces it, provided that it begins with the same bytes. Only the transfer can check that.
"""

import enum
import posixpath
import re
from collections.abc import Container, Iterator

import msgspec

from cube.compose.database_files import MARKERS

DEPTH_MAX = 100
PATH_BYTES_MAX = 3_900  # PATH_MAX, less the directories in which the files arrive
# The names that reveal a database or a repository, for `grep -E`.
LANDMARKS = rf"{MARKERS.pattern}|root\.bolt|HEAD|objects"
# MinIO has an xl.meta for each upload, and Redis may share its directory.
FALSE_LANDMARKS = r"(xl\.meta|\.aof)$"

_JOURNAL_SUFFIXES = (b"-wal", b"-shm", b"-journal", b".wal")
_DATABASE_PART = re.compile(
    rb".*\.(aof|rdb|sst|ldb|vlog|tsm)|[0-9a-f-]+\.snap|(log|snapshot)\.[0-9a-f]+|[0-9]{20}\.log"
)
_TEMPORARY = re.compile(
    rb"(.*\.)?(lock|pid)|.*\.(lck|tmp|temp|part|partial|swp)|\.~lock\..*", re.IGNORECASE
)
# A program would go on writing to the replaced version of such a file.
_HELD_OPEN = re.compile(rb".*\.(db3?|sqlite3?|log)", re.IGNORECASE | re.DOTALL)
_GIT_OBJECT = re.compile(rb"objects/([0-9a-f]{2}/[0-9a-f]+|pack/pack-[0-9a-f]+\.(pack|idx))")
# Besides references, these complete a repository that the standby caught while it was being created.
_GIT_ADDITION = re.compile(
    rb"(refs|hooks|lfs/objects)(/.*)?|objects(/info|/pack)?"
    rb"|HEAD|config|description|info/exclude|git-daemon-export-ok"
)


class Omission(enum.StrEnum):
    """The reason why a file is left out."""

    EXISTS = "the current copy has something else at that path"
    DATABASE = "part of a database"
    GIT = "not safe to add to its Git repository"
    TEMPORARY = "temporary or lock file"
    EMPTY = "empty, so its data probably never reached the disk"
    SPECIAL = "device, pipe or socket"
    TOO_DEEP = "the path is too long"
    OLD = "older than the standby's copy, so probably deleted on purpose"


class Entry(msgspec.Struct, frozen=True):
    """An entry of a copy. Times are on the clock of the host that wrote it."""

    kind: bytes  # as `find -type` spells it
    size_bytes: int
    ctime_s: float
    mtime_s: float

    @property
    def is_directory(self) -> bool:
        return self.kind == b"d"


class Differences(msgspec.Struct, frozen=True):
    """The entries that the current copy lacks or has in another form, by relative path."""

    lacking: dict[bytes, Entry]
    changed: dict[bytes, Entry]
    landmarks: set[bytes]  # of both copies
    current: dict[bytes, Entry] = {}  # the current copy's versions of `changed`


class Selection(msgspec.Struct, frozen=True):
    """The files to copy. `paths` includes directories, and lists Git's objects before its refs."""

    files: list[bytes]
    paths: list[bytes]
    size_bytes: int
    left_out: dict[Omission, list[bytes]]
    partial: list[bytes]  # those of `files` that replace a partial file


def parse_differences(output: bytes) -> Differences:
    """Parse the output of transfer_scripts.COMPARE. Raise ValueError if it is incomplete."""
    lacking, differing, current, landmarks, _ = output.split(b"/\0")
    absent = dict(_entries(lacking))
    changed = {path: entry for path, entry in _entries(differing) if path not in absent}
    return Differences(absent, changed, set(landmarks.split(b"\0")[:-1]), dict(_entries(current)))


def _entries(records: bytes) -> Iterator[tuple[bytes, Entry]]:
    for record in records.split(b"\0")[:-1]:
        ctime, mtime, version, path = record.split(b" ", 3)
        size_bytes = int(version[1:].partition(b"@")[0])
        yield path, Entry(version[:1], size_bytes, float(ctime), float(mtime))


def select(differences: Differences, since_s: float) -> Selection:
    """Choose what to copy, given that the standby had everything from before `since_s`."""
    rules = _Rules(differences, since_s)
    lacking = differences.lacking
    parents = set(map(posixpath.dirname, lacking))
    chosen: set[bytes] = set()
    left_out: dict[Omission, list[bytes]] = {}
    recent = {path: one for path, one in differences.changed.items() if one.ctime_s >= since_s}
    entries = lacking | recent
    for path, entry in sorted(entries.items()):
        if path in parents or path.startswith(b".cube-"):
            continue
        if (omission := rules.omission(path, entry)) is None:
            chosen.add(path)
            chosen.update(parent for parent in _ancestors(path) if parent in lacking)
        elif not entry.is_directory:
            left_out.setdefault(omission, []).append(path)
    paths = sorted(chosen)
    files = [path for path in paths if not entries[path].is_directory]
    size_bytes = sum(entries[path].size_bytes for path in files)
    partial = [path for path in files if path in recent]
    return Selection(files, paths, size_bytes, left_out, partial)


def without_partial(differences: Differences, paths: Container[bytes]) -> Differences:
    """Return the differences, given that these files have turned out not to be partial."""
    current = {path: entry for path, entry in differences.current.items() if path not in paths}
    return msgspec.structs.replace(differences, current=current)


def _ancestors(path: bytes) -> list[bytes]:
    """Return up to DEPTH_MAX directories above the path, nearest first. The top is b""."""
    found: list[bytes] = []
    while path and len(found) < DEPTH_MAX:
        path = path.rpartition(b"/")[0]
        found.append(path)
    return found


class _Rules:
    def __init__(self, differences: Differences, since_s: float) -> None:
        self._lacking = differences.lacking
        self._changed = differences.changed
        self._current = differences.current
        self._since_s = since_s
        marks = set(map(posixpath.split, differences.landmarks))
        self._databases = {top for top, name in marks if name not in (b"HEAD", b"objects")}
        self._repositories = {
            top for top, name in marks if name == b"HEAD" and (top, b"objects") in marks
        }
        # Renaming a directory changes its ctime, but neither its mtime nor anything in it.
        self._renamed = {
            path
            for path, entry in self._lacking.items()
            if entry.is_directory and since_s <= entry.ctime_s != entry.mtime_s
        }
        self._incomplete = set(self._incomplete_repositories())

    def omission(self, path: bytes, entry: Entry) -> Omission | None:
        """Return why the entry is left out, or None if it is salvaged."""
        above = _ancestors(path)
        name = posixpath.basename(path)
        if above[-1] or len(path) > PATH_BYTES_MAX:
            return Omission.TOO_DEEP
        if entry.kind not in b"dfl":
            return Omission.SPECIAL
        repository, inner = self._in_repository(path)
        if repository is None and (
            not self._databases.isdisjoint(above)
            or name.endswith(_JOURNAL_SUFFIXES)
            or _DATABASE_PART.fullmatch(name)
            or any(path + suffix in self._lacking for suffix in _JOURNAL_SUFFIXES)
        ):
            return Omission.DATABASE
        if not self._is_new(path, entry):
            return Omission.OLD
        if any(parent in self._changed for parent in above):
            return Omission.EXISTS
        if path in self._changed and (repository is not None or not self._is_partial(path, entry)):
            return Omission.EXISTS
        if repository is not None:
            return self._git_omission(repository, inner, entry)
        if _TEMPORARY.fullmatch(name):
            return Omission.TEMPORARY
        return Omission.EMPTY if self._is_truncated(entry) else None

    def _git_omission(self, repository: bytes, inner: bytes, entry: Entry) -> Omission | None:
        if inner.endswith(b".lock") or (inner.startswith(b"objects/") and b"/tmp_" in inner):
            return Omission.TEMPORARY
        if self._is_truncated(entry) and inner != b"git-daemon-export-ok":
            return Omission.EMPTY
        is_addition = _GIT_OBJECT.fullmatch(inner) or _GIT_ADDITION.fullmatch(inner)
        is_safe = repository in self._lacking or is_addition
        return None if is_safe and repository not in self._incomplete else Omission.GIT

    def _incomplete_repositories(self) -> Iterator[bytes]:
        """Yield the repositories that would not end up with every object of the abandoned copy.

        In such a repository, a salvaged reference could point to incomplete history.
        """
        for path, entry in (self._lacking | self._changed).items():
            repository, inner = self._in_repository(path)
            if repository is None:
                continue
            is_needed = path in self._lacking and (inner == b"HEAD" or _GIT_OBJECT.fullmatch(inner))
            is_lost = is_needed and not (entry.size_bytes and self._is_new(path, entry))
            is_limit = inner in (b"shallow", b"objects/info/alternates")
            if is_lost or (is_limit and repository not in self._lacking):
                yield repository

    def _in_repository(self, path: bytes) -> tuple[bytes | None, bytes]:
        """Return the nearest Git directory above the path, if any, and the rest of the path."""
        top = next((one for one in _ancestors(path) if one in self._repositories), None)
        return top, path[len(top) + 1 :] if top else path

    def _is_new(self, path: bytes, entry: Entry) -> bool:
        return entry.ctime_s >= self._since_s or not self._renamed.isdisjoint(_ancestors(path))

    def _is_partial(self, path: bytes, whole: Entry) -> bool:
        current = self._current.get(path)
        if current is None or not current.kind == whole.kind == b"f" or _HELD_OPEN.fullmatch(path):
            return False
        # A copy keeps the mtime, so a later one comes from a write after the failover.
        return current.size_bytes < whole.size_bytes and current.mtime_s <= whole.mtime_s

    def _is_truncated(self, entry: Entry) -> bool:
        return not (entry.is_directory or entry.size_bytes) and entry.ctime_s >= self._since_s
