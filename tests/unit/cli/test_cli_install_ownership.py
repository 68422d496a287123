"""`cube agent install` makes a root service only of files that no other account can replace."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from cube.cli.exits import CommandError
from cube.cli.install.ownership import check_root_only, replaceable_part

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(os.geteuid() != 0, reason="changing a file's owner needs root"),
]
ANN = 12345


@pytest.fixture
def top(tmp_path: Path) -> Path:
    """Return a directory of root with `link`, which leads to `bin/cube`, and `cube.toml`."""
    if weak := replaceable_part(tmp_path, set()):
        pytest.skip(f"{weak} is not root's alone")
    (tmp_path / "bin").mkdir(0o755)
    (tmp_path / "bin/cube").touch(0o755)
    (tmp_path / "cube.toml").touch(0o644)
    (tmp_path / "link").symlink_to("bin/cube")
    check_root_only(str(tmp_path / "link"), tmp_path / "cube.toml", is_one_file=True)
    return tmp_path


@pytest.mark.parametrize("name", ["bin/cube", "bin", "cube.toml"])
@pytest.mark.parametrize(
    ("uid", "gid", "mode"),
    [(ANN, 0, 0o755), (0, ANN, 0o775), (0, 0, 0o757)],
    ids=["owner", "group", "others"],
)
def test_path_that_another_account_can_change_is_refused(
    top: Path, name: str, uid: int, gid: int, mode: int
) -> None:
    os.chown(top / name, uid, gid)
    (top / name).chmod(mode)
    with pytest.raises(CommandError, match="for a service of root"):
        check_root_only(str(top / "link"), top / "cube.toml", is_one_file=True)
