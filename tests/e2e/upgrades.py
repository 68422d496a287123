"""Helpers that prepare older and newer versions of Cube for upgrade tests."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path

from cube.model.levels import LEVEL
from tests.e2e.harness import ROOT


def released(commit: str, directory: Path) -> Path:
    """Fill the directory with a runnable Cube from the given commit, and return the directory.

    If the checkout lacks that commit, use the current code. The old and new versions then differ
    only in their feature level.
    """
    found = subprocess.run(
        ["git", "archive", commit, "cube"], cwd=ROOT, capture_output=True, check=False
    )
    if found.returncode != 0:
        print(f"commit {commit} is missing: git fetch --unshallow\n{found.stderr.decode()}")
        _copy(directory)
        return _compiled(directory)
    directory.mkdir()
    subprocess.run(["tar", "-x", "-C", str(directory)], input=found.stdout, check=True)
    return _compiled(directory)


def following(directory: Path, feature: str, settled_ms: int) -> Path:
    """Fill the directory with a copy of Cube at the next feature level, and return the directory.

    `feature` names the feature that the new level introduces.
    """
    _copy(directory)
    for file, name, value in (
        ("__init__.py", "__version__", '"99.0.0"'),
        ("model/levels.py", "LEVEL", f"{LEVEL + 1}"),
        ("model/levels.py", "SETTLED_MS", f'{settled_ms}; SINCE["{feature}"] = {LEVEL + 1}'),
    ):
        path, line = directory / "cube" / file, rf"^{re.escape(name)} = .*$"
        text, count = re.subn(line, f"{name} = {value}", path.read_text(), flags=re.MULTILINE)
        assert count == 1, name
        path.write_text(text)
    return _compiled(directory)


def _copy(directory: Path) -> None:
    shutil.copytree(ROOT / "cube", directory / "cube", ignore=shutil.ignore_patterns("__pycache__"))


def _compiled(directory: Path) -> Path:
    subprocess.run([sys.executable, "-m", "compileall", "-q", str(directory / "cube")], check=True)
    return directory
