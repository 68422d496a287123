"""Check the local paths that `docker build` would use for a compose file."""

from __future__ import annotations

import itertools
import os
from collections.abc import Iterator
from pathlib import Path

from cube.cli.exits import USAGE, CommandError
from cube.cli.files.read_gate import ReadGate, real_path
from cube.model.compose.preparation import Build


def check_build(build: Build, directory: Path) -> None:
    """Raise CommandError if the build would use a path that the project may not read."""
    gate = ReadGate(directory)
    for path in _paths(build):
        gate.check(directory / path)
        # Docker removes `..` from some paths before it follows their links.
        for base in (directory, real_path(directory)):
            gate.check(Path(os.path.normpath(base / path)))


def _paths(build: Build) -> Iterator[str]:
    """Yield every word that may be a path, URLs too: Docker prefers a directory of that name."""
    yield build.context
    for name in ("Dockerfile", "dockerfile", ".dockerignore", "Dockerfile.dockerignore"):
        yield os.path.join(build.context, name)
    for flag, value in itertools.pairwise(build.flags):
        if flag == "--file":
            yield from (value, f"{value}.dockerignore")
        elif flag == "--build-context":
            path = value.partition("=")[2]
            if path.startswith("oci-layout://"):
                path = path.removeprefix("oci-layout://")
                yield from (path.partition("@")[0], path.partition("@")[0].rpartition(":")[0])
            yield from (path, os.path.join(path, ".dockerignore"))
        elif flag == "--ssh":
            paths = value.partition("=")[2].split(",")
            yield from (path or os.environ.get("SSH_AUTH_SOCK", "") for path in paths)
        elif flag in ("--secret", "--cache-from", "--cache-to"):
            yield from _field_paths(flag, value)


def _field_paths(flag: str, value: str) -> Iterator[str]:
    """Yield the paths in a CSV option. Refuse text that could hide or add a field."""
    fields = value.split(",")
    if any(sign in value for sign in '"\r\n') or (flag == "--secret" and len(fields) != 2):
        why = "names and paths must not contain quotes, commas or line breaks"
        raise CommandError(USAGE, f"cannot build with {flag} {value!r}", why)
    for field in fields:
        key, _, path = field.partition("=")
        if key.strip().lower() in ("src", "source", "dest"):
            yield path
