"""Tests for reading a compose file's mounted files from a real file system."""

import os
from pathlib import Path

import msgspec
import pytest

from cube.cli.files.mounted_files import ENTRIES_MAX, files_at
from cube.compose.hostpaths import FILES_MAX
from cube.compose.surroundings import Bundle, LocalFiles
from cube.model.storage.bundles import encode_listing
from cube.model.storage.stored_values import CONFIG_BYTES_MAX


def packed(path: Path, *left_out: str, is_written: bool = False) -> Bundle | str:
    found = files_at(path)
    assert found is not None
    return found.pack(left_out, is_written)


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
    assert "'fifo', which is not a regular file" in str(packed(tmp_path))


def test_reading_a_mounted_directory_stops_at_the_file_limit(tmp_path: Path) -> None:
    for number in range(FILES_MAX + 1):
        (tmp_path / f"f{number:04}").touch()
    found = files_at(tmp_path)
    assert found is not None and found.is_large and not found.files
    (tmp_path / "z").symlink_to("/nowhere")
    assert packed(tmp_path) == "contains 'z', a link that points outside it"
    assert isinstance(packed(tmp_path, "z"), Bundle)
    many = tmp_path / "many"
    many.mkdir()
    for number in range(ENTRIES_MAX + 1):
        (many / f"{number}").mkdir()
    found = files_at(many)
    assert found is not None and found.is_large


def test_empty_directories_below_a_mounted_directory_are_listed(tmp_path: Path) -> None:
    owner = os.geteuid(), os.getegid()
    empty = files_at(tmp_path)
    expected = LocalFiles({}, is_directory=True, owner=owner, mode=0o700)
    assert empty is not None and empty == msgspec.structs.replace(expected, pack=empty.pack)
    (tmp_path / "cache/pages").mkdir(parents=True)
    (tmp_path / "logs").mkdir()
    (tmp_path / "logs/.gitkeep").touch()
    found = files_at(tmp_path)
    assert found is not None
    assert found.empty_directories == ("cache/pages",)


@pytest.mark.parametrize(
    ("is_own_user", "is_own_group", "with_sudo"),
    [(True, True, False), (True, False, False), (False, True, False), (True, True, True)],
)
def test_owners_are_kept_unless_they_are_the_user_who_deploys(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    is_own_user: bool,
    is_own_group: bool,
    with_sudo: bool,
) -> None:
    (tmp_path / "file").touch()
    if not os.geteuid():
        for path in (tmp_path, tmp_path / "file"):
            os.chown(path, 991, 992)
    info = tmp_path.stat()
    uid = info.st_uid if is_own_user else info.st_uid + 1
    gid = info.st_gid if is_own_group else info.st_gid + 1
    monkeypatch.setenv("SUDO_UID", str(info.st_uid))  # ignored unless the user is root
    monkeypatch.setenv("SUDO_GID", str(info.st_gid))
    monkeypatch.setattr(os, "geteuid", lambda: 0 if with_sudo else uid)
    monkeypatch.setattr(os, "getegid", lambda: 0 if with_sudo else gid)
    owner = (
        None if is_own_user else info.st_uid,
        None if is_own_user and is_own_group else info.st_gid,
    )
    found, bundle = files_at(tmp_path), packed(tmp_path)
    assert found is not None and isinstance(bundle, Bundle)
    assert [found.kept_owners.get(name, (None, None)) for name in ("", "file")] == [owner] * 2
    assert bundle.listing.all_owners == (owner, owner)
    # Without other owners, a bundle has the same digest as in 0.4.0.
    assert (b"owners" in encode_listing(bundle.listing)) == (owner != (None, None))


@pytest.mark.parametrize(
    ("name", "data", "is_data"),
    [
        ("pgdata/PG_VERSION", b"16\n", True),
        ("ibdata1", bytes(99), True),
        ("WiredTiger", b"WiredTiger\n", True),
        ("any", b"SQLite format 3\0", True),
        ("dump.rdb", b"REDIS0011", True),
        ("member/snap/db", bytes(99), True),
        ("x.db", b"\xff", True),
        ("zones/example.db", b"$ORIGIN example.com.\n", False),
        ("Thumbs.db", b"\xff", False),
        ("places.mmdb", bytes(99), False),
        ("20240101.jpg", b"\xff", False),
    ],
)
def test_database_files_are_not_packed_if_tasks_may_write_to_them(
    tmp_path: Path, name: str, data: bytes, is_data: bool
) -> None:
    (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / name).write_bytes(data)
    for path in (tmp_path, tmp_path / name):
        assert isinstance(packed(path), Bundle)
        found = packed(path, is_written=True)
        assert ("files of a database" in found) if isinstance(found, str) else not is_data
        assert isinstance(found, str) == is_data
