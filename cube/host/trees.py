"""Safely remove, walk and chown directory trees that a task may be modifying concurrently.

The agent may be privileged, so every operation uses a directory descriptor plus a single name and
never follows symlinks. By swapping entries, an attacker can redirect an operation only to files
that the attacker placed in the tree.
"""

import contextlib
import errno
import os
import stat
from collections.abc import Generator, Iterator
from pathlib import Path

DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
PINNED = os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC
DEPTH_MAX = 200  # maximum depth of walk(); each level holds an open descriptor
LEVELS_MAX = 100_000  # keeps a removal from running forever if a process keeps creating directories
FAILED_ROUNDS_MAX = 20  # number of consecutive failed passes after which a removal is abandoned
_REMOVAL_SUFFIX = ".gone"


def remove_tree(path: Path) -> None:
    """Remove a directory tree of any depth.

    The tree's parent directory must belong to the agent. Raise OSError on failure. Calling this
    function again resumes the removal.
    """
    staging = path.with_name(f".{path.name}{_REMOVAL_SUFFIX}")
    for _ in range(FAILED_ROUNDS_MAX):
        if not (os.path.lexists(path) or os.path.lexists(staging)):
            return
        with contextlib.suppress(FileNotFoundError):  # another agent is removing the same tree
            _remove(path, staging)
    raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), str(path))


def _remove(path: Path, staging: Path) -> None:
    with contextlib.suppress(FileExistsError):
        staging.mkdir(mode=0o700)
    top = os.open(staging, DIRECTORY)
    try:
        # Move the tree aside first, so that only processes that are already inside it can still
        # access it.
        with contextlib.suppress(FileNotFoundError):
            _make_accessible(None, str(path))
            os.rename(path, str(os.lstat(path).st_ino), dst_dir_fd=top)
        _empty(top)
    finally:
        os.close(top)
    with contextlib.suppress(OSError):  # the staging directory may have gained new entries
        staging.rmdir()


def unfinished_removals(directory: Path) -> list[str]:
    """Return the names of the trees in `directory` whose removal was interrupted by a crash."""
    names = os.listdir(directory) if directory.is_dir() else []
    return [
        name[1 : -len(_REMOVAL_SUFFIX)]
        for name in names
        if name[0] == "." and name.endswith(_REMOVAL_SUFFIX)
    ]


def _empty(top: int) -> None:
    """Empty `top` by repeatedly moving nested directories up into it and deleting them.

    Flattening the tree avoids recursion. Each moved directory is named after its inode number,
    which is unique.
    """
    failed = 0
    for _ in range(LEVELS_MAX):
        names = os.listdir(top)
        if not names:
            return
        failure = None
        for name in names:
            try:
                _flatten_entry(top, name)
            except OSError as error:  # an entry was just added, or cannot be removed
                failure = error
        failed = failed + 1 if failure else 0
        if failure and failed == FAILED_ROUNDS_MAX:
            raise failure
    raise OSError(f"directories are nested more than {LEVELS_MAX} deep")


def _flatten_entry(top: int, name: str) -> None:
    """Remove `name` from `top`, first moving its subdirectories up into `top`."""
    _make_accessible(top, name)
    try:
        directory = os.open(name, DIRECTORY, dir_fd=top)
    except OSError as error:
        if error.errno not in (errno.ENOTDIR, errno.ELOOP):
            raise
        os.unlink(name, dir_fd=top)
        return
    try:
        with os.scandir(directory) as entries:
            for entry in entries:
                if entry.is_dir(follow_symlinks=False):
                    _make_accessible(directory, entry.name)
                    os.rename(entry.name, str(entry.inode()), src_dir_fd=directory, dst_dir_fd=top)
                else:
                    os.unlink(entry.name, dir_fd=directory)
    finally:
        os.close(directory)
    os.rmdir(name, dir_fd=top)


def _make_accessible(parent: int | None, name: str) -> None:
    """Give the owner full access to `name` if it is a directory.

    This is unnecessary when running as root.
    """
    if os.geteuid() == 0:
        return
    pinned = os.open(name, PINNED, dir_fd=parent)
    try:
        if stat.S_ISDIR(os.fstat(pinned).st_mode):
            os.chmod(f"/proc/self/fd/{pinned}", 0o700)
    finally:
        os.close(pinned)


