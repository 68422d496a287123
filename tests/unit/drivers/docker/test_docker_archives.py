"""Tests for resolving paths and file owners inside containers, without a Docker Engine."""

import pytest

from cube.drivers.docker.storage.files import (
    LINK,
    absolute,
    is_hidden_from_engine,
    owner_of,
    resolved,
    volume_holding,
)
from cube.model.sessions import ExecOrder, FileOrder, FileOwner


@pytest.mark.parametrize(
    ("path", "directory", "found"),
    [
        ("a", "/srv", "/srv/a"), ("a/", "/srv", "/srv/a/."), (".", "/srv", "/srv/."),
        ("/etc/x", "/srv", "/etc/x"), ("/", "", "/."), ("..", "/srv/x", "/srv/."),
        ("../../../etc", "/srv", "/etc"), ("//etc//x", "/", "/etc/x"), ("a", "", "/a"),
    ],
)  # fmt: skip
def test_relative_path_is_resolved_against_the_working_directory(
    path: str, directory: str, found: str
) -> None:
    assert absolute(path, directory) == found


def test_paths_under_tmpfs_mounts_or_proc_or_sys_are_recognized_as_unreachable_by_docker_cp() -> (
    None
):
    inspected = {
        "HostConfig": {"Tmpfs": {"/run": ""}},
        "Mounts": [
            {"Type": "tmpfs", "Destination": "/fast/"},
            {"Type": "volume", "Destination": "/data"},
        ],
    }
    hidden = ["/run", "/run/x", "/run/.", "/fast/y", "/proc/1/environ", "/dev/shm/z", "/sys"]
    visible = ["/", "/.", "/runner", "/data/x", "/faster", "/procs"]
    assert [path for path in hidden + visible if is_hidden_from_engine(path, inspected)] == hidden


@pytest.mark.parametrize(
    ("path", "behind", "found"),
    [
        ("/var/run/x", True, "/run/x"), ("/var/run/x", False, "/run/x"), ("/var/run/.", True, "/run"),
        ("/var/run", False, "/var/run"), ("/var/run", True, "/run"), ("/var/gone/x", True, "/var/gone/x"),
        ("/", True, "/"), ("/var/run/a/b", True, "/run/a/b"), ("/x" * 100, True, None),
    ],
)  # fmt: skip
def test_container_path_is_resolved_through_symlinks(
    path: str, behind: bool, found: str | None
) -> None:
    entries = {"/var": (1, ""), "/var/run": (LINK | 1, "/run"), "/run": (1, ""), "/run/x": (1, "")}
    assert resolved(path, lambda one: entries.get(one, (0, "")), behind=behind) == found


def test_owner_of_copied_files_is_looked_up_in_the_passwd_and_group_files_of_the_container() -> (
    None
):
    texts = {
        "/etc/passwd": "root:x:0:0::/:/bin/sh\napp:x:1000:1001:An App:/:/bin/sh\n:::\nodd\n"
        "far:x:99999999999999:-5::/:/\n",
        "/etc/group": "root:x:0:\nstaff:x:50:\n",
    }
    for user, found in (
        ("", FileOwner()),
        ("app", FileOwner(1000, 1001)),
        ("1000", FileOwner(1000, 1001)),
        ("app:staff", FileOwner(1000, 50)),
        ("1234:60", FileOwner(1234, 60)),
        ("1234", FileOwner(1234, 0)),
        ("nobody-here", FileOwner()),
        ("far", FileOwner()),
        ("odd:odd", FileOwner()),
        ("99999999999999", FileOwner()),
    ):
        assert owner_of(user, lambda name: texts.get(name, "")) == found, user
        # the image has neither /etc/passwd nor /etc/group
        assert owner_of(user, lambda _: "") is not None


def test_file_copy_request_is_rejected_if_its_path_is_invalid_or_it_asks_for_a_terminal() -> None:
    for path, tty in (("", False), ("a\0b", False), ("x" * 5000, False), ("a", True)):
        order = ExecOrder(argv=("tar",), tty=tty, files=FileOrder(action="get", path=path))
        assert "files" in order.validation_error()


@pytest.mark.parametrize(
    ("path", "source"),
    [
        ("/data/x", "outer"), ("/data/sub/x", "inner"), ("/data/subway", "outer"),
        ("/data/secret", None), ("/database/x", None), ("/etc/passwd", None),
    ],
)  # fmt: skip
def test_path_belongs_to_the_innermost_mount_only_if_that_is_a_volume(
    path: str, source: str | None
) -> None:
    requested = [
        {"Type": "volume", "Source": "outer", "Target": "/data/"},
        {"Type": "volume", "Source": "inner", "Target": "/data/sub"},
        {"Type": "bind", "Source": "/run/secret", "Target": "/data/secret"},
    ]
    mounts = [{"Destination": mount["Target"].rstrip("/")} for mount in requested]
    found = volume_holding(path, {"Mounts": mounts, "HostConfig": {"Mounts": requested}})
    assert (found and found["Source"]) == source
