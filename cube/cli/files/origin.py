"""Determine which project a job's files belong to, as defined in cube.model.origin.

A project is identified by the end of its path (`shop/deploy`) rather than by its full path, host or
remote. Colleagues' checkouts, forks and CI pipelines therefore count as the same project. The
drawback is that two projects with the same name cannot be distinguished.
"""

import contextlib
import os
import re
import tempfile
from pathlib import Path

from cube.model.origin import files_of, project_of

_CONFIG_BYTES_MAX = 64 << 10  # maximum number of bytes read from a Git repository's config file
_REMOTE = re.compile(r'\[remote "origin"\][^\[]*?^\s*url\s*=\s*(\S+)', re.MULTILINE)
# the host part of a remote's URL; it may include a user name and password, so it is always stripped
_HOST = re.compile(r"[a-z+]+://[^/]*/|[^/:]+:")
_WORKTREE = re.compile(r"gitdir: (.+)")


def directory_of(file: str) -> Path:
    """Return a file's directory without resolving symlinks, or the current directory for `-`.

    If the file is a symlink, Docker Compose takes the project's name, `.env` and paths from the
    directory that contains the link. Like the shell, Compose also trusts $PWD if it refers to the
    current directory.
    """
    cwd = Path.cwd()
    logical = Path(os.environ.get("PWD", ""))
    with contextlib.suppress(OSError):
        if logical.is_absolute() and logical.samefile(cwd):
            cwd = logical
    if file == "-":
        return cwd
    directory = Path(os.path.normpath(cwd / file)).parent
    with contextlib.suppress(OSError):
        if directory.samefile(Path(file).parent):
            return directory
    return Path(file).parent.resolve()  # the path used `..` to leave a symlinked directory


def origin_of(file: str, *, is_compose: bool = False) -> str:
    """Return the origin of the job in `file`, a string that identifies the file's project.

    A Git repository is identified by the path of its remote, regardless of the local directory
    name. Other directories are identified by their own path. A job file read from standard input
    has no directory, but a compose file read that way uses the current directory.
    """
    if file == "-" and not is_compose:
        return files_of("")
    directory = directory_of(file)
    for root in (directory, *directory.parents):
        if (root / ".git").exists():
            remote = _remote_path(root / ".git")
            if remote:
                return files_of(project_of([*remote, *directory.relative_to(root).parts]))
            break
    return files_of(project_of(_portable_parts(directory)))


def _portable_parts(directory: Path) -> tuple[str, ...]:
    """Return a path's components without a user-specific home or temporary directory prefix."""
    if directory.is_relative_to(Path.home()):
        return directory.relative_to(Path.home()).parts
    for temporary in {tempfile.gettempdir(), "/tmp", "/var/tmp"}:
        if directory.is_relative_to(temporary):
            return directory.relative_to(temporary).parts[1:]
    return directory.parts[1:]


def _remote_path(git: Path) -> list[str]:
    """Return the path components of the `origin` remote, or an empty list if there is none.

    For example, https://github.com/acme/shop.git gives ["acme", "shop"].
    """
    try:
        if git.is_file():  # the directory is a Git worktree or submodule
            found = _WORKTREE.match(_read(git))
            git = git.parent / found[1].strip() if found else git
            if (git / "commondir").is_file():
                git = git / _read(git / "commondir").strip()
        url = _REMOTE.search(_read(git / "config"))
    except OSError, ValueError:
        return []
    if url is None:
        return []
    path = _HOST.sub("", url[1], count=1).removesuffix("/").removesuffix(".git")
    return [part for part in path.split("/") if part]


def _read(path: Path) -> str:
    with path.open("rb") as opened:
        return opened.read(_CONFIG_BYTES_MAX).decode(errors="replace")
