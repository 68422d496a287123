"""What is there before an attempt's supervisor is, and the start of that."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import msgspec

from cube.drivers.process import orders
from cube.drivers.process.attempts import Attempts, Identity, group_name
from cube.drivers.process.failures import permanent
from cube.drivers.process.orders import signal_number
from cube.drivers.process.settings import ProcessSettings
from cube.drivers.process.spawning import spawn
from cube.drivers.process.users import ROOT, User, own_user, user_of
from cube.drivers.process.wire import pack
from cube.drivers.task_files import PASSED_BY_GROUP, PASSED_BY_US, TaskFiles
from cube.host.trees import give_tree, remove_tree
from cube.model.launch import Launch

LAST_WORDS_BYTES = 2000  # of a supervisor's own log, in an error message


def lay_out(
    launch: Launch,
    attempts: Attempts,
    files: TaskFiles,
    settings: ProcessSettings,
    lease_file: Path,
) -> bytes:
    """Directories and groups are there; returns the order."""
    paths = attempts.paths(launch.task_id)
    attempt_dir = paths.attempt(launch.attempt)
    if attempts.was_over_disk(launch.task_id) and paths.work.exists():
        owner = os.lstat(paths.work).st_uid
        remove_tree(paths.work)  # with what is in it no attempt could ever run again
        paths.work.mkdir(mode=0o700)
        os.chown(paths.work, owner, -1)
    for directory, mode in (
        (paths.home, 0o711),
        (paths.logs, 0o700),
        (paths.work, 0o700),
        (paths.attempts, 0o700),
        (attempt_dir, 0o700),
    ):
        directory.mkdir(mode=mode, parents=True, exist_ok=True)
    user = user_of(launch, settings)
    if user is None and os.geteuid() == ROOT:
        user = own_user(paths.work, attempts.accounts)
    if user is not None:
        _make_owner(paths.work, user)
    if user is None:
        _ = files.write(launch, None, mode=PASSED_BY_US)
    else:
        _ = files.write(launch, (user.uid, user.gid), mode=PASSED_BY_GROUP, group=user.gid)
    folders = {
        f"CUBE_{kind.value.upper()}S_DIR": str(folder)
        for kind, folder in files.folders(launch).items()
    }
    launch = msgspec.structs.replace(launch, env=launch.env | folders)
    cgroup = attempts.cgroups.create(group_name((launch.task_id, launch.attempt)), launch)
    return pack(
        orders.order_fields(
            launch,
            user,
            paths,
            cgroup,
            settings,
            lease_file,
            signal_number(launch.stop_signal) if launch.lease is not None else 0,
        )
    )


def _make_owner(work: Path, user: User) -> None:
    """What is in it from an attempt of another account (an older agent's, or the node's configuration was
    another one) goes with it."""
    if os.lstat(work).st_uid == user.uid:
        return
    try:
        give_tree(work, user.uid, user.gid)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        key = "accounts" if user.is_own else "user"
        raise permanent(
            "not_allowed",
            f"this host's user namespace has no account {user.uid}; its operator can set "
            f"[drivers.process] {key}",
        ) from None


def spawn_supervisor(attempts: Attempts, launch: Launch, order: bytes, status_fd: int) -> int:
    """Its pid. It says one word to `status_fd`."""
    path = attempts.paths(launch.task_id).attempt(launch.attempt) / "supervisor.log"
    log_fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    try:
        return spawn(order, status_fd, log_fd, f"{launch.task_name}#{launch.attempt}")
    finally:
        os.close(log_fd)


def last_words(attempts: Attempts, identity: Identity) -> str:
    """Of a supervisor that has ended before it said anything."""
    path = attempts.paths(identity[0]).attempt(identity[1]) / "supervisor.log"
    try:
        text = path.read_text(errors="replace")
    except OSError:
        text = ""
    return f"the supervisor exited at once: {text[-LAST_WORDS_BYTES:] or 'no output'}"
