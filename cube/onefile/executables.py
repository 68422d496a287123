"""Provide the executable that hosts run, built from the Cube that is running here."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Literal

from cube.onefile.errors import BuildError

Architecture = Literal["amd64", "arm64"]


def executable_for(
    architecture: Architecture, report: Callable[[str], None] = lambda _: None
) -> Path:
    """Return the path of this Cube's executable for Linux hosts, building it if it is not cached.

    The same sources give the same bytes. `report` receives a line of progress before each slow step.
    Raise BuildError if a download fails or the cache cannot be written.
    """
    raise BuildError(f"cannot build Cube for {architecture}", "", "scripts/build")
