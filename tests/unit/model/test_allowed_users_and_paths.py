"""Tests for restricting the users and paths that tasks on a node may use."""

import pytest

from cube.model.security.privileges import (
    allowed_process_privileges,
    denial_message,
    is_proc_path,
    missing_privileges,
    required_process_privileges,
)


@pytest.mark.parametrize(
    ("user", "allow", "users", "default", "is_let"),
    [
        ("", [], [], "", True),
        ("nobody", [], ["nobody"], "", True),
        ("nobody:daemon", [], ["nobody"], "", True),  # the driver checks group membership later
        ("alice", [], ["nobody"], "", False),
        # user names and uids are compared as strings, so a uid never matches a name
        ("1000", [], ["alice"], "", False),
        ("ali", [], ["alice"], "", False),
        ("alice", [], [], "", False),
        ("alice", [], ["alice:docker"], "", False),
        ("alice:docker", [], ["alice:docker"], "", True),
        ("alice", [], [], "alice", True),
        ("alice", [], ["*"], "", True),
        ("root", [], ["*"], "", False),
        ("alice:root", [], ["*"], "", False),
        ("0:1", [], ["*"], "", False),
        ("root", ["root"], [], "", True),
        ("alice", ["root"], [], "", True),  # allowing root allows every user
        ("*", [], ["nobody"], "", False),
    ],
)
def test_process_user_must_be_allowed_by_the_node(
    user: str, allow: list[str], users: list[str], default: str, is_let: bool
) -> None:
    have = ",".join(allowed_process_privileges(allow, users, default))
    missing = missing_privileges(required_process_privileges(user), have)
    assert (missing == ()) is is_let
    if missing:
        key = "allow" if "root" in missing else "users"
        assert f"[drivers.process] {key} = [" in denial_message(missing, "process")
    # A node that reports no list of allowed users, such as a non-root agent, denies no user.
    assert missing_privileges(required_process_privileges(user), None) == ()


def test_disallowed_user_error_names_the_account_and_the_config_key() -> None:
    assert denial_message(("user:alice",), "process") == (
        'does not allow tasks to run as alice: its operator can set [drivers.process] users = ["alice"]'
    )


@pytest.mark.parametrize(
    ("path", "is_it"),
    [
        ("/proc/self/fd/8", True),
        ("/proc", True),
        ("//proc//self", True),
        ("/./proc/", True),
        ("/srv/../proc/1", True),
        ("/../../proc", True),
        ("proc/self", True),  # relative paths are resolved against the root directory
        ("/dev/fd/8", True),
        ("/dev/stdin", True),
        ("/dev/shm", False),
        ("/dev", False),
        ("/process", False),
        ("/srv/proc", False),
        ("/proc/../srv", False),
        ("/", False),
        ("", False),
    ],
)
def test_paths_under_proc_or_dev_fd_are_detected(path: str, is_it: bool) -> None:
    assert is_proc_path(path) is is_it
