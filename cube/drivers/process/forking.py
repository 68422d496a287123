"""Start and stop the fork server (fork_server.py), and request supervisors from it."""

import asyncio
import logging
import os
import socket

from cube.drivers.process.fork_server import BOOTSTRAP, receive, send
from cube.drivers.process.processes import ProcessWatch
from cube.drivers.process.spawning import order_file, spawn

LOG = logging.getLogger(__name__)

REPLY_TIMEOUT_MS = 20_000  # a new server normally needs 20 ms, but much longer on a swapping host
EXIT_WAIT_MS = 2000  # time allowed for a killed server to exit
TRIES = 2  # a server that has died or hangs is replaced once per request


class ForkServer:
    """The agent's handle on its fork server, which is started on demand.

    Supervisors do not depend on the server once they run, so it can be killed at any time.
    """

    def __init__(self) -> None:
        self._lock = asyncio.Lock()  # allows one request at a time
        self._channel: socket.socket | None = None
        self._process: ProcessWatch | None = None

    async def fork(self, order: bytes, status_fd: int, log_fd: int, label: str) -> int | None:
        """Start a supervisor, and return a pidfd for it.

        Return None if even a new server fails. Its error is then written to `log_fd`. Repeating a
        request is safe, because only one supervisor can claim an attempt.
        """
        async with self._lock:
            for _ in range(TRIES):
                pidfd = None
                try:
                    pidfd = await self._request(order, status_fd, log_fd, label)
                finally:
                    if pidfd is None:  # a late reply must not be taken for the next one
                        self._kill()
                if pidfd is not None:
                    return pidfd
                LOG.warning("process_fork_server_failed attempt=%s", label)
        return None

    def stop_if_idle(self) -> None:
        """Stop the server, unless a request is in progress."""
        if not self._lock.locked():
            self._kill()

    async def close(self) -> None:
        """Stop the server, and wait until it has been reaped."""
        self.stop_if_idle()
        if self._process is not None:
            await self._process.within(EXIT_WAIT_MS)

    async def _request(self, order: bytes, status_fd: int, log_fd: int, label: str) -> int | None:
        channel = self._channel or self._start(log_fd)
        loop = asyncio.get_running_loop()
        replied = asyncio.Event()
        loop.add_reader(channel, replied.set)
        try:
            with order_file(order) as order_fd:
                send(channel, label.encode(), [order_fd, status_fd, log_fd])
            async with asyncio.timeout(REPLY_TIMEOUT_MS / 1000):
                await replied.wait()
            _, fds = receive(channel)
        except ConnectionError, TimeoutError:
            return None
        finally:
            loop.remove_reader(channel)
        return fds[0] if fds else None

    def _start(self, log_fd: int) -> socket.socket:
        self._channel, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._channel.setblocking(False)
        with theirs:
            pid = spawn(BOOTSTRAP, b"", log_fd, log_fd, "fork server", theirs.fileno())
        self._process = ProcessWatch(os.pidfd_open(pid), lambda: None)
        return self._channel

    def _kill(self) -> None:
        if self._channel is not None:
            self._channel.close()
            self._channel = None
        if self._process is not None:
            self._process.kill()
