"""Which project the files of a job belong to, as cube.model.origin has it.

A project is the end of its path (`shop/deploy`), not the whole path, host or remote: checkouts of
colleagues, forks and pipelines are the same project. Cost: two projects of the same name are not told
apart.
"""

from __future__ import annotations

import contextlib
import os
import re
import tempfile
from pathlib import Path

from cube.model.origin import files_of, project_of

_CONFIG_BYTES_MAX = 64 << 10  # of a repository's configuration
_REMOTE = re.compile(r'\[remote "origin"\][^\[]*?^\s*url\s*=\s*(\S+)', re.MULTILINE)
_HOST = re.compile(r"[a-z+]+://[^/]*/|[^/:]+:")  # with a user and a password, perhaps: never kept
_WORKTREE = re.compile(r"gitdir: (.+)")


def directory_of(file: str) -> Path:
    """Return the directory of a file, or the current one for `-`, without resolving symbolic links.

    Docker Compose takes a project's name, `.env` and paths from the directory of the link. Like the shell,
    it also believes $PWD if that is the current directory.
    """
    here, logical = Path.cwd(), Path(os.environ.get("PWD", ""))
    with contextlib.suppress(OSError):
        if logical.is_absolute() and logical.samefile(here):
            here = logical
    if file == "-":
        return here
    directory = Path(os.path.normpath(here / file)).parent
    with contextlib.suppress(OSError):
        if directory.samefile(Path(file).parent):
            return directory
    return Path(file).parent.resolve()  # `..` has led out of a link


def origin_of(file: str, *, is_compose: bool = False) -> str:
    """Of the job in this file. A repository is known by the path at its remote, whatever it is called here;
    other directories by their own. Standard input has no directory, but a compose file there is named
    after the present one."""
    if file == "-" and not is_compose:
        return files_of("")
    directory = directory_of(file)
    for root in (directory, *directory.parents):
        if (root / ".git").exists():
            remote = _remote_path(root / ".git")
            if remote:
                return files_of(project_of([*remote, *directory.relative_to(root).parts]))
            break
    return files_of(project_of(_own_parts(directory)))


def _own_parts(directory: Path) -> tuple[str, ...]:
    """Without what every user has another of: a home directory, a temporary directory."""
    if directory.is_relative_to(Path.home()):
        return directory.relative_to(Path.home()).parts
    for temporary in {tempfile.gettempdir(), "/tmp", "/var/tmp"}:
        if directory.is_relative_to(temporary):
            return directory.relative_to(temporary).parts[1:]
    return directory.parts[1:]


def _remote_path(git: Path) -> list[str]:
    """`acme`, `shop` of https://github.com/acme/shop.git; empty when there is no remote."""
    try:
        if git.is_file():  # a worktree, or a submodule
            found = _WORKTREE.match(_read(git))
            git = git.parent / found[1].strip() if found else git
            if (git / "commondir").is_file():
                git = git / _read(git / "commondir").strip()
        url = _REMOTE.search(_read(git / "config"))
    except (OSError, ValueError):
        return []
    if url is None:
        return []
    path = _HOST.sub("", url[1], count=1).removesuffix("/").removesuffix(".git")
    return [part for part in path.split("/") if part]


def _read(path: Path) -> str:
    with path.open("rb") as opened:
        return opened.read(_CONFIG_BYTES_MAX).decode(errors="replace")
