"""Find the tracked files and the current commit of a project's Git repository.

The repository may come from a hostile archive, so Git sees only its index, references and objects,
and never its configuration, which could run programs or move the work tree.
"""

import hashlib
import math
import os
import re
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
        root = _root_of(directory)
        self.exists = root is not None
        if root is None:
            return
        git = root / ".git"
        try:
            parts = list(git.iterdir()) if stat.S_ISDIR(git.lstat().st_mode) else [git]
            index = _index(git)
            if _was_written_here(index):
                self._edits_since_ns = min(part.lstat().st_ctime_ns for part in parts)
            self._blobs = {root / name: blob for name, blob in _entries(index)}
        except OSError, ValueError, subprocess.SubprocessError:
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


def commit_of(file: Path) -> str:
    """Return the commit of a file's checkout, as `git describe --always --dirty` names it, or "".

    The checkout also counts as dirty if the file is not tracked. Its directory must be a real path.
    """
    if (root := _root_of(file.parent)) is None:
        return ""
    # Without the repository's own settings, modes and line endings could look like changes.
    options = "-c", "core.filemode=false", "-c", "core.autocrlf=input", f"--work-tree={root}"
    status = "status", "--porcelain=v2", "--branch", "-uno", "--ignore-submodules"
    try:
        index = _index(root / ".git")
        links = _shared_parts(root, index.parent)
        output = _git(index, *options, *status, head=_read(index.with_name("HEAD")), links=links)
        is_dirty = str(file.relative_to(root)) not in dict(_entries(index))
    except OSError, ValueError, RuntimeError, subprocess.SubprocessError:
        return ""
    found = re.match(rb"# branch.oid ([0-9a-f]{7})", output)
    is_dirty |= any(not line.startswith(b"#") for line in output.splitlines())
    return found[1].decode() + ("-dirty" if is_dirty else "") if found else ""


def _shared_parts(root: Path, git: Path) -> dict[str, Path]:
    """Return the paths of a checkout's Git objects and references, by their names in `.git`.

    Raise ValueError if they belong to another repository, whose commits must not be revealed.
    """
    shared = git / _read(git / "commondir") if (git / "commondir").is_file() else git
    links = {
        name: (shared / name).resolve() for name in ("objects", "refs", "packed-refs", "shallow")
    }
    if git.resolve().is_relative_to(root):
        is_own = all(path.is_relative_to(root) for path in links.values())
    else:  # the repository of a linked work tree points back to it
        is_own = (git / _read(git / "gitdir")).resolve() == root / ".git"
    if not is_own or any(path.is_fifo() for path in links.values()):
        raise ValueError(git)
    return links


def _root_of(directory: Path) -> Path | None:
    roots = (path for path in (directory, *directory.parents) if os.path.lexists(path / ".git"))
    root = next(roots, None)
    return None if root and Path(os.path.realpath(Path.home())).is_relative_to(root) else root


def _read(path: Path) -> str:
    if not path.is_file():  # a pipe would block
        raise FileNotFoundError(path)
    with path.open("rb") as opened:
        return os.fsdecode(opened.read(_GIT_FILE_BYTES_MAX)).strip()


def _index(git: Path) -> Path:
    """Return the path of the index. In a linked work tree or a submodule, `.git` is a file."""
    if git.is_file():
        git = git.parent / _read(git).removeprefix("gitdir:").strip()
    if not (git / "index").is_file():
        raise FileNotFoundError(git / "index")
    return git / "index"


def _was_written_here(path: Path) -> bool:
    """Return False if the file was unpacked or copied together with its modification time."""
    info = path.stat()
    return abs(info.st_ctime - info.st_mtime) < _RENAME_S_MAX


def _git(index: Path, *arguments: str, head: str, links: dict[str, Path]) -> bytes:
    """Run Git in a temporary repository that has nothing but the given parts."""
    with tempfile.TemporaryDirectory() as empty:
        for name, target in links.items():
            Path(empty, name).symlink_to(target)
        for name in {"objects", "refs"} - links.keys():
            Path(empty, name).mkdir()
        Path(empty, "HEAD").write_text(f"{head}\n")
        variables = {"GIT_DIR": empty, "GIT_INDEX_FILE": str(index), "GIT_CONFIG_NOSYSTEM": "1"}
        return subprocess.run(
            ["git", "--no-optional-locks", *arguments],
            cwd=empty,
            env=variables | {"PATH": os.environ.get("PATH", os.defpath)},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=GIT_TIMEOUT_S,
            check=True,
        ).stdout


def _entries(index: Path) -> Iterator[tuple[str, str]]:
    """Yield the name and blob id of each entry in the index."""
    listing = _git(index, "ls-files", "--stage", "-z", head="ref: refs/heads/main", links={})
    for line in os.fsdecode(listing).split("\0")[:-1]:
        fields, _, name = line.partition("\t")
        # Git writes no such names, but it does list them.
        if not {"", "..", ".git"}.intersection(name.lower().split("/")):
            yield name, fields.split()[1]


def _blob_id(path: Path) -> str:
    with path.open("rb") as opened:
        header = b"blob %d\0" % os.fstat(opened.fileno()).st_size
        return hashlib.file_digest(opened, lambda: hashlib.sha1(header)).hexdigest()
