"""Tests of which host files go into the image for helper containers."""

import os
import shutil
import tarfile
import tempfile
from pathlib import Path

import pytest

from cube.volumes.adapters import toolbox_image


def test_program_with_many_hard_links_is_stored_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Ubuntu 26.04's rust-coreutils is one program, which has a hard link for each utility."""
    shutil.copy("/bin/cat", tmp_path / "coreutils")
    for name in toolbox_image.UTILITIES:
        os.link(tmp_path / "coreutils", tmp_path / name)
    monkeypatch.setenv("PATH", str(tmp_path))
    with tempfile.TemporaryFile() as archive:
        toolbox_image._write_archive(archive, toolbox_image.plan_image(()).files)
        archive.seek(0)
        with tarfile.open(fileobj=archive) as tar:
            programs = [entry for entry in tar if entry.name.startswith("bin/")]
    assert len(programs) == len(toolbox_image.UTILITIES)
    assert sum(entry.size for entry in programs) == (tmp_path / "coreutils").stat().st_size
