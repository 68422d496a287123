"""Store a task's secrets and configs on an in-memory file system until the task is removed.

    <root>/cube-<uid>/<node id>/<driver>/<task id>/<attempt>/{secrets,configs}/<name>

Only the agent's user can write there. For a process, the process's group can traverse the attempt's
directory. For a container, the directory is private, because the engine runs as root. If the
engine's root user is not the host's root user, an ACL lets that one account traverse it. A file that
all users of a container can read is therefore still closed to the host's other accounts.

Like tasks, the files do not survive a reboot. They can be swapped out like any other memory.
"""

import os
import re
import shutil
import stat
import struct
import threading
from collections.abc import Callable, Sequence, Set
from pathlib import Path

from cube.model.errors import DriverFailed
from cube.model.ids import NodeId, TaskId
from cube.model.launch import Launch, LaunchFile
from cube.model.storage.stored_values import StoredKind

MEMORY_FILESYSTEMS = frozenset({"tmpfs", "ramfs"})
ROOTS = ("/run", "/dev/shm")  # only root can write to /run; /dev/shm is the fallback
FOLDER = {StoredKind.SECRET: "secrets", StoredKind.CONFIG: "configs"}
_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,127}")
_NAME = re.compile(r"(?!\.{1,2}$)[A-Za-z0-9._-]{1,128}")

# This lock is held while creating or removing a directory that tasks or drivers share.
_SHARED_DIRS_LOCK = threading.Lock()

Owner = tuple[int, int]
# Directory modes that let all users, the group, or only the owner traverse the directory.
TRAVERSE_ALL = 0o711
TRAVERSE_GROUP = 0o710
TRAVERSE_OWNER = 0o700


class TaskFiles:
    """The secret and config files of one driver on one node.

    The methods are blocking, but each performs only a few small writes to memory.
    """

    def __init__(self, node_id: NodeId, driver: str, roots: Sequence[str] = ROOTS) -> None:
        assert _ID.fullmatch(node_id), node_id
        self._roots = roots
        # The first path component is shared by all nodes on the host that run as the same user.
        self._path_parts = (f"cube-{os.geteuid()}", node_id, driver)

    def write(
        self,
        launch: Launch,
        owner: Owner | None,
        *,
        mode: int = TRAVERSE_ALL,
        group: int = -1,
        engine_uid: int = 0,
    ) -> list[tuple[LaunchFile, Path]]:
        """Write the attempt's files, and remove the files of the task's other attempts.

        `owner` applies to files that do not specify an owner, unless all users can read them; None
        means the agent's user. `mode` and `group` apply to the attempt's directory, so they
        restrict access regardless of the files' own modes. If `engine_uid` is another account, only
        it and the agent can traverse the directory. Raise DriverFailed on failure.
        """
        if not launch.files:
            self.remove(launch.task_id)
            return []
        try:
            with _SHARED_DIRS_LOCK:
                home = self._home()
                shutil.rmtree(home / launch.task_id, ignore_errors=True)
                attempt = home / launch.task_id / str(launch.attempt)
                _make_directory(attempt.parent)
            for directory in (attempt, *(attempt / folder for folder in FOLDER.values())):
                _make_directory(directory)
            os.chown(attempt, -1, group)
            attempt.chmod(mode)
            if engine_uid not in (0, os.geteuid()):
                _admit(attempt, engine_uid)
            paths = [
                attempt / FOLDER[file.value.ref.kind] / _name(number, file)
                for number, file in enumerate(launch.files)
            ]
            for file, path in zip(launch.files, paths, strict=True):
                _write(file, path, owner)
        except OSError as error:
            self.remove(launch.task_id)
            raise _write_error(error) from None
        except DriverFailed:
            self.remove(launch.task_id)
            raise
        return list(zip(launch.files, paths, strict=True))

    def folders(self, launch: Launch) -> dict[StoredKind, Path]:
        """Return the attempt's directories for secrets and configs, omitting unused directories."""
        kinds = {file.value.ref.kind for file in launch.files}
        if not kinds:
            return {}
        attempt = self._home() / launch.task_id / str(launch.attempt)
        return {kind: attempt / folder for kind, folder in FOLDER.items() if kind in kinds}

    def remove(self, task_id: TaskId) -> None:
        """Remove all of the task's files, ignoring errors."""
        for root in self._roots:
            if self._owns_path_below(root):
                home = Path(root, *self._path_parts)
                shutil.rmtree(home / task_id, ignore_errors=True)
                self._prune(home)

    def _prune(self, home: Path) -> None:
        """Remove the driver's and the node's directories if they are empty.

        The per-user directory is kept, because other agent processes on this host also use it.
        """
        with _SHARED_DIRS_LOCK:
            for directory in (home, home.parent):
                try:
                    os.rmdir(directory)
                except OSError:  # the directory is not empty, or has already been removed
                    return

    def sweep(self, is_known: Callable[[TaskId], bool]) -> None:
        """Remove the files of unknown tasks.

        An agent leaves such files behind if it dies while starting or removing a task. Raise
        DriverFailed if the directory cannot be listed.
        """
        for root in self._roots:
            if not self._owns_path_below(root):
                continue
            home = Path(root, *self._path_parts)
            try:
                entries = sorted(os.listdir(home))
            except OSError as error:
                message = f"cannot list {home}: {error.strerror}"
                raise DriverFailed("host_refused", message, transient=True) from error
            for entry in entries:
                if not is_known(TaskId(entry)):
                    shutil.rmtree(home / entry, ignore_errors=True)
            self._prune(home)

    def reap(self, removed: Set[NodeId]) -> None:
        """Delete the files of removed nodes whose agents ran under the same account as this agent."""
        for node_id in sorted(removed):
            if _ID.fullmatch(node_id):
                TaskFiles(node_id, self._path_parts[-1], self._roots).sweep(lambda _: False)

    def _owns_path_below(self, root: str) -> bool:
        """Return True if the agent's user owns each directory between `root` and the task files.

        This guards against symlink attacks when `root` is world-writable.
        """
        return all(
            _is_agent_owned(Path(root, *self._path_parts[:depth]))
            for depth in range(1, len(self._path_parts) + 1)
        )

    def _home(self) -> Path:
        """Create and return the driver's directory on a writable in-memory file system.

        May raise DriverFailed or OSError.
        """
        root = next((root for root in self._roots if _is_memory(root) and _may_write(root)), None)
        if root is None:
            raise DriverFailed(
                "no_memory_files",
                f"secrets and configs require a tmpfs, but the agent cannot write to any of "
                f"{', '.join(self._roots)}",
                transient=False,
            )
        home = Path(root)
        for part in self._path_parts:
            home = home / part
            try:
                _make_directory(home)
            except FileExistsError:
                if not _is_agent_owned(home):
                    raise DriverFailed(
                        "files_taken",
                        f"{home} already exists and is not owned by this agent",
                        transient=False,
                    ) from None
        return home


