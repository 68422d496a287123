"""Exec sessions (cube.ports.session.Session) for plain processes, over pipes or a terminal."""

import asyncio
import contextlib
import fcntl
import os
import signal
import struct
import termios
from collections.abc import AsyncIterator

from cube.drivers.input_guard import InputGuard
from cube.drivers.process.host import start_time
from cube.drivers.process.orders import exec_order
from cube.drivers.process.processes import ProcessWatch, signal_session
from cube.drivers.process.spawning import spawn
from cube.drivers.process.supervisor import BOOTSTRAP
from cube.drivers.process.wire import Order
from cube.model.errors import DriverFailed
from cube.model.sessions import ExecOrder, ExecOutput
from cube.ports.session import CLOSE_GRACE_MS

READ_BYTES = 32 * 1024  # maximum size of one read of output
# Writes block once the pipe holds this many bytes. A large pipe reduces context switches on a busy
# host.
PIPE_BYTES = 256 * 1024
END_OF_TRANSMISSION = b"\x04"  # ^D, which signals end of input on a terminal


def open_session(task_order: Order, order: ExecOrder, label: str) -> ProcessSession:
    """Start an exec command in the task that `task_order` describes. May raise OSError."""
    extra_fields = [("env", os.fsencode(f"TERM={order.term}"))] if order.tty and order.term else []
    if order.tty:
        extra_fields.append(("tty", b"1"))
    packed = exec_order(task_order, order.argv, "attached", extra_fields)
    if order.tty:
        return _on_terminal(packed, task_order, order, label)
    return _on_pipes(packed, label)


def _on_terminal(packed: bytes, task_order: Order, order: ExecOrder, label: str) -> ProcessSession:
    master, slave = os.openpty()
    try:
        _set_size(slave, order.rows, order.columns)
        if task_order.get("uid"):
            os.fchown(slave, int(task_order["uid"][0]), -1)
        pid = spawn(BOOTSTRAP, packed, slave, slave, label, slave)
    except OSError:
        os.close(master)
        raise
    finally:
        os.close(slave)
    return ProcessSession(pid, master, {master: "stdout"}, is_terminal=True)


def _on_pipes(packed: bytes, label: str) -> ProcessSession:
    ins = os.pipe()
    output_fds = os.pipe()
    errs = os.pipe()
    for pipe in (ins, output_fds):
        with contextlib.suppress(OSError):  # the host limits pipe memory per user
            fcntl.fcntl(pipe[0], fcntl.F_SETPIPE_SZ, PIPE_BYTES)
    try:
        pid = spawn(BOOTSTRAP, packed, output_fds[1], errs[1], label, ins[0])
    except OSError:
        for fd in (ins[1], output_fds[0], errs[0]):
            os.close(fd)
        raise
    finally:
        for fd in (ins[0], output_fds[1], errs[1]):
            os.close(fd)
    streams = {output_fds[0]: "stdout", errs[0]: "stderr"}
    session = ProcessSession(pid, ins[1], streams, is_terminal=False)
    session.guard_input()
    return session


def _set_size(fd: int, rows: int, columns: int) -> None:
    fcntl.ioctl(fd, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))


