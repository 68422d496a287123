"""Helpers for unit/cli/images/test_cli_building.py, which other tests use too."""

import os
from pathlib import Path

import pytest

DOCKER = """#!/bin/sh
[ "$1" = build ] || exit 0
printf '%s\\n' "$@" > words
env > environment
"""


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the project directory, where a fake `docker` records its arguments and environment."""
    (tmp_path / "bin").mkdir()
    docker = tmp_path / "bin" / "docker"
    docker.write_text(DOCKER)
    docker.chmod(0o755)
    monkeypatch.setenv("PATH", f"{docker.parent}:{os.environ['PATH']}")
    monkeypatch.setattr("cube.cli.images.build.check_rights", lambda *_: None)
    monkeypatch.setattr("cube.cli.images.build.send", lambda *_, **__: {})
    return tmp_path