def _make_directory(directory: Path) -> None:
    directory.mkdir(mode=TRAVERSE_ALL)
    directory.chmod(TRAVERSE_ALL)  # override the umask


def _admit(directory: Path, uid: int) -> None:
    """Let only the owner and `uid` traverse the directory. See <linux/posix_acl_xattr.h>."""
    version = 2
    owner = 0x01
    user = 0x02
    group = 0x04
    mask = 0x10
    others = 0x20
    entries = ((owner, 0o7, 0), (user, 0o1, uid), (group, 0, 0), (mask, 0o1, 0), (others, 0, 0))
    acl = struct.pack("<I", version) + b"".join(struct.pack("<HHI", *entry) for entry in entries)
    os.setxattr(directory, "system.posix_acl_access", acl)


def _name(number: int, file: LaunchFile) -> str:
    """Return the name under which the file is stored.

    For a process, this is the mount's target. For a container, it is the file's index.
    """
    return str(number) if file.target.startswith("/") else file.target


def _write(file: LaunchFile, path: Path, owner: Owner | None) -> None:
    assert _NAME.fullmatch(path.name), path.name
    uid, gid = agent_ids = (os.geteuid(), os.getegid())
    # The agent can remain the owner of a world-readable file, because the task can read it anyway.
    # Programs such as cron and logrotate ignore files that do not belong to root.
    has_owner = file.uid is not None or file.gid is not None
    if not file.mode & 0o004 or (agent_ids[0] == 0 and has_owner):
        uid, gid = owner or agent_ids
        uid = uid if file.uid is None else file.uid
        gid = gid if file.gid is None else file.gid
    if agent_ids[0] != 0 and (uid, gid) != agent_ids:
        raise DriverFailed(
            "owner_not_allowed",
            f"{file.value.ref}: the agent must run as root to set the owner to {uid}:{gid}; "
            'set mode to "0444"',
            transient=False,
        )
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW, 0o600)
    try:
        data = memoryview(file.data)
        while data:
            data = data[os.write(fd, data) :]
        if (uid, gid) != agent_ids:
            os.fchown(fd, uid, gid)
        os.fchmod(fd, file.mode)
    finally:
        os.close(fd)


def _write_error(error: OSError) -> DriverFailed:
    # Treat the error as transient, because memory may be freed soon.
    return DriverFailed(
        "files_not_written",
        f"secrets and configs could not be written to memory: {error.strerror}",
        transient=True,
    )


def _is_agent_owned(directory: Path) -> bool:
    """Return True if the agent's user owns the directory and no other user can write to it.

    The check is needed because /dev/shm is world-writable.
    """
    try:
        found = os.lstat(directory)
    except OSError:
        return False
    return (
        stat.S_ISDIR(found.st_mode) and found.st_uid == os.geteuid() and not found.st_mode & 0o022
    )


def _may_write(root: str) -> bool:
    return os.access(root, os.W_OK | os.X_OK)


def _is_memory(root: str) -> bool:
    """Return True if `root` is on an in-memory file system.

    The longest matching mount point is used. If there are several, the one listed last is used.
    """
    real = os.path.realpath(root)
    found = ""
    kind = ""
    try:
        with open("/proc/self/mounts", encoding="utf-8", errors="surrogateescape") as mounts:
            for line in mounts:
                fields = line.split(" ")
                point = fields[1].replace("\\040", " ")
                inside = real == point or real.startswith(point.rstrip("/") + "/")
                if inside and len(point) >= len(found):
                    found, kind = point, fields[2]
    except OSError, IndexError:
        return False
    return kind in MEMORY_FILESYSTEMS
