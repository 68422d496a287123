"""Provide the executable that hosts run, built from the Cube that is running here."""

import os
from pathlib import Path
from typing import Literal

import cube
from cube.onefile import building, staging
from cube.onefile.downloads import Report, cache_directory
from cube.onefile.errors import BuildError

Architecture = Literal["amd64", "arm64"]
EXECUTABLES_KEPT = 6  # the cache keeps those that were used last


def executable_for(architecture: Architecture, report: Report = lambda _: None) -> Path:
    """Return the path of this Cube's executable for Linux hosts, building it if it is not cached.

    The same sources give the same bytes. `report` receives a line of progress before each slow step.
    Raise BuildError if a download fails or the cache cannot be written.
    """
    if cube.BUILD != "development":
        return _own_executable(architecture)
    try:
        sources = staging.read_sources()
        path = cache_directory() / f"cube-{staging.version_of(sources)}-{architecture}"
        if not path.exists():
            building.build(architecture, sources, path, report)
        os.utime(path)
        for old in sorted(path.parent.glob("cube-*"), key=os.path.getmtime)[:-EXECUTABLES_KEPT]:
            old.unlink(missing_ok=True)
    except OSError as error:
        raise BuildError(
            "cannot build the hosts' executable",
            f"{error.filename or 'the cache'}: {error.strerror or error}",
            "set XDG_CACHE_HOME to a writable directory with 300 MB free",
        ) from None
    return path


def _own_executable(architecture: Architecture) -> Path:
    """Return the single file that this process was started from, if the hosts can run it."""
    program = os.environ.get("CUBE_PROGRAM", "")
    if staging.build_name(architecture) != cube.BUILD:
        why = f"this is the standalone executable for {cube.BUILD}, which cannot build other executables"
    elif not os.path.isfile(program):
        why = "cube is running from an unpacked copy, and the original executable is missing"
    else:
        return Path(program)
    raise BuildError(
        f"there is no executable for {architecture} hosts",
        why,
        "pipx install .    in a clone of Cube; that installation can build for any host",
    )
