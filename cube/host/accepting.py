"""Accept TCP connections on the event loop.

asyncio's own servers cope badly with running out of descriptors: they log a hundred tracebacks per
second. They also allocate memory for a connection before the application can reject it.
"""

import asyncio
import logging
import socket
from collections.abc import Callable

from cube.model.diagnostics.log_throttle import LogThrottle
from cube.model.parsing.addresses import join_address

# maximum connections accepted per wakeup, so that other callbacks are not starved
ACCEPTS_PER_TURN_MAX = 16
# how long to pause after running out of descriptors or memory, to avoid a busy loop
RETRY_DELAY_S = 1.0

log = logging.getLogger(__name__)

OnConnection = Callable[[socket.socket, str], None]


class Acceptor:
    """A listening socket that accepts connections until close() is called.

    `on_connection` receives each new socket, which it then owns, and the peer's host:port. It must
    not raise.
    """

    def __init__(self, address: str, port: int, backlog: int, on_connection: OnConnection) -> None:
        """Start listening. Raise OSError if the port is in use."""
        self.family = socket.AF_INET6 if ":" in address else socket.AF_INET
        self._listener = socket.create_server((address, port), family=self.family, backlog=backlog)
        self._listener.setblocking(False)
        self._on_connection = on_connection
        self._loop = asyncio.get_running_loop()
        self._retry_timer: asyncio.TimerHandle | None = None
        self._failures = LogThrottle()
        self.port: int = self._listener.getsockname()[1]
        self._resume()

    def close(self) -> None:
        """Stop listening. This is safe to call more than once."""
        if self._retry_timer is not None:
            self._retry_timer.cancel()
        if self._listener.fileno() != -1:
            self._loop.remove_reader(self._listener)
            self._listener.close()

    def _resume(self) -> None:
        self._retry_timer = None
        self._loop.add_reader(self._listener, self._on_acceptable)

    def _on_acceptable(self) -> None:
        for _ in range(ACCEPTS_PER_TURN_MAX):
            try:
                connection, peer = self._listener.accept()
            except BlockingIOError, InterruptedError:
                return
            except ConnectionAbortedError:  # this client gave up, but others may be waiting
                continue
            except OSError as error:
                self._pause(error)
                return
            connection.setblocking(False)
            self._on_connection(connection, join_address(peer[0], peer[1]))

    def _pause(self, error: OSError) -> None:
        self._loop.remove_reader(self._listener)
        self._retry_timer = self._loop.call_later(RETRY_DELAY_S, self._resume)
        count = self._failures.note(int(self._loop.time() * 1000))
        if count:
            log.warning("accept_failed port=%d count=%d error=%s", self.port, count, error)
