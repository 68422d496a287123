"""Tests for reading a compose file's mounted files from a real file system."""

from __future__ import annotations

import os
from pathlib import Path

from cube.cli.files.mounted_files import ENTRIES_MAX, files_at
from cube.compose.hostpaths import FILES_MAX
from cube.compose.surroundings import LocalFiles
from cube.model.storage.stored_values import CONFIG_BYTES_MAX


def test_mounted_files_and_directories_are_read_but_fifos_are_rejected(tmp_path: Path) -> None:
    assert files_at(tmp_path / "nothing") is None
    (tmp_path / "sub").mkdir()
    (tmp_path / "sub" / "a").write_bytes(bytes(CONFIG_BYTES_MAX + 9))
    (tmp_path / "sub" / "a").chmod(0o600)
    (tmp_path / "link").symlink_to(tmp_path / "sub" / "a")
    found = files_at(tmp_path)
    assert found is not None
    assert (found.is_directory, found.trouble, sorted(found.files)) == (True, "", ["link", "sub/a"])
    assert len(found.files["sub/a"].data) == CONFIG_BYTES_MAX + 1, (
        "no more is read than tells the size"
    )
    single_file = files_at(tmp_path / "link")
    assert single_file is not None
    assert (single_file.is_directory, single_file.files[""].mode) == (False, 0o600)
    os.mkfifo(tmp_path / "fifo")
    assert "neither" in str(files_at(tmp_path / "fifo"))
    assert "'fifo', which is not a file" in str(files_at(tmp_path))


def test_reading_a_mounted_directory_stops_at_the_file_limit(tmp_path: Path) -> None:
    for number in range(FILES_MAX + 1):
        (tmp_path / f"f{number:04}").touch()
    (tmp_path / "z").symlink_to("/nowhere")
    found = files_at(tmp_path)
    assert found is not None and "more than 32 files" in found.trouble
    many = tmp_path / "many"
    many.mkdir()
    for number in range(ENTRIES_MAX + 1):
        (many / f"{number}").mkdir()
    found = files_at(many)
    assert found is not None and found.trouble


def test_empty_directories_below_a_mounted_directory_are_listed(tmp_path: Path) -> None:
    owner = os.geteuid(), os.getegid()
    assert files_at(tmp_path) == LocalFiles({}, is_directory=True, owner=owner, mode=0o700)
    (tmp_path / "cache/pages").mkdir(parents=True)
    (tmp_path / "logs").mkdir()
    (tmp_path / "logs/.gitkeep").touch()
    found = files_at(tmp_path)
    assert found is not None
    assert found.empty_directories == ("cache/pages",)
