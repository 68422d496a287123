"""Work out which of a project's private files a build copies into its image.

Only COPY and ADD are followed, and variables in their paths are not expanded.
"""

import itertools
import os
import posixpath
import re
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path
from typing import NamedTuple

from cube.cli.images.build_order import dockerfile_path, read_build_file
from cube.compose.builds import is_remote
from cube.compose.preparation import Build

COPIES_MAX = 16  # copies of one file that are followed in each stage
_COMMENT = re.compile(r"^[ \t]*#.*\n", re.MULTILINE)
_CONTINUATION = re.compile(r"\\[ \t\r]*\n")
_WORD = re.compile(r'"([^"]*)"|([^\s",]+)')


class _Stage(NamedTuple):
    """A build stage's working directory, and the paths at which it has a file."""

    workdir: str = "/"
    paths: tuple[str, ...] = ()


def ignore_file(build: Build, directory: Path) -> Path:
    """Return the path of the build's .dockerignore, which may not exist."""
    own = Path(f"{dockerfile_path(build, directory)}.dockerignore")
    return own if os.path.isfile(own) else directory / build.context / ".dockerignore"


def copied_private_files(build: Build, directory: Path) -> list[str]:
    """Return the private files that end up in the image, relative to the build context.

    The build must have passed check_build(), because its files are read.
    """
    if is_remote(build.context):
        return []
    context = Path(os.path.realpath(directory / build.context))
    files = {Path(os.path.realpath(directory / name)) for name in build.private_files}
    inside = (file for file in files if file.is_relative_to(context) and os.path.isfile(file))
    dockerfile = build.dockerfile or read_build_file(dockerfile_path(build, directory))
    ignored = read_build_file(ignore_file(build, directory))
    target = dict(itertools.pairwise(build.flags)).get("--target", "")
    return [
        name
        for name in sorted(file.relative_to(context).as_posix() for file in inside)
        if not is_ignored(name, ignored) and _is_copied(name, dockerfile, target)
    ]


def is_ignored(name: str, dockerignore: str) -> bool:
    # The docker library's matcher is not installed on macOS, and it ignores case.
    for line in reversed(dockerignore.removeprefix("\ufeff").splitlines()):
        pattern = line.strip().removeprefix("!").strip()
        if pattern and not line.startswith("#") and _below(pattern, name) is not None:
            return not line.strip().startswith("!")
    return False


def is_named_in_copy(name: str, dockerfile: str) -> bool:
    """Return True if any stage copies this path of the context, or something below it."""
    for verb, flags, words in _instructions(dockerfile):
        is_from_context = verb in ("COPY", "ADD") and not _values(flags, "--from=")
        for source in words[:-1] if is_from_context else ():
            if _below(source, name) is not None or _below(name, source) is not None:
                return True
    return False


def _instructions(dockerfile: str) -> Iterator[tuple[str, list[str], list[str]]]:
    """Yield the verb of each instruction in upper case, its flags, and its other words."""
    for line in _CONTINUATION.sub(" ", _COMMENT.sub("", dockerfile)).splitlines():
        verb, *words = line.split() or [""]
        flags = list(itertools.takewhile(lambda word: word.startswith("--"), words))
        rest = " ".join(words[len(flags) :]).removeprefix("[").removesuffix("]")
        yield verb.upper(), flags, [quoted or plain for quoted, plain in _WORD.findall(rest)]


def _is_copied(name: str, dockerfile: str, target: str) -> bool:
    stages: dict[str, _Stage] = {}
    labels: list[str] = []  # the number and name of the current stage
    stage = _Stage()
    numbers = itertools.count()
    for verb, flags, words in _instructions(dockerfile):
        match verb, words:
            case "FROM", [base, *alias]:
                stage = stages.get(base.lower(), _Stage())
                labels = [str(next(numbers)), *(word.lower() for word in alias[1:])]
            case "WORKDIR", [path]:
                stage = stage._replace(workdir=posixpath.join(stage.workdir, path))
            case (("COPY" | "ADD"), [*sources, destination]):
                origins = _values(flags, "--from=")
                held = stages.get(origins[0].lower(), _Stage()).paths if origins else (name,)
                destination = posixpath.join(stage.workdir, destination)
                new = _copies(held, sources, destination, _values(flags, "--exclude="))
                stage = stage._replace(paths=(*stage.paths, *new)[:COPIES_MAX])
            case _:
                pass
        stages |= dict.fromkeys(labels, stage)
    return bool(stages.get(target.lower(), stage).paths)


def _values(flags: list[str], prefix: str) -> list[str]:
    return [flag.removeprefix(prefix) for flag in flags if flag.startswith(prefix)]


def _copies(
    paths: tuple[str, ...], sources: list[str], destination: str, excluded: list[str]
) -> list[str]:
    """Return the places to which one instruction copies the files at `paths`."""
    copies = []
    for path, source in itertools.product(paths, sources):
        if (rest := _below(source, path)) is not None:
            rest = rest or posixpath.basename(path)
            if all(_below(pattern, rest) is None for pattern in excluded):
                copies.append(posixpath.join(destination, rest))
    return copies


def _below(pattern: str, path: str) -> str | None:
    """Return the rest of `path` if the pattern matches it or one of its directories, or None."""
    parts = _parts(path)
    depths = {0}
    for glob in _parts(re.sub(r"\*\*(?=[^/])", "**/*", pattern).replace("[^", "[!")):
        if glob == "**":
            depths = set(range(min(depths), len(parts) + 1))
        else:
            depths = {at + 1 for at in depths if at < len(parts) and fnmatchcase(parts[at], glob)}
        if not depths:
            return None
    return "/".join(parts[min(depths) :])


def _parts(path: str) -> list[str]:
    return [part for part in posixpath.normpath(f"/{path}").split("/") if part]
