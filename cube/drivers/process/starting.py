"""Prepare an attempt's directories and cgroups, and start its supervisor."""

import errno
import logging
import os
import stat
from pathlib import Path

import msgspec

from cube.drivers.process import orders
from cube.drivers.process.attempts import Attempts, Identity, group_name
from cube.drivers.process.failures import deadline, permanent
from cube.drivers.process.forking import ForkServer
from cube.drivers.process.orders import signal_number
from cube.drivers.process.processes import read_pipe
from cube.drivers.process.settings import ProcessSettings
from cube.drivers.process.users import ROOT, User, own_user, user_of
from cube.drivers.process.wire import pack
from cube.drivers.task_files import TRAVERSE_GROUP, TRAVERSE_OWNER, TaskFiles
from cube.host.trees import chown_tree, remove_tree
from cube.model.launch import Launch

START_TIMEOUT_MS = 20_000  # a supervisor normally needs 10 ms, but much longer on a swapping host
STATUS_BYTES = 64  # enough for a supervisor's one-word status
LOG_TAIL_BYTES = 2000  # how much of the supervisor's log an error message includes

LOG = logging.getLogger(__name__)

# execute bits, which allow traversing a directory but not listing it
TRAVERSE = 0o011
TRAVERSE_BY_OTHERS = 0o001


def allow_traversal(directory: Path) -> None:
    """Let the tasks' users traverse the data directory to reach their own directories.

    Everything else in the data directory is protected by its own file mode. Parent directories are
    never changed; if they block access, a warning is logged.
    """
    above = directory.parent
    above.chmod(stat.S_IMODE(above.stat().st_mode) | TRAVERSE)
    closed = [str(path) for path in above.parents if not path.stat().st_mode & TRAVERSE_BY_OTHERS]
    if closed:
        LOG.warning(
            "process_directories_closed directory=%s: tasks can access their files only by relative "
            "paths; use another data_dir, or run chmod o+x",
            closed[-1],
        )


def prepare_attempt(
    launch: Launch,
    attempts: Attempts,
    files: TaskFiles,
    settings: ProcessSettings,
    lease_file: Path,
) -> bytes:
    """Create the attempt's directories and cgroups, and return the encoded launch order."""
    paths = attempts.paths(launch.task_id)
    attempt_dir = paths.attempt(launch.attempt)
    if attempts.was_over_disk(launch.task_id) and paths.work.exists():
        owner = os.lstat(paths.work).st_uid
        # Empty the working directory, or every later attempt would exceed the disk limit too.
        remove_tree(paths.work)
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
        _ = files.write(launch, None, mode=TRAVERSE_OWNER)
    else:
        _ = files.write(launch, (user.uid, user.gid), mode=TRAVERSE_GROUP, group=user.gid)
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
    """Transfer ownership of the working directory and its contents to `user`.

    An earlier attempt may have used another account, under a different node configuration.
    """
    if os.lstat(work).st_uid == user.uid:
        return
    try:
        chown_tree(work, user.uid, user.gid)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        key = "accounts" if user.is_own else "user"
        raise permanent(
            "not_allowed",
            f"this host's user namespace does not map uid {user.uid}; an operator can set "
            f"[drivers.process] {key}",
        ) from None


async def fork_supervisor(
    server: ForkServer, attempts: Attempts, launch: Launch, order: bytes, status_fd: int
) -> int | None:
    """Start the attempt's supervisor. Return a pidfd for it, or None if the fork server failed.

    The supervisor reports its status on `status_fd`.
    """
    path = attempts.paths(launch.task_id).attempt(launch.attempt) / "supervisor.log"
    log_fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    try:
        return await server.fork(order, status_fd, log_fd, f"{launch.task_name}#{launch.attempt}")
    finally:
        os.close(log_fd)


async def read_status(fd: int) -> bytes:
    """Wait for a supervisor's status, which is empty if the supervisor has died."""
    status = bytearray()
    async with deadline(START_TIMEOUT_MS, "start_timeout", "the supervisor is not responding"):
        await read_pipe(fd, status, STATUS_BYTES)
    return bytes(status)


def early_exit_message(attempts: Attempts, identity: Identity) -> str:
    """Return the error message for a supervisor that exited before reporting its status."""
    path = attempts.paths(identity[0]).attempt(identity[1]) / "supervisor.log"
    try:
        text = path.read_text(errors="replace")
    except OSError:
        text = ""
    return f"the supervisor exited immediately: {text[-LOG_TAIL_BYTES:] or 'no output'}"
