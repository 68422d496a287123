"""Determine the user account that a task runs as."""

import grp
import os
import pwd
from pathlib import Path

import msgspec

from cube.drivers.process.accounts import Accounts
from cube.drivers.process.failures import permanent
from cube.drivers.process.settings import ProcessSettings
from cube.model.job import ID_MAX
from cube.model.launch import Launch
from cube.model.network.ingress import PROXY_UID
from cube.model.security.privileges import (
    ANY_USER,
    AS_USER,
    PROCESS_ALLOW_WORDS,
    denial_message,
    missing_privileges,
    required_process_privileges,
)

ROOT = 0  # uid and gid of the superuser


class User(msgspec.Struct, frozen=True):
    uid: int
    gid: int
    groups: tuple[int, ...]  # all of the user's groups, including `gid`
    home: str  # home directory, or empty if unknown
    is_own: bool = False  # True for an unnamed account dedicated to one task


def user_of(launch: Launch, settings: ProcessSettings) -> User | None:
    """Return the user that the task should run as.

    The job's setting takes precedence over the node configuration. The accepted forms are `name`,
    `uid`, `name:group` and `uid:gid`. Return None if no user is specified or if it is the agent's
    own user. Raise DriverFailed if the user is unknown or not allowed.
    """
    requested = launch.user or settings.user
    if not requested:
        return None
    user = _look_up(requested)
    if os.geteuid() != ROOT:
        if user.uid == os.geteuid() and ":" not in requested:
            return None
        raise permanent(
            "user_not_allowed", f"to start tasks as {requested!r}, the agent must run as root"
        )
    if missing := _missing_privileges(requested, user, settings):
        message = f"this node {denial_message(missing, 'process')}; user is {requested!r}"
        raise permanent("not_allowed", message)
    if not launch.user and ROOT in (user.uid, user.gid):
        raise permanent(
            "not_allowed", 'running as root must be explicit: set user = "root" in the group'
        )
    return user


def own_user(work: Path, accounts: Accounts) -> User:
    """Return the dedicated account of the task whose working directory is `work`.

    The directory must exist. May raise DriverFailed or OSError.
    """
    number = accounts.of(work)
    return User(number, number, (), str(work), is_own=True)


def _missing_privileges(requested: str, user: User, settings: ProcessSettings) -> tuple[str, ...]:
    """Return the privileges that are needed to run as `user` but are not allowed on this node."""
    allowed = settings.words
    if ROOT in (user.uid, user.gid):  # this also detects accounts that are root under another name
        return missing_privileges(PROCESS_ALLOW_WORDS, ",".join(allowed))
    if missing := missing_privileges(required_process_privileges(requested), ",".join(allowed)):
        return missing
    first, last = settings.accounts
    # The uids and gids in this range are reserved for other tasks.
    if any(first <= number <= last or number == PROXY_UID for number in (user.uid, user.gid)):
        return missing_privileges(PROCESS_ALLOW_WORDS, ",".join(allowed))
    is_named = any(
        word in allowed for word in (AS_USER + requested, AS_USER + ANY_USER, *PROCESS_ALLOW_WORDS)
    )
    if is_named or user.gid in _look_up(requested.partition(":")[0]).groups:
        return ()
    return (AS_USER + requested,)  # the user is allowed but is not a member of this group


def _look_up(requested: str) -> User:
    name, _, group = requested.partition(":")
    try:
        entry = pwd.getpwuid(int(name)) if name.isdigit() else pwd.getpwnam(name)
    except KeyError, OverflowError:
        if not name.isdigit() or int(name) > ID_MAX:
            raise permanent("user_unknown", f"user {name!r} does not exist on this host") from None
        user = User(int(name), int(name), (int(name),), "/")
    else:
        groups = tuple(os.getgrouplist(entry.pw_name, entry.pw_gid))
        user = User(entry.pw_uid, entry.pw_gid, groups, entry.pw_dir)
    if not group:
        return user
    try:
        gid = int(group) if group.isdigit() else grp.getgrnam(group).gr_gid
    except KeyError:
        raise permanent("user_unknown", f"group {group!r} does not exist on this host") from None
    if gid > ID_MAX:
        raise permanent("user_unknown", f"group {group!r} does not exist on this host")
    return msgspec.structs.replace(user, gid=gid, groups=(gid,))
