"""Find the files that are tracked in a project's Git repository.

The repository may come from a hostile archive, so only its index is used. Git never sees its
configuration, which could run programs or move the work tree.
"""

from __future__ import annotations

import hashlib
import math
import os
import stat
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

GIT_TIMEOUT_S = 30
_GIT_FILE_BYTES_MAX = 4_096
_RENAME_S_MAX = 60  # from Git's last write to an index until it renames the file


class TrackedFiles:
    """The tracked files of the nearest repository around a directory. All paths must be real.

    There are none if Git is not installed, or if the repository contains the home directory.
    """

    def __init__(self, directory: Path) -> None:
        self._blobs: dict[Path, str] = {}
        self._directories: set[Path] = set()
        self._edits_since_ns = math.inf
        roots = (path for path in (directory, *directory.parents) if os.path.lexists(path / ".git"))
        root = next(roots, None)
        self.exists = False
        if root is None or Path(os.path.realpath(Path.home())).is_relative_to(root):
            return
        self.exists = True
        git = root / ".git"
        try:
            parts = list(git.iterdir()) if stat.S_ISDIR(git.lstat().st_mode) else [git]
            index = _index(git)
            if _was_written_here(index):
                self._edits_since_ns = min(part.lstat().st_ctime_ns for part in parts)
            self._blobs = {root / name: blob for name, blob in _entries(index)}
        except (OSError, ValueError, subprocess.SubprocessError):
            return
        parents = {parent for name in self._blobs for parent in name.relative_to(root).parents}
        self._directories = {root / parent for parent in parents}

    def has_files_in(self, path: Path) -> bool:
        """Return True if the path is a directory with tracked files below it."""
        return path in self._directories and not os.path.islink(path)

    def lists(self, path: Path) -> bool:
        """Return True if the index has the path, or a file below it. The index may be forged."""
        return path in self._blobs or path in self._directories

    def has(self, path: Path) -> bool:
        """Return True if the path is a tracked file or link.

        An archive can bring an index that lists the files around it. The index must therefore know
        the file's contents, unless Git wrote it here and the file is newer than the repository.
        """
        if path not in self._blobs:
            return False
        try:
            info = path.lstat()
            if stat.S_ISLNK(info.st_mode):
                return True
            return stat.S_ISREG(info.st_mode) and (
                info.st_ctime_ns > self._edits_since_ns or _blob_id(path) == self._blobs[path]
            )
        except OSError:
            return False


def _index(git: Path) -> Path:
    """Return the path of the index. In a linked work tree or a submodule, `.git` is a file."""
    if git.is_file():
        with git.open("rb") as opened:
            text = os.fsdecode(opened.read(_GIT_FILE_BYTES_MAX))
        git = git.parent / text.removeprefix("gitdir:").strip()
    if not (git / "index").is_file():
        raise FileNotFoundError(git / "index")
    return git / "index"


def _was_written_here(path: Path) -> bool:
    """Return False if the file was unpacked or copied together with its modification time."""
    info = path.stat()
    return abs(info.st_ctime - info.st_mtime) < _RENAME_S_MAX


def _entries(index: Path) -> Iterator[tuple[str, str]]:
    """Yield the name and blob id of each entry, using an empty repository to read the index."""
    with tempfile.TemporaryDirectory() as empty:
        for name in ("objects", "refs"):
            Path(empty, name).mkdir()
        Path(empty, "HEAD").write_text("ref: refs/heads/main\n")
        variables = {"GIT_DIR": empty, "GIT_INDEX_FILE": str(index), "GIT_CONFIG_NOSYSTEM": "1"}
        listing = subprocess.run(
            ["git", "ls-files", "--stage", "-z"],
            cwd=empty,
            env=variables | {"PATH": os.environ.get("PATH", os.defpath)},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=GIT_TIMEOUT_S,
            check=True,
        ).stdout
    for line in os.fsdecode(listing).split("\0")[:-1]:
        fields, _, name = line.partition("\t")
        # Git writes no such names, but it does list them.
        if not {"", "..", ".git"}.intersection(name.lower().split("/")):
            yield name, fields.split()[1]


def _blob_id(path: Path) -> str:
    with path.open("rb") as opened:
        header = b"blob %d\0" % os.fstat(opened.fileno()).st_size
        return hashlib.file_digest(opened, lambda: hashlib.sha1(header)).hexdigest()
