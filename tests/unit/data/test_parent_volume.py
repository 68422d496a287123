"""Tests that an image's VOLUME does not count as data merely because a mount is inside it."""

from pathlib import Path

import pytest

from cube.data.specs.databases import is_database_path
from cube.drivers.docker.storage.contents import has_newer_files
from tests.unit.compose.composing import service


@pytest.mark.parametrize("mount", ["data", "18/docker", "a/b/c"])
def test_directories_above_a_mount_are_data_only_with_a_file(mount: str, tmp_path: Path) -> None:
    (tmp_path / mount).mkdir(parents=True)
    assert not has_newer_files(str(tmp_path), 0, 0, {".", mount})
    (tmp_path / mount).with_name("dump.sql").touch()
    assert has_newer_files(str(tmp_path), 0, 0, {".", mount})


@pytest.mark.parametrize(
    ("below", "is_data"),
    [("", True), ("/data", True), ("/19", True), ("/19/docker", True), ("/backups", False)],
)
def test_official_images_data_is_recognised_in_any_volume_around_it(
    below: str, is_data: bool
) -> None:
    group = service({"image": "postgres:19"})
    assert is_database_path(group, f"/var/lib/postgresql{below}") is is_data