def chown_tree(path: Path, uid: int, gid: int) -> None:
    """Change the owner of the tree's entries to `uid` and `gid`.

    Only entries with the same owner as `path` are changed. Files with several hard links and
    entries deeper than DEPTH_MAX are skipped.
    """
    top = os.open(path, DIRECTORY)
    try:
        former = os.fstat(top).st_uid
        for parent, entry in walk(os.dup(top)):
            with contextlib.suppress(FileNotFoundError):
                _chown_entry(parent, entry.name, former, uid, gid)
        # Change the owner of the top directory last, so that an interrupted operation is retried
        # later.
        os.fchown(top, uid, gid)
    finally:
        os.close(top)


def _chown_entry(parent: int, name: str, former: int, uid: int, gid: int) -> None:
    pinned = os.open(name, PINNED, dir_fd=parent)
    try:
        found = os.fstat(pinned)
        has_no_other_links = stat.S_ISDIR(found.st_mode) or found.st_nlink == 1
        if found.st_uid == former and has_no_other_links and not stat.S_ISLNK(found.st_mode):
            os.chown(f"/proc/self/fd/{pinned}", uid, gid)
    finally:
        os.close(pinned)


@contextlib.contextmanager
def scan(top: str, path: str = "") -> Iterator[Iterator[os.DirEntry[str]]]:
    """Like os.scandir for the relative `path` below `top`, but raise OSError if it has a link."""
    with _directory(top, path) as directory, os.scandir(directory) as entries:
        yield entries


def read_start(top: str, path: str, size_bytes: int) -> bytes:
    """Read the start of a regular file below `top`. Raise OSError if `path` has a link."""
    parent, _, name = path.rpartition("/")
    with _directory(top, parent) as directory:
        pinned = os.open(name, PINNED, dir_fd=directory)
    try:
        if not stat.S_ISREG(os.fstat(pinned).st_mode):
            raise OSError(errno.EINVAL, "not a regular file")
        # A task's lease on the file would otherwise block this.
        with open(os.open(f"/proc/self/fd/{pinned}", os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
            return file.read(size_bytes)
    finally:
        os.close(pinned)


@contextlib.contextmanager
def _directory(top: str, path: str) -> Iterator[int]:
    if path.count("/") >= DEPTH_MAX:
        raise OSError(errno.ENAMETOOLONG, "too many levels of directories")
    with contextlib.ExitStack() as stack:
        directory = os.open(top, DIRECTORY & ~os.O_NOFOLLOW)  # only the host can replace `top`
        stack.callback(os.close, directory)
        for name in filter(None, path.split("/")):
            directory = os.open(name, DIRECTORY, dir_fd=directory)
            stack.callback(os.close, directory)
        yield directory


def walk(top: int) -> Generator[tuple[int, os.DirEntry[str]]]:
    """Yield (parent descriptor, entry) for everything below `top`, then close `top`.

    Each descriptor is valid only until the next item is requested. Other file systems and
    unreadable directories are skipped.
    """
    device = os.fstat(top).st_dev
    levels: list[tuple[int, list[str]]] = [(top, [])]
    try:
        yield from _read(*levels[-1])
        while levels:
            parent, names = levels[-1]
            if not names:
                os.close(levels.pop()[0])
                continue
            below = _open_on_same_device(parent, names.pop(), device)
            if below is not None:
                levels.append((below, []))
                yield from _read(*levels[-1])
                if len(levels) >= DEPTH_MAX:
                    levels[-1][1].clear()
    finally:
        for directory, _ in levels:
            os.close(directory)


def _read(directory: int, below: list[str]) -> Iterator[tuple[int, os.DirEntry[str]]]:
    """Yield a directory's entries, collecting its subdirectories in `below` for later."""
    with contextlib.suppress(OSError), os.scandir(directory) as entries:
        for entry in entries:
            yield directory, entry
            if entry.is_dir(follow_symlinks=False):
                below.append(entry.name)


def _open_on_same_device(parent: int, name: str, device: int) -> int | None:
    try:
        below = os.open(name, DIRECTORY, dir_fd=parent)
    except OSError:
        return None
    if os.fstat(below).st_dev == device:
        return below
    os.close(below)
    return None
