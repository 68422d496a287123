"""Tests that an image's VOLUME does not count as data merely because a mount is inside it."""

from pathlib import Path

import pytest

from cube.drivers.docker.storage.contents import has_newer_files


@pytest.mark.parametrize("mount", ["data", "18/docker", "a/b/c"])
def test_directories_above_a_mount_are_data_only_with_a_file(mount: str, tmp_path: Path) -> None:
    (tmp_path / mount).mkdir(parents=True)
    assert not has_newer_files(str(tmp_path), 0, 0, {".", mount})
    (tmp_path / mount).with_name("dump.sql").touch()
    assert has_newer_files(str(tmp_path), 0, 0, {".", mount})
