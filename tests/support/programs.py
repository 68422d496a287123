"""Find the programs that scripts/tools/conda-programs installs."""

from __future__ import annotations

import shutil
from pathlib import Path

PREFIXES = Path("~/.cache/cube-tests").expanduser()


def find_program(name: str) -> str | None:
    """Return the path of the pinned build of a program, or else of the one on PATH, or None."""
    return shutil.which(name, path=PREFIXES / name / "bin") or shutil.which(name)
