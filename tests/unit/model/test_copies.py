"""Tests for copying files into volumes: the three-way comparison and job validation."""

import json

import pytest

from cube.data.specs.project_files import CopyStep, copy_step, parse_manifest
from cube.jobfile.read import parse_tree
from cube.model.errors import BadConfig


@pytest.mark.parametrize(
    ("base", "present", "wanted", "step"),
    [
        (None, None, "a", CopyStep.WRITE),
        ("a", "a", "b", CopyStep.WRITE),
        ("a", None, "b", CopyStep.WRITE),
        ("a", "task", "a", CopyStep.KEEP),
        ("a", None, "a", CopyStep.KEEP),
        ("a", "b", "b", CopyStep.KEEP),
        ("a", "task", None, CopyStep.KEEP),
        ("a", "a", None, CopyStep.DELETE),
        ("a", "task", "b", CopyStep.CONFLICT),
        (None, "task", "b", CopyStep.CONFLICT),
    ],
)
def test_three_way_comparison_decides_whether_to_write_keep_or_delete_a_file(
    base: str | None, present: str | None, wanted: str | None, step: CopyStep
) -> None:
    assert copy_step(base, present, wanted) is step


def test_manifest_of_files_copied_into_a_volume_ignores_paths_outside_the_volume() -> None:
    names = ["ok/file", "../x", "/etc/passwd", "a/../../x", "", "a\0b"]
    assert list(parse_manifest(json.dumps(dict.fromkeys(names, "d")).encode())) == ["ok/file"]
    assert parse_manifest(b"[1") == {}


@pytest.mark.parametrize(
    ("volume", "target", "copy_to"),
    [
        ("data", "/data/file", "/elsewhere"),
        ("data", "/etc/file", "/data"),
        ("data", "/data", "/data"),
        # If this volume were mounted as a directory, a task could replace the file with a symlink
        # to a host path.
        ("data.cube-file", "/data/file", "/data"),
        ("data.cube-file", "/etc/file", ""),
    ],
)
def test_config_mount_is_rejected_if_its_copy_destination_is_not_in_a_volume(
    volume: str, target: str, copy_to: str
) -> None:
    mounts = [
        {"type": "volume", "source": volume, "target": "/data"},
        {"type": "config", "source": "settings", "target": target, "copy_to": copy_to},
    ]
    with pytest.raises(BadConfig):
        parse_tree(
            {"name": "a", "type": "service", "groups": {"g": {"image": "x", "mounts": mounts}}}
        )
