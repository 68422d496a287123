"""Signal and watch processes by pid and start time, because a pid alone may be reused."""

import asyncio
import contextlib
import errno
import os
import select
import signal
from collections.abc import Callable, Sequence

from cube.drivers.process.host import (
    all_stats,
    cgroup_pids,
    is_dead,
    marked_pids,
    start_time,
    stat_of,
)
from cube.host.descriptors import is_resource_exhaustion
from cube.model.ids import TaskId


def open_pidfd(pid: int, started: int) -> int | None:
    """Return a pidfd for the process with this pid and start time.

    Return None if the process no longer exists or is a zombie. Running out of descriptors or memory
    raises OSError instead, because the process may still be alive.
    """
    try:
        fd = os.pidfd_open(pid)
    except OSError as error:
        if is_resource_exhaustion(error):
            raise
        return None
    # Read the process status after opening the pidfd, so that a reused pid is detected.
    stat = stat_of(pid)
    if stat is None and not _has_ended(fd):
        os.close(fd)
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE), f"/proc/{pid}/stat")
    if stat is None or stat[3] != started or is_dead(stat[0]):
        _reap(pid, stat[1] if stat is not None else 0)
        os.close(fd)
        return None
    return fd


def _has_ended(pidfd: int) -> bool:
    poll = select.poll()
    poll.register(pidfd, select.POLLIN)
    return bool(poll.poll(0))


def _reap(pid: int, parent: int) -> None:
    """Reap a zombie child, such as a supervisor that exited while it was not being watched."""
    if parent == os.getpid():
        with contextlib.suppress(ChildProcessError):
            os.waitpid(pid, os.WNOHANG)


def is_process(pid: int, started: int) -> bool:
    fd = open_pidfd(pid, started)
    if fd is None:
        return False
    os.close(fd)
    return True


def send_signal(pid: int, started: int, number: int) -> bool:
    """Send a signal to the process with this pid and start time.

    Return False if the process has exited.
    """
    fd = open_pidfd(pid, started)
    if fd is None:
        return False
    try:
        signal.pidfd_send_signal(fd, number)
    except ProcessLookupError:
        return False
    finally:
        os.close(fd)
    return True


def signal_session(
    pid: int, started: int, number: int, cgroups: Sequence[str] = (), *, wake: bool = True
) -> None:
    """Signal every process group in the session that this process leads.

    The session's members are looked for in `cgroups`, or else among all processes on the host. If
    `wake` is true, SIGCONT is sent as well, so that stopped processes can handle the signal.
    """
    if not is_process(pid, started):
        return
    groups = {pid}
    candidates = cgroup_pids(list(cgroups))
    for member in candidates if pid in candidates else all_stats():
        with contextlib.suppress(ProcessLookupError, PermissionError):
            if os.getsid(member) == pid:
                groups.add(os.getpgid(member))
    for signal_number in (number, signal.SIGCONT) if wake else (number,):
        for group in groups:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(group, signal_number)


def orphans(pid: int, started: int, task_id: TaskId) -> set[int]:
    """Return the surviving processes of a command whose supervisor died, without using cgroups.

    These are the processes that were started with this task's CUBE_TASK_ID, and the members of the
    command's session. The session counts only while its leader is alive, because its id may be
    reused afterwards.
    """
    found = marked_pids(task_id)
    if pid != 0 and start_time(pid) == started:
        found |= {p for p, stat in all_stats().items() if stat[2] == pid and not is_dead(stat[0])}
    return found - {os.getpid()}


class ProcessWatch:
    """A watcher that sets the `over` event and calls `on_end` when a process exits.

    If the watched process is a child of the current process, it is also reaped.
    """

    def __init__(self, pidfd: int, on_end: Callable[[], None]) -> None:
        self.over = asyncio.Event()
        # set when the process exits, but only if it is a child process
        self.exit_code: int | None = None
        self._pidfd = pidfd
        self._on_end = on_end
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(pidfd, self._ended)

    def _ended(self) -> None:
        with contextlib.suppress(ChildProcessError):
            result = os.waitid(os.P_PIDFD, self._pidfd, os.WEXITED | os.WNOHANG)
            if result is not None:
                is_exit = result.si_code == os.CLD_EXITED
                self.exit_code = result.si_status if is_exit else 128 + result.si_status
        self.close()
        self.over.set()
        self._on_end()

    async def within(self, timeout_ms: int) -> bool:
        """Wait up to `timeout_ms` for the process to exit. Return True if it has exited."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_ms / 1000):
                await self.over.wait()
        return self.over.is_set()

    def kill(self) -> None:
        if self._pidfd >= 0:
            with contextlib.suppress(ProcessLookupError):
                signal.pidfd_send_signal(self._pidfd, signal.SIGKILL)

    def resume(self) -> None:
        """Send SIGCONT, in case the process has been stopped."""
        if self._pidfd >= 0:
            with contextlib.suppress(ProcessLookupError):
                signal.pidfd_send_signal(self._pidfd, signal.SIGCONT)

    def close(self) -> None:
        if self._pidfd >= 0:
            self._loop.remove_reader(self._pidfd)
            os.close(self._pidfd)
            self._pidfd = -1


async def read_pipe(fd: int, buffer: bytearray, bytes_max: int) -> None:
    """Read a pipe until EOF, keeping the first `bytes_max` bytes in `buffer`.

    The caller must close `fd`.
    """
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    os.set_blocking(fd, False)
    loop.add_reader(fd, ready.set)
    try:
        while True:
            await ready.wait()
            ready.clear()
            if not drain_pipe(fd, buffer, bytes_max):
                return
    finally:
        loop.remove_reader(fd)


def drain_pipe(fd: int, buffer: bytearray, bytes_max: int) -> bool:
    """Append the pipe's available data to `buffer`. Return False at EOF."""
    # Limit the number of reads, so that a fast writer cannot starve the event loop.
    for _ in range(64):
        try:
            data = os.read(fd, 65536)
        except BlockingIOError:
            return True
        if not data:
            return False
        buffer += data[: max(0, bytes_max - len(buffer))]
    return True
