"""Restrict which of the user's files a project may read, since the project's author may be untrusted."""

import errno
import functools
import os
import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import click

from cube.cli.exits import USAGE, CommandError

if TYPE_CHECKING:
    from cube.cli.files.tracked_files import TrackedFiles

_ALLOWED = "cube.allow_read"
_TOKEN_VARIABLES = ("CUBE_TOKEN", "CUBE_JOIN_TOKEN", "CUBE_AUTH_JOIN_TOKEN")


def _remember(context: click.Context, _: click.Parameter, paths: tuple[str, ...]) -> None:
    # an empty path from an unset shell variable must not grant access to the current directory
    if "" in paths:
        raise click.BadParameter("the path is empty")
    context.meta[_ALLOWED] = paths


allow_read_option = click.option(
    "--allow-read",
    multiple=True,
    metavar="PATH",
    expose_value=False,
    callback=_remember,
    help="Let the project read PATH outside of its directory. Can be repeated.",
)


def allowed_paths() -> tuple[str, ...]:
    """Return the paths passed to the current command with --allow-read."""
    context = click.get_current_context(silent=True)
    return () if context is None else tuple(context.meta.get(_ALLOWED, ()))


def project_environment() -> dict[str, str]:
    """Return the environment variables, excluding those that hold Cube's tokens."""
    return {name: value for name, value in os.environ.items() if name not in _TOKEN_VARIABLES}


def real_path(path: Path | str) -> Path:
    """Resolve symlinks in a path that may not exist. Raise CommandError if the result is too long."""
    try:
        return Path(os.path.realpath(path, strict=True))
    except OSError as error:
        # In paths longer than PATH_MAX, realpath() treats symlinks as plain files, but the kernel
        # still follows them.
        if error.errno == errno.ENAMETOOLONG:
            raise CommandError(
                USAGE, f"refusing to use {str(path)!r}: its real path is too long"
            ) from None
    return Path(os.path.realpath(path))


class ReadGate:
    """An access check for every file that is read on behalf of the project in `directory`.

    If the project's `files` are all tracked in Git, it may also read the other tracked files.
    """

    def __init__(
        self, directory: Path, files: Sequence[str] = (), allowed: Sequence[Path] = ()
    ) -> None:
        from cube.client.contexts import Contexts
        from cube.model.paths import default_data_dir

        self._directory = real_path(directory)
        self._files = files
        self._allowed = [
            self._directory,
            *map(real_path, allowed_paths()),
            *map(real_path, allowed),
        ]
        private = (
            Contexts(os.environ).directory,
            Contexts({"HOME": os.environ.get("HOME", "")}).directory,
            default_data_dir(os.environ, is_root=False),
            default_data_dir(os.environ, is_root=True),
            os.environ.get("CUBE_DATA_DIR"),
            os.environ.get("CUBE_AUTH_JOIN_TOKEN_FILE"),
            "/etc/cube/join-token",
            "/proc",  # /proc exposes the environment variables of processes
        )
        self._private = [
            real_path(location) for location in private if location and os.path.exists(location)
        ]

    def check(self, path: Path) -> None:
        """Raise CommandError if `path` exists and the project lacks read access to any part of it."""
        if os.path.exists(path):
            self._check(real_path(path), "read")

    def check_output(self, path: Path) -> None:
        """Raise CommandError unless the project is allowed to write to `path`.

        The path does not have to exist.
        """
        self._check(real_path(path), "write")

    def untracked_in(self, path: Path) -> list[Path]:
        """Return the parts of a tracked directory that the project may not read, as real paths.

        Return [] for any other path. Raise CommandError if it holds Cube's credentials.
        """
        real = real_path(path)
        if self._is_allowed(real) or not (self._tracked and self._tracked.has_files_in(real)):
            return []
        self._check_private(real, f"refusing to read {str(real)!r}")
        return sorted(self._untracked(real, self._tracked))

    def _check_private(self, real: Path, what: str) -> None:
        for private in self._private:
            # A Mac's file system ignores case, and real_path() keeps the spelling that it is given.
            one, other = (Path(str(path).casefold()) for path in (real, private))
            if one.is_relative_to(other) or other.is_relative_to(one):
                why = (
                    f"{private} may hold Cube's credentials, which projects are not allowed to read"
                )
                raise CommandError(
                    USAGE, what, why, "use a path that contains only the project's files"
                )

    def _check(self, real: Path, verb: str) -> None:
        what = f"refusing to {verb} {str(real)!r}"
        self._check_private(real, what)
        if self._is_allowed(real):
            return
        why = f"it is outside of the project's directory, {self._directory}"
        if verb == "read" and self._tracked:
            untracked = next(self._untracked(real, self._tracked), None)
            if untracked is None:
                return
            subject = "it" if untracked == real else repr(str(untracked))
            why += f", and {subject} is not tracked in the project's Git repository"
        hint = f"add --allow-read {shlex.quote(str(real))} if you trust the project"
        raise CommandError(USAGE, what, why, hint)

    def _is_allowed(self, real: Path) -> bool:
        return any(real.is_relative_to(allowed) for allowed in self._allowed)

    @functools.cached_property
    def _tracked(self) -> TrackedFiles | None:
        from cube.cli.files.tracked_files import TrackedFiles

        if not self._files or "-" in self._files:
            return None
        tracked = TrackedFiles(self._directory)
        paths = (real_path(path.parent) / path.name for path in map(Path, self._files))
        return tracked if all(map(tracked.has, paths)) else None

    def _untracked(self, real: Path, tracked: TrackedFiles) -> Iterator[Path]:
        """Yield the path, or the parts of it, that are neither tracked nor allowed in another way."""
        pending = [real]
        while pending:
            path = pending.pop()
            if self._is_allowed(path) or tracked.has(path):
                continue
            if not tracked.has_files_in(path):
                yield path
                continue
            try:
                pending += path.iterdir()
            except OSError:
                yield path

    def check_file(self, path: Path) -> None:
        """Apply `check`, and also reject FIFOs and devices, which could block forever."""
        # /dev/null is the usual way to specify an empty file
        if real_path(path) == Path(os.devnull):
            return
        self.check(path)
        if os.path.exists(path) and not (path.is_file() or path.is_dir()):
            raise CommandError(USAGE, f"cannot read {path}: it is not a regular file")
