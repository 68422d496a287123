"""Trees of files that somebody else may be changing: what a privileged agent removes, measures or gives
away of a task's own.

Every step goes by a descriptor and one name below it, and follows no link, so that who swaps things
meanwhile leads it nowhere but to things that he has put there himself.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from collections.abc import Generator, Iterator
from pathlib import Path

DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
PINNED = os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC
DEPTH_MAX = 200  # of directories in walk(); each costs an open descriptor
LEVELS_MAX = 100_000  # of one removal: who still makes directories keeps no thread for ever
FAILED_ROUNDS_MAX = 20  # in a row, of removing what will not go
_GONE = ".gone"


def remove_tree(path: Path) -> None:
    """Nothing is left of it, however deep it is. Raises OSError while that cannot be had, and goes on from
    there when it is called again. The directory that it is in must be the agent's own."""
    hold = path.with_name(f".{path.name}{_GONE}")
    for _ in range(FAILED_ROUNDS_MAX):
        if not (os.path.lexists(path) or os.path.lexists(hold)):
            return
        with contextlib.suppress(FileNotFoundError):  # another agent is at it, too
            _remove(path, hold)
    raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), str(path))


def _remove(path: Path, hold: Path) -> None:
    with contextlib.suppress(FileExistsError):
        hold.mkdir(mode=0o700)
    top = os.open(hold, DIRECTORY)
    try:
        # Out of everybody's reach at once, but for who stands in it.
        with contextlib.suppress(FileNotFoundError):
            _open_up(None, str(path))
            os.rename(path, str(os.lstat(path).st_ino), dst_dir_fd=top)
        _empty(top)
    finally:
        os.close(top)
    with contextlib.suppress(OSError):  # there is something in it again
        hold.rmdir()


def unfinished_in(directory: Path) -> list[str]:
    """Names of what remove_tree() was removing there when its process died."""
    names = os.listdir(directory) if directory.is_dir() else []
    return [name[1 : -len(_GONE)] for name in names if name[0] == "." and name.endswith(_GONE)]


def _empty(top: int) -> None:
    """Directories are taken out of each other into `top`, and end as empty ones: no depth costs anything.
    There each is called by its inode's number, which no other one has."""
    failed = 0
    for _ in range(LEVELS_MAX):
        names = os.listdir(top)
        if not names:
            return
        failure = None
        for name in names:
            try:
                _take_apart(top, name)
            except OSError as error:  # somebody has just put something there, or it never goes
                failure = error
        failed = failed + 1 if failure else 0
        if failure and failed == FAILED_ROUNDS_MAX:
            raise failure
    raise OSError(f"directories are nested more than {LEVELS_MAX} deep")


def _take_apart(top: int, name: str) -> None:
    """It is gone from `top`, where the directories that were in it are now."""
    _open_up(top, name)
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
                    _open_up(directory, entry.name)
                    os.rename(entry.name, str(entry.inode()), src_dir_fd=directory, dst_dir_fd=top)
                else:
                    os.unlink(entry.name, dir_fd=directory)
    finally:
        os.close(directory)
    os.rmdir(name, dir_fd=top)


def _open_up(parent: int | None, name: str) -> None:
    """If it is a directory, its owner may do in it what removing needs. Root may as it is."""
    if os.geteuid() == 0:
        return
    pinned = os.open(name, PINNED, dir_fd=parent)
    try:
        if stat.S_ISDIR(os.fstat(pinned).st_mode):
            os.chmod(f"/proc/self/fd/{pinned}", 0o700)
    finally:
        os.close(pinned)


def give_tree(path: Path, uid: int, gid: int) -> None:
    """All of it that belongs to whom `path` belongs to is `uid`'s now. What has names elsewhere too, and
    what is deeper than DEPTH_MAX, stays as it is."""
    top = os.open(path, DIRECTORY)
    try:
        former = os.fstat(top).st_uid
        for parent, entry in walk(os.dup(top)):
            with contextlib.suppress(FileNotFoundError):
                _give(parent, entry.name, former, uid, gid)
        os.fchown(top, uid, gid)  # last: who is stopped before begins again
    finally:
        os.close(top)


def _give(parent: int, name: str, former: int, uid: int, gid: int) -> None:
    pinned = os.open(name, PINNED, dir_fd=parent)
    try:
        found = os.fstat(pinned)
        is_its_own = stat.S_ISDIR(found.st_mode) or found.st_nlink == 1
        if found.st_uid == former and is_its_own and not stat.S_ISLNK(found.st_mode):
            os.chown(f"/proc/self/fd/{pinned}", uid, gid)
    finally:
        os.close(pinned)


def walk(top: int) -> Generator[tuple[int, os.DirEntry[str]], None, None]:
    """Everything below, each with its directory's descriptor, which is open until the next one is asked
    for; nothing of other file systems. Closes `top`. What cannot be read is left out."""
    device = os.fstat(top).st_dev
    levels: list[tuple[int, list[str]]] = [(top, [])]
    try:
        yield from _read(*levels[-1])
        while levels:
            parent, names = levels[-1]
            if not names:
                os.close(levels.pop()[0])
                continue
            below = _enter_same(parent, names.pop(), device)
            if below is not None:
                levels.append((below, []))
                yield from _read(*levels[-1])
                if len(levels) >= DEPTH_MAX:
                    levels[-1][1].clear()
    finally:
        for directory, _ in levels:
            os.close(directory)


def _read(directory: int, below: list[str]) -> Iterator[tuple[int, os.DirEntry[str]]]:
    """The level is read to its end before its directories are entered."""
    with contextlib.suppress(OSError), os.scandir(directory) as entries:
        for entry in entries:
            yield directory, entry
            if entry.is_dir(follow_symlinks=False):
                below.append(entry.name)


def _enter_same(parent: int, name: str, device: int) -> int | None:
    try:
        below = os.open(name, DIRECTORY, dir_fd=parent)
    except OSError:
        return None
    if os.fstat(below).st_dev == device:
        return below
    os.close(below)
    return None
