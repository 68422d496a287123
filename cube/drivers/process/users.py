"""Who a task runs as."""

from __future__ import annotations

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
    asks_as_process,
    lacking,
    refusal,
)

ROOT = 0  # the id of the user and of the group that may do everything


class User(msgspec.Struct, frozen=True):
    uid: int
    gid: int
    groups: tuple[int, ...]  # all that it is in, `gid` too
    home: str  # empty: unknown
    is_own: bool = False  # the task's alone, and nameless


def user_of(launch: Launch, settings: ProcessSettings) -> User | None:
    """Whom the job names for the task, or the node: `name`, `uid`, `name:group` or `uid:gid`. None: nobody,
    or the agent's own user. Raises DriverFailed for who is unknown here or not allowed."""
    asked = launch.user or settings.user
    if not asked:
        return None
    user = _look_up(asked)
    if os.geteuid() != ROOT:
        if user.uid == os.geteuid() and ":" not in asked:
            return None
        raise permanent(
            "user_not_allowed", f"to start tasks as {asked!r}, the agent must run as root"
        )
    if missing := _missing(asked, user, settings):
        message = f"this node {refusal(missing, 'process')}; user is {asked!r}"
        raise permanent("not_allowed", message)
    if not launch.user and ROOT in (user.uid, user.gid):
        raise permanent(
            "not_allowed", 'root must be requested in the job: user = "root" in its group'
        )
    return user


def own_user(work: Path, accounts: Accounts) -> User:
    """The account of the task that has this directory, which is there. Raises DriverFailed, OSError."""
    number = accounts.of(work)
    return User(number, number, (), str(work), is_own=True)


def _missing(asked: str, user: User, settings: ProcessSettings) -> tuple[str, ...]:
    """What this node would have to allow, and does not."""
    words = settings.words
    if ROOT in (user.uid, user.gid):  # whatever it is called
        return lacking(PROCESS_ALLOW_WORDS, ",".join(words))
    if missing := lacking(asks_as_process(asked), ",".join(words)):
        return missing
    first, last = settings.accounts
    # These ids are, or will be, another task's.
    if any(first <= number <= last or number == PROXY_UID for number in (user.uid, user.gid)):
        return lacking(PROCESS_ALLOW_WORDS, ",".join(words))
    is_named = any(
        word in words for word in (AS_USER + asked, AS_USER + ANY_USER, *PROCESS_ALLOW_WORDS)
    )
    if is_named or user.gid in _look_up(asked.partition(":")[0]).groups:
        return ()
    return (AS_USER + asked,)  # the account is allowed, and not in this group


def _look_up(asked: str) -> User:
    name, _, group = asked.partition(":")
    try:
        entry = pwd.getpwuid(int(name)) if name.isdigit() else pwd.getpwnam(name)
    except (KeyError, OverflowError):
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
