"""An account of its own for each task, under an agent that is root: a number that nobody else has, neither
on this host's list of accounts nor among its processes, nor any task of any agent of this host.

CLAIMS has a link for each number that is taken, to the directory `work` of its task. It counts for as long
as that directory is there, whoever removes it: nothing has to be given back, and no agent has to live.
"""

from __future__ import annotations

import contextlib
import fcntl
import grp
import os
import pwd
from collections.abc import Iterator
from pathlib import Path

from cube.drivers.process.failures import transient
from cube.model.network.ingress import PROXY_UID

CLAIMS = "/var/lib/cube-accounts"  # of all agents of this host. On disk, as what the tasks own is
_LAST = "last"  # a link to the number that was given last: each rests as long as the range allows


class Accounts:
    """Those from `first` to `last`. Only for root."""

    def __init__(self, numbers: tuple[int, int], claims: Path) -> None:
        self._first, self._last = numbers
        self._claims = claims

    def __contains__(self, number: int) -> bool:
        return self._first <= number <= self._last

    def of(self, work: Path) -> int:
        """The number of the task that has this directory: the one that owns it, if that is its own, else
        a new one. Raises DriverFailed when none is free, OSError."""
        with self._held():
            number = os.lstat(work).st_uid
            with contextlib.suppress(FileNotFoundError):
                if os.path.samefile(self._claims / str(number), work):
                    return number
            candidates = [number] if number in self else []  # the directory was moved, say
            for number in (*candidates, *self._round()):
                if self._is_free(number):
                    self._link(str(work), str(number))
                    self._link(str(number), _LAST)
                    return number
        raise transient(
            "no_account", f"all accounts from {self._first} to {self._last} are in use on this host"
        )

    def tidy(self, number: int) -> None:
        """A claim behind which nothing stands is gone. Forgotten, it would cost a link and no number."""
        if number in self:
            with self._held(), contextlib.suppress(FileNotFoundError):
                if not os.path.exists(self._claims / str(number)):
                    os.unlink(self._claims / str(number))

    def _round(self) -> Iterator[int]:
        """All, beginning after the one that was given last."""
        begin = self._first
        with contextlib.suppress(FileNotFoundError):
            last = int(os.readlink(self._claims / _LAST))
            begin = last + 1 if last in self else begin
        yield from range(begin, self._last + 1)
        yield from range(self._first, begin)

    def _is_free(self, number: int) -> bool:
        if os.path.exists(self._claims / str(number)):  # what it leads to, that is
            return False
        return not (number == PROXY_UID or _runs(number) or _is_listed(number))

    def _link(self, target: str, name: str) -> None:
        new = self._claims / ".new"
        with contextlib.suppress(FileNotFoundError):
            os.unlink(new)
        os.symlink(target, new)
        os.replace(new, self._claims / name)

    @contextlib.contextmanager
    def _held(self) -> Iterator[None]:
        """One agent of the host at a time."""
        self._claims.mkdir(mode=0o700, parents=True, exist_ok=True)
        lock = os.open(self._claims, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield
        finally:
            os.close(lock)


def _runs(uid: int) -> bool:
    """Some process has this account."""
    try:
        _ = os.getpriority(os.PRIO_USER, uid)
    except ProcessLookupError:
        return False
    return True


def _is_listed(number: int) -> bool:
    """It is somebody's, or some group's, here or in the directory of accounts that this host asks."""
    for look_up in (pwd.getpwuid, grp.getgrgid):
        with contextlib.suppress(KeyError):
            _ = look_up(number)
            return True
    return False
