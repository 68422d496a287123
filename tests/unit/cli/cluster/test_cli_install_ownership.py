"""Tests that `cube agent install` runs files as root only if no other user can replace them."""

import os
import struct
from pathlib import Path

import pytest

from cube.cli.exits import CommandError
from cube.cli.install.ownership import check_root_only, replaceable_part

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(os.geteuid() != 0, reason="changing a file's owner needs root"),
]
OTHER_USER_ID = 12345


@pytest.fixture
def top(tmp_path: Path) -> Path:
    """Return a root-owned directory containing `cube.toml` and a `link` to `bin/cube`."""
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
    [(OTHER_USER_ID, 0, 0o755), (0, OTHER_USER_ID, 0o775), (0, 0, 0o757)],
    ids=["owner", "group", "others"],
)
def test_install_rejects_path_that_another_user_can_change(
    top: Path, name: str, uid: int, gid: int, mode: int
) -> None:
    os.chown(top / name, uid, gid)
    (top / name).chmod(mode)
    with pytest.raises(CommandError, match="for a service that runs as root"):
        check_root_only(str(top / "link"), top / "cube.toml", is_one_file=True)


@pytest.mark.parametrize("name", ["bin/cube", "bin", "cube.toml"])
def test_install_rejects_path_that_an_acl_lets_another_user_change(top: Path, name: str) -> None:
    # This is what `setfacl -m u:12345:rwx` writes: owner, named user, group, mask and others.
    entries = ((1, 7, 0), (2, 7, OTHER_USER_ID), (4, 5, 0), (16, 7, 0), (32, 5, 0))
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *entry) for entry in entries)
    try:
        os.setxattr(top / name, "system.posix_acl_access", acl)
    except OSError as error:
        pytest.skip(f"this file system has no ACLs: {error.strerror}")
    with pytest.raises(CommandError, match="for a service that runs as root"):
        check_root_only(str(top / "link"), top / "cube.toml", is_one_file=True)
