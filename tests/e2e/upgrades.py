"""Helpers that prepare older and newer versions of Cube for upgrade tests."""

import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

import cube
from cube.model.levels import LEVEL
from cube.onefile import building, staging
from tests.e2e.harness import ROOT
from tests.releases.supported import RELEASES, Release
from tests.support.programs import PREFIXES


def released(release: Release | None, directory: Path) -> Path:
    """Return a directory with a runnable Cube of the release, or the working tree for None.

    Skip the test if the checkout lacks the release's commit.
    """
    if release is None:
        return ROOT
    _extract(release.commit, directory, "cube")
    if not (directory / "cube/newer_glibc.py").exists():
        # Release 0.6.0 adds the functions that conda-forge's Python lacks only in its executable.
        shutil.copy(ROOT / "cube/newer_glibc.py", directory / "cube")
        with (directory / "cube/__init__.py").open("a") as source:
            source.write("from cube import newer_glibc\nnewer_glibc.install()\n")
        # It also misses the lazy imports of Python 3.15 when it builds a helper image.
        images = directory / "cube/volumes/adapters/toolbox_image.py"
        start = '_LIST_MODULES = f"""'
        eager = "import sys; sys.set_lazy_imports_filter(lambda *_: False)"
        images.write_text(images.read_text().replace(start, start + eager))
    return _compiled(directory)


def older_executable(directory: Path) -> Path:
    """Return the single-file executable of the oldest supported release.

    If no release is older than the working tree, build that in the directory with a lower version.
    """
    if RELEASES and RELEASES[0].version != cube.__version__:
        return _released_executable(RELEASES[0].commit)
    _copy_sources(directory)
    _set_constant(directory, "__init__.py", "__version__", '"0.0.1"')
    program = directory / "program"
    building.build("amd64", staging.read_sources(directory / "cube"), program, print)
    return program


def _released_executable(commit: str) -> Path:
    """Return the cached single-file executable that the given commit's own scripts/build makes."""
    program = PREFIXES / f"cube-{commit}"
    if not program.exists():
        with tempfile.TemporaryDirectory() as work:
            checkout = Path(work, "checkout")
            _extract(commit, checkout)
            build = [sys.executable, str(checkout / "scripts/build"), "--out", str(program)]
            subprocess.run(build, check=True)
    return program


def _extract(commit: str, directory: Path, *paths: str) -> None:
    found = subprocess.run(
        ["git", "archive", commit, *paths], cwd=ROOT, capture_output=True, check=False
    )
    if found.returncode != 0:
        pytest.skip(f"needs a git clone that has commit {commit[:8]}: git fetch --unshallow")
    directory.mkdir()
    subprocess.run(["tar", "-x", "-C", str(directory)], input=found.stdout, check=True)


def following(directory: Path, feature: str, settled_ms: int) -> Path:
    """Fill the directory with a copy of Cube at the next feature level, and return the directory.

    `feature` names the feature that the new level introduces.
    """
    _copy_sources(directory)
    for file, name, value in (
        ("__init__.py", "__version__", '"99.0.0"'),
        ("model/levels.py", "LEVEL", f"{LEVEL + 1}"),
        ("model/levels.py", "SETTLED_MS", f'{settled_ms}; SINCE["{feature}"] = {LEVEL + 1}'),
    ):
        _set_constant(directory, file, name, value)
    return _compiled(directory)


def _copy_sources(directory: Path) -> None:
    shutil.copytree(ROOT / "cube", directory / "cube", ignore=shutil.ignore_patterns("__pycache__"))


def _set_constant(directory: Path, file: str, name: str, value: str) -> None:
    """Assign the expression `value` to a module's constant in a copy of Cube."""
    path, line = directory / "cube" / file, rf"^{re.escape(name)} = .*$"
    text, count = re.subn(line, f"{name} = {value}", path.read_text(), flags=re.MULTILINE)
    assert count == 1, name
    path.write_text(text)


def _compiled(directory: Path) -> Path:
    subprocess.run([sys.executable, "-m", "compileall", "-q", str(directory / "cube")], check=True)
    return directory
