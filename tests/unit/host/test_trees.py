"""Tests for removing a task's directory tree, regardless of what the task left in it."""

import os
from pathlib import Path

import pytest

from cube.host import trees
from cube.host.trees import remove_tree, unfinished_removals

# Deep enough to exceed Python's recursion limit, the usual descriptor limit and PATH_MAX.
DEPTH = 2_100


def test_remove_tree_handles_very_deep_directories(tmp_path: Path) -> None:
    top = tmp_path / "tree"
    top.mkdir()
    dir_fd = os.open(top, os.O_RDONLY)
    for _ in range(DEPTH):
        os.mkdir("d", dir_fd=dir_fd)
        child_fd = os.open("d", os.O_RDONLY, dir_fd=dir_fd)
        os.close(dir_fd)
        dir_fd = child_fd
    os.close(dir_fd)
    remove_tree(top)
    assert list(tmp_path.iterdir()) == []


def test_remove_tree_deletes_symlinks_without_following_them(tmp_path: Path) -> None:
    (tmp_path / "kept").mkdir()
    (tmp_path / "kept/file").touch()
    (tmp_path / "tree/below").mkdir(parents=True)
    for name in ("link", "below/link"):
        (tmp_path / "tree" / name).symlink_to(tmp_path / "kept")
    os.mkfifo(tmp_path / "tree/pipe")
    (tmp_path / "itself").symlink_to(tmp_path / "kept")
    for name in ("tree", "itself", "absent"):
        remove_tree(tmp_path / name)
    assert [path.name for path in tmp_path.iterdir()] == ["kept"]
    assert (tmp_path / "kept/file").exists()


def test_interrupted_tree_removal_is_detected_and_resumed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def die(_: int) -> None:
        raise KeyboardInterrupt

    (tmp_path / "tree/a/b").mkdir(parents=True)
    with monkeypatch.context() as patched:
        patched.setattr(trees, "_empty", die)
        with pytest.raises(KeyboardInterrupt):
            remove_tree(tmp_path / "tree")
    assert not (tmp_path / "tree").exists()
    assert unfinished_removals(tmp_path) == ["tree"]
    # create a new directory with the same name as the partly removed one
    (tmp_path / "tree").mkdir()
    remove_tree(tmp_path / "tree")
    assert list(tmp_path.iterdir()) == []
    assert unfinished_removals(tmp_path / "absent") == []


def test_undeletable_file_makes_tree_removal_raise_an_error_instead_of_looping(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise PermissionError

    (tmp_path / "tree").mkdir()
    (tmp_path / "tree/file").touch()
    with monkeypatch.context() as patched:
        patched.setattr(os, "unlink", refuse)
        with pytest.raises(PermissionError):
            remove_tree(tmp_path / "tree")
    remove_tree(tmp_path / "tree")
    assert list(tmp_path.iterdir()) == []