class ProcessSession:
    """An exec session, which owns the descriptors and the exit watcher of a child process.

    The child is the leader of a new POSIX session.
    """

    def __init__(
        self, pid: int, stdin: int, output_fds: dict[int, str], *, is_terminal: bool
    ) -> None:
        self._pid = pid
        self._started = start_time(pid)
        self._stdin = stdin
        self._output_fds = dict(output_fds)
        self._is_terminal = is_terminal
        self._open = {stdin, *output_fds}
        self._loop = asyncio.get_running_loop()
        self._readable = asyncio.Event()  # wakes output() when data may be ready
        self._writable = asyncio.Event()  # wakes write() when the pipe may have space
        for fd in self._open:
            os.set_blocking(fd, False)
        self._watch = ProcessWatch(os.pidfd_open(pid), self._on_exit)
        self._guard: InputGuard | None = None

    def guard_input(self) -> None:
        """Guard the input against the agent's death. On DriverFailed, the session is closed."""
        try:
            self._guard = InputGuard(self._stdin, self._pid)
        except DriverFailed:
            self.kill()
            self._close_fds()
            raise

    def _release_guard(self) -> None:
        if self._guard is not None:
            self._guard.release()

    def _on_exit(self) -> None:
        self._release_guard()  # the process group's id may be reused from now on
        self._readable.set()
        self._writable.set()

    async def output(self) -> AsyncIterator[ExecOutput]:
        while True:
            # Check for exit before reading, so that the final output is not missed.
            is_over = self._watch.over.is_set()
            found = False
            for fd, stream in list(self._output_fds.items()):
                data = self._read(fd)
                if data:
                    found = True
                    yield ExecOutput(stream, data)
            if not found and is_over:
                return
            if not found:
                await self._wait_readable()

    def _read(self, fd: int) -> bytes:
        """Read the available output, or return b"" if there is none. Stop polling `fd` at EOF."""
        try:
            data = os.read(fd, READ_BYTES)
        except BlockingIOError:
            return b""
        except OSError:  # the other side of the terminal was closed
            data = b""
        if not data:
            del self._output_fds[fd]
        return data

    async def _wait_readable(self) -> None:
        """Wait until output may be available or the process has exited.

        Descriptors are watched only during the wait. Otherwise, unread output would keep waking the
        event loop.
        """
        self._readable.clear()
        if self._watch.over.is_set():
            return
        watched = list(self._output_fds)
        for fd in watched:
            self._loop.add_reader(fd, self._readable.set)
        try:
            await self._readable.wait()
        finally:
            for fd in watched:
                self._loop.remove_reader(fd)

    async def write(self, data: bytes) -> None:
        view = memoryview(data)
        while view and self._stdin in self._open and not self._watch.over.is_set():
            try:
                view = view[os.write(self._stdin, view) :]
            except BlockingIOError:
                await self._wait_writable()
            except OSError:  # the command closed its stdin
                return

    async def _wait_writable(self) -> None:
        self._writable.clear()
        self._loop.add_writer(self._stdin, self._writable.set)
        try:
            await self._writable.wait()
        finally:
            self._loop.remove_writer(self._stdin)

    async def end_input(self) -> None:
        if self._is_terminal:
            await self.write(END_OF_TRANSMISSION)
        else:
            self._close_fd(self._stdin)

    async def resize(self, rows: int, columns: int) -> None:
        if self._is_terminal and self._stdin in self._open:
            with contextlib.suppress(OSError):
                _set_size(self._stdin, rows, columns)

    async def exit_code(self) -> int | None:
        await self._watch.over.wait()
        return self._watch.exit_code

    async def close(self) -> None:
        # Signal first, because closing the descriptors ends the command's input.
        if self._stdin in self._open and not self._is_terminal:
            self.kill()
        try:
            await self._signal(signal.SIGHUP)
        finally:
            self._close_fds()
        if not await self._watch.within(CLOSE_GRACE_MS):
            await self._signal(signal.SIGKILL)
            await self._watch.over.wait()

    async def _signal(self, number: int) -> None:
        if not self.is_over:
            await asyncio.to_thread(signal_session, self._pid, self._started, number)

    @property
    def is_over(self) -> bool:
        return self._watch.over.is_set()

    def kill(self) -> None:
        """Kill all of the session's processes immediately."""
        if not self.is_over:
            signal_session(self._pid, self._started, signal.SIGKILL)

    def _close_fds(self) -> None:
        for fd in list(self._open):
            self._close_fd(fd)

    def _close_fd(self, fd: int) -> None:
        if fd == self._stdin:
            self._release_guard()
        if fd in self._open:
            self._open.discard(fd)
            self._output_fds.pop(fd, None)
            self._loop.remove_reader(fd)
            self._loop.remove_writer(fd)
            os.close(fd)
            self._readable.set()
            self._writable.set()
