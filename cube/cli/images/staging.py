"""Let a build read a directory of the project's Git repository without its untracked files.

Docker reads a whole build context, and its rules for leaving files out vary between builders. It is
therefore given a copy of the directory that holds only what the project may read.
"""

import itertools
import os
import shutil
from collections.abc import Sequence
from pathlib import Path

from msgspec.structs import replace

from cube.cli.exits import FAILED, CommandError, clean
from cube.cli.files.read_gate import ReadGate, real_path
from cube.cli.images.build_order import dockerfile_path, read_build_file
from cube.cli.images.copied_files import ignore_file, is_ignored, is_named_in_copy
from cube.cli.output import note
from cube.compose.builds import is_remote
from cube.compose.preparation import Build
from cube.model.units import listed

NAMES_SHOWN_MAX = 5
_BUILD_FILES = ("Dockerfile", "dockerfile", ".dockerignore", "Dockerfile.dockerignore")


class Staging:
    """The copies that are made for one deploy, in the empty directory `root`."""

    def __init__(self, root: Path, directory: Path, files: Sequence[str]) -> None:
        self._root = root
        self._directory = directory
        self._gate = ReadGate(directory, files)
        self._copies: dict[tuple[Path, str], Path] = {}
        self._numbers = itertools.count()

    def stage(self, build: Build) -> Build:
        """Return the build with copies in place of the directories that have untracked files.

        Raise CommandError if it needs such a file. The result must still pass check_build().
        """
        flags = list(build.flags)
        context = build.context
        if not is_remote(context):
            context = self._stage_context(build)
        for at, (flag, value) in enumerate(itertools.pairwise(build.flags), 1):
            if flag == "--file" and not is_remote(build.context):
                flags[at] = self._stage_dockerfile(value)
            elif flag == "--build-context" and not is_remote(path := value.partition("=")[2]):
                ignored = self._read(self._directory / path / ".dockerignore")
                copy = self._stage_directory(path, ignored, dockerfile=None)
                flags[at] = value.removesuffix(path) + copy
        return replace(build, context=context, flags=tuple(flags))

    def _read(self, path: Path) -> str:
        self._gate.check_file(path)
        return read_build_file(path)

    def _stage_context(self, build: Build) -> str:
        if not self._gate.untracked_in(self._directory / build.context):
            return build.context
        dockerfile = build.dockerfile or self._read(dockerfile_path(build, self._directory))
        ignored = self._read(ignore_file(build, self._directory))
        return self._stage_directory(build.context, ignored, dockerfile)

    def _stage_dockerfile(self, path: str) -> str:
        """Give a Dockerfile a directory of its own, because BuildKit may read all of it."""
        original = self._directory / path
        if not self._gate.untracked_in(original.parent):
            return path
        parent = self._root / str(next(self._numbers))
        parent.mkdir()
        for file in filter(os.path.isfile, (original, Path(f"{original}.dockerignore"))):
            self._gate.check_file(file)
            shutil.copyfile(file, parent / file.name)
        return str(parent / original.name)

    def _stage_directory(self, path: str, ignored: str, dockerfile: str | None) -> str:
        """Return the path of a directory or its copy. `dockerfile` is None if it tells nothing."""
        top = real_path(self._directory / path)
        untracked = self._gate.untracked_in(top)
        if not untracked:
            return path
        names = {one: one.relative_to(top).as_posix() for one in untracked if not _is_empty(one)}
        missed = {one: name for one, name in names.items() if not is_ignored(name, ignored)}
        for one, name in missed.items():
            # Few builds that copy everything need the repository itself.
            if one.name != ".git" and (dockerfile is None or is_named_in_copy(name, dockerfile)):
                self._refuse(one, f"add {name} to {top / '.dockerignore'} to build without it")
        if (top, ignored) not in self._copies:
            if missed:
                shown = listed(sorted(missed.values()), NAMES_SHOWN_MAX)
                note(clean(f"note: building without {shown}, which Git does not track"))
            self._copies[top, ignored] = self._copy(top, set(untracked), ignored)
        return str(self._copies[top, ignored])

    def _refuse(self, path: Path, hint: str) -> None:
        try:
            self._gate.check(path)
        except CommandError as error:
            error.hint = f"{hint}\n{error.hint}"
            raise

    def _copy(self, top: Path, untracked: set[Path], ignored: str) -> Path:
        copy = self._root / str(next(self._numbers))
        # An exception could bring back any file below an ignored directory.
        may_prune = not any(line.strip().startswith("!") for line in ignored.splitlines())

        def left_out(parent: str, names: list[str]) -> list[str]:
            return [name for name in names if is_left_out(Path(parent, name))]

        def is_left_out(path: Path) -> bool:
            if path in untracked or not (path.is_symlink() or path.is_file() or path.is_dir()):
                return True
            is_prunable = may_prune and path.is_dir()
            return is_prunable and is_ignored(path.relative_to(top).as_posix(), ignored)

        try:
            shutil.copytree(top, copy, symlinks=True, ignore=left_out)
            # Docker follows these links, whose targets may be outside the copy.
            for name in _BUILD_FILES:
                if (copy / name).is_symlink() and (top / name).is_file():
                    self._gate.check_file(top / name)
                    (copy / name).unlink()
                    shutil.copyfile(top / name, copy / name)
        except OSError as error:
            what = f"cannot copy the build context {str(top)!r}"
            hint = "if the temporary directory is full, set TMPDIR to another"
            raise CommandError(FAILED, what, str(error), hint) from None
        return copy


def _is_empty(path: Path) -> bool:
    """Return True for an empty directory, which Git cannot track."""
    try:
        return not os.listdir(path)
    except OSError:
        return False
