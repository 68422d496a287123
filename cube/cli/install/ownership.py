"""Check that a service running as root does not depend on files that other users can replace."""

import contextlib
import os
import pwd
import shlex
import stat
import sys
from collections.abc import Iterator
from pathlib import Path

import cube
from cube.cli.exits import FAILED, CommandError
from cube.model.paths import LOCK_FILE


def check_root_only(program: str, config: Path, *, is_one_file: bool) -> None:
    """Raise CommandError if an account other than root can change what the service runs."""
    paths = [Path(program), config]
    if not is_one_file:
        paths += [Path(sys.executable), Path(os.__file__), *_walk(Path(cube.__file__).parent)]
        if sys.prefix != sys.base_prefix:
            paths += _walk(Path(sys.prefix))
    checked: set[Path] = set()
    for path in paths:
        if (weak := replaceable_part(path, checked)) is None:
            continue
        hint = "install Cube as root, in a directory that is writable only by root"
        if path == config:
            hint = f"chown root {shlex.quote(str(weak))} && chmod go-w {shlex.quote(str(weak))}"
        elif is_one_file:
            hint = f"sudo install -m 755 {shlex.quote(program)} /usr/local/bin/cube    then run that copy"
        why = f"a non-root user can modify {weak} and could use it to gain root access"
        raise CommandError(
            FAILED, f"refusing to use {path} for a service that runs as root", why, hint
        )


def check_data_directory(data_dir: Path, user: str, config: Path) -> None:
    """Raise CommandError unless the service can have exclusive use of the data directory.

    An empty `user` means root. This check matters because root either writes to the directory
    directly or transfers ownership of all its contents to `user` each time the service starts.
    """
    # resolve relative paths against /, which is the working directory of a systemd service
    directory = Path("/", data_dir)
    what = f"refusing to use {directory} as the data directory"
    default_dir_hint = "--data-dir /var/lib/cube"
    # Check each parent separately, so that sticky directories are rejected too. In a sticky
    # directory, another user could create the data directory first.
    parents = (replaceable_part(parent, set()) for parent in reversed(directory.parents))
    if weak := next(filter(None, parents), None):
        why = f"a non-root user can modify {weak} and could use it to gain root access"
        raise CommandError(FAILED, what, why, default_dir_hint)
    if not _is_private_to(directory, user) and (weak := replaceable_part(directory, set())):
        why = f"a non-root user can modify {weak} and could use it to take over the agent"
        path = shlex.quote(str(weak))
        hint = f"chown -R root: {path} && chmod go-w {path}    if you trust its contents"
        raise CommandError(FAILED, what, why, hint)
    if user and (config.is_relative_to(directory) or _has_other_files(directory)):
        why = f"it is not dedicated to the agent, and user {user} would take ownership of all its files"
        raise CommandError(FAILED, what, why, default_dir_hint)


def _is_private_to(directory: Path, user: str) -> bool:
    with contextlib.suppress(KeyError, OSError):
        info = directory.lstat()
        is_shared = info.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
        return info.st_uid == pwd.getpwnam(user).pw_uid and not is_shared
    return False


def _has_other_files(directory: Path) -> bool:
    """Return True if the directory contains files but has never been used by an agent."""
    names = set(os.listdir(directory)) - {"lost+found"} if directory.is_dir() else set()
    return bool(names) and LOCK_FILE not in names


def replaceable_part(path: Path, checked: set[Path]) -> Path | None:
    """Return the first component of `path` that a non-root account can change, or None.

    Symlinks are followed. Components that are already in `checked` are skipped, and newly examined
    components are added to `checked`.
    """
    for step in (*reversed(path.parents), path):
        if step in checked or not os.path.lexists(step):
            continue
        checked.add(step)
        info = step.lstat()
        if info.st_uid != 0:
            return step
        if stat.S_ISLNK(info.st_mode):
            if weak := replaceable_part(step.parent / step.readlink(), checked):
                return weak
            continue
        # If a file has an ACL, its group permission bits are the upper limit for all users and
        # groups named in the ACL.
        is_group_shared = info.st_mode & stat.S_IWGRP and (info.st_gid or _has_acl(step))
        is_shared = info.st_mode & stat.S_IWOTH or is_group_shared
        # In a sticky directory, other users cannot replace root's entries.
        is_sticky = step != path and info.st_mode & stat.S_ISVTX
        if is_shared and not is_sticky:
            return step
    return None


def _has_acl(path: Path) -> bool:
    with contextlib.suppress(OSError):  # the file system may not support extended attributes
        return "system.posix_acl_access" in os.listxattr(path)
    return False


def _walk(top: Path) -> Iterator[Path]:
    yield top
    # Skip the world-writable lock file that package installers leave behind, since it is never
    # executed.
    yield from (path for path in top.rglob("*") if path != top / ".lock")
