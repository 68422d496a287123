"""Allocate a separate user id for each task when the agent runs as root.

An id is allocated only if no account, process or task on this host uses it, including the tasks of
other agents.

The CLAIMS directory holds one symlink per allocated id. Each symlink points to the task's `work`
directory and is valid for as long as that directory exists. Ids are therefore released implicitly,
even if no agent is running.
"""

import contextlib
import fcntl
import grp
import os
import pwd
from collections.abc import Iterator
from pathlib import Path

from cube.drivers.process.failures import transient
from cube.model.network.ingress import PROXY_UID

# Shared by all agents on this host. The claims are kept on disk, so that they last as long as the
# files that the tasks own.
CLAIMS = "/var/lib/cube-accounts"
# Symlink to the most recently allocated id, so that ids are reused as late as possible.
_LAST = "last"


class Accounts:
    """An allocator of user ids in an inclusive range. It requires root."""

    def __init__(self, numbers: tuple[int, int], claims: Path) -> None:
        self._first, self._last = numbers
        self._claims = claims

    def __contains__(self, number: int) -> bool:
        return self._first <= number <= self._last

    def of(self, work: Path) -> int:
        """Return the user id for the task that uses this work directory.

        Reuse the directory's owner if the task has claimed that id, and otherwise allocate a new
        id. Raise DriverFailed if none is free, and OSError on I/O errors.
        """
        with self._locked():
            number = os.lstat(work).st_uid
            with contextlib.suppress(FileNotFoundError):
                if os.path.samefile(self._claims / str(number), work):
                    return number
            # Prefer the user id that already owns the directory. Its claim is stale if the
            # directory was moved.
            candidates = [number] if number in self else []
            for number in (*candidates, *self._ids_round_robin()):
                if self._is_free(number):
                    self._link(str(work), str(number))
                    self._link(str(number), _LAST)
                    return number
        raise transient(
            "no_account", f"all accounts from {self._first} to {self._last} are in use on this host"
        )

    def release_if_unused(self, number: int) -> None:
        """Remove the id's claim if its directory is gone.

        This is only cleanup, since a stale claim does not prevent the id from being reused.
        """
        if number in self:
            with self._locked(), contextlib.suppress(FileNotFoundError):
                if not os.path.exists(self._claims / str(number)):
                    os.unlink(self._claims / str(number))

    def _ids_round_robin(self) -> Iterator[int]:
        """Yield all ids in the range, starting after the most recently allocated one."""
        start = self._first
        with contextlib.suppress(FileNotFoundError):
            last = int(os.readlink(self._claims / _LAST))
            start = last + 1 if last in self else start
        yield from range(start, self._last + 1)
        yield from range(self._first, start)

    def _is_free(self, number: int) -> bool:
        # follows the link, so stale claims do not count
        if os.path.exists(self._claims / str(number)):
            return False
        return not (number == PROXY_UID or _has_processes(number) or _is_listed(number))

    def _link(self, target: str, name: str) -> None:
        new = self._claims / ".new"
        with contextlib.suppress(FileNotFoundError):
            os.unlink(new)
        os.symlink(target, new)
        os.replace(new, self._claims / name)

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        """Hold a lock that excludes the other agents on this host."""
        self._claims.mkdir(mode=0o700, parents=True, exist_ok=True)
        lock = os.open(self._claims, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield
        finally:
            os.close(lock)


def _has_processes(uid: int) -> bool:
    """Return True if any process runs as this user."""
    try:
        _ = os.getpriority(os.PRIO_USER, uid)
    except ProcessLookupError:
        return False
    return True


def _is_listed(number: int) -> bool:
    """Return True if the id belongs to a user or group, locally or in a directory service."""
    for look_up in (pwd.getpwuid, grp.getgrgid):
        with contextlib.suppress(KeyError):
            _ = look_up(number)
            return True
    return False
