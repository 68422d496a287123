"""Helpers for tidy/test_tidy.py, which other tests use too."""

import os
from collections.abc import Iterator
from fnmatch import fnmatch
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
# Anything else at the top level belongs to the user, such as a virtual environment or a log.
TOP_LEVEL = (
    ".ci",
    ".github",
    "cube",
    "docs",
    "scripts",
    "tests",
    "CHANGELOG.md",
    "README.md",
    "cluster.example.toml",
    "pyproject.toml",
)


def project_files() -> Iterator[Path]:
    """Yield the project's files without asking git, which an unpacked archive cannot use."""
    ignored = [line.rstrip("/") for line in (ROOT / ".gitignore").read_text().split()]
    for name in TOP_LEVEL:
        if (ROOT / name).is_file():
            yield ROOT / name
        for directory, folders, files in os.walk(ROOT / name):
            folders[:] = sorted(one for one in folders if not any(fnmatch(one, p) for p in ignored))
            yield from (Path(directory, one) for one in sorted(files) if not one.startswith("."))


def shown(path: Path) -> str:
    return str(path.relative_to(ROOT))


FILES = list(project_files())
TEXT = [
    path
    for path in FILES
    if path.suffix in {".py", ".md", ".toml", ".sh", ".js", ".html", ".css", ".yaml", ".yml", ""}
    and "vendor" not in path.parts
]
