"""Helpers for unit/compose/test_compose_hostpaths.py, which other tests use too."""

from typing import Any

import msgspec

from cube.compose.surroundings import LocalFile, LocalFiles
from tests.unit.compose.composing import around

HERE = around()


def mounted(**paths: LocalFiles | None) -> Any:
    """Return a parsing environment in which the given bind mount sources exist.

    Each keyword is a source path, with "_" in place of ".". Its value holds the files at that path.
    """
    return msgspec.structs.replace(
        HERE, mounted={name.replace("_", "."): one for name, one in paths.items()}
    )


def file(data: bytes = b"text\n", mode: int = 0o644) -> LocalFiles:
    return LocalFiles({"": LocalFile(data, mode)})


def directory(**files: bytes) -> LocalFiles:
    return LocalFiles(
        {name.replace("_", "."): LocalFile(data) for name, data in files.items()}, is_directory=True
    )
