"""Removing what a task has left, however it has left it."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from cube.host import trees
from cube.host.trees import remove_tree, unfinished_in

# More than Python recurses, more descriptors than most processes have, a longer path than any.
DEPTH = 2_100


def test_no_depth_is_too_deep(tmp_path: Path) -> None:
    top = tmp_path / "tree"
    top.mkdir()
    at = os.open(top, os.O_RDONLY)
    for _ in range(DEPTH):
        os.mkdir("d", dir_fd=at)
        below = os.open("d", os.O_RDONLY, dir_fd=at)
        os.close(at)
        at = below
    os.close(at)
    remove_tree(top)
    assert list(tmp_path.iterdir()) == []


def test_links_are_removed_and_not_followed(tmp_path: Path) -> None:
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


def test_a_removal_that_was_broken_off_is_found_and_goes_on(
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
    assert unfinished_in(tmp_path) == ["tree"]
    (tmp_path / "tree").mkdir()  # and there is a new one
    remove_tree(tmp_path / "tree")
    assert list(tmp_path.iterdir()) == []
    assert unfinished_in(tmp_path / "absent") == []


def test_what_will_not_go_is_an_error_and_no_endless_loop(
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
