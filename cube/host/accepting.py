"""Taking connections on the event loop.

asyncio's own servers do not bear a process that is out of descriptors: one full moment writes a hundred
traces a second, and whoever connects gets memory before anybody has decided about them.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable

from cube.model.diagnostics.log_throttle import LogThrottle
from cube.model.parsing.addresses import join_address

ACCEPTS_PER_TURN_MAX = 16  # then others of the loop have their turn
AGAIN_S = 1.0  # out of descriptors or memory: looked away for so long, or the loop would spin

log = logging.getLogger(__name__)

OnConnection = Callable[[socket.socket, str], None]


class Acceptor:
    """One listening socket, until close(). `on_connection` owns the socket that it gets, and hears from
    which host and port it came. It must not raise."""

    def __init__(self, address: str, port: int, backlog: int, on_connection: OnConnection) -> None:
        """Raises OSError when the port is taken."""
        self.family = socket.AF_INET6 if ":" in address else socket.AF_INET
        self._listener = socket.create_server((address, port), family=self.family, backlog=backlog)
        self._listener.setblocking(False)
        self._on_connection = on_connection
        self._loop = asyncio.get_running_loop()
        self._again: asyncio.TimerHandle | None = None
        self._failures = LogThrottle()
        self.port: int = self._listener.getsockname()[1]
        self._look()

    def close(self) -> None:
        """Idempotent."""
        if self._again is not None:
            self._again.cancel()
        if self._listener.fileno() != -1:
            self._loop.remove_reader(self._listener)
            self._listener.close()

    def _look(self) -> None:
        self._again = None
        self._loop.add_reader(self._listener, self._on_acceptable)

    def _on_acceptable(self) -> None:
        for _ in range(ACCEPTS_PER_TURN_MAX):
            try:
                connection, peer = self._listener.accept()
            except (BlockingIOError, InterruptedError):
                return
            except ConnectionAbortedError:  # gone again: the next one may be there
                continue
            except OSError as error:
                self._look_away(error)
                return
            connection.setblocking(False)
            self._on_connection(connection, join_address(peer[0], peer[1]))

    def _look_away(self, error: OSError) -> None:
        self._loop.remove_reader(self._listener)
        self._again = self._loop.call_later(AGAIN_S, self._look)
        count = self._failures.note(int(self._loop.time() * 1000))
        if count:
            log.warning("accept_failed port=%d count=%d error=%s", self.port, count, error)
