"""Listen on loopback ports, and forward each connection to a task through its own tunnel.

Nothing is kept open between connections, and an agent chooses the task anew for each one. A replaced
task or a dead agent therefore affects only the connections that were using it.
"""

import contextlib
import errno
import queue
import selectors
import socket
import struct
import threading
import time
from collections.abc import Callable, Mapping

from cube.client.client import Client
from cube.client.errors import ApiProblem, ClientError, NoAgent
from cube.client.tunnel import Tunnel
from cube.local_users import is_own

CONNECTIONS_MAX = 256  # as many as one node accepts; further connections wait to be accepted
# How long a new connection waits for a task, an agent or a free slot. This covers the replacement of
# a task whose node has died.
WAIT_S = 30.0
RETRY_S = 0.5
_RESET_ON_CLOSE = struct.pack("ii", 1, 0)  # SO_LINGER without a delay


def listen(port: int) -> list[socket.socket]:
    """Listen on a port of 127.0.0.1 and, if possible, ::1. Port 0 picks one. May raise OSError."""
    first = socket.create_server(("127.0.0.1", port), backlog=socket.SOMAXCONN)
    try:
        address = ("::1", first.getsockname()[1])
        second = socket.create_server(address, family=socket.AF_INET6, backlog=socket.SOMAXCONN)
    except OSError as error:
        if error.errno == errno.EADDRINUSE and port:  # "localhost" would reach the other program
            first.close()
            raise
        return [first]
    return [first, second]


class PortForwarder:
    """A server that forwards connections to `target`, which is a task or JOB.GROUP.

    `on_task` receives the task that each connection reaches, and `on_error` each failure that delays
    or ends a connection. Both are called on the connection's thread.
    """

    def __init__(
        self,
        make_client: Callable[[], Client],
        target: str,
        on_task: Callable[[str], None],
        on_error: Callable[[Exception], None],
    ) -> None:
        self._make_client = make_client
        self._target = target
        self._on_task = on_task
        self._on_error = on_error
        # Clients are reused, because each one remembers which agent responds.
        self._idle: queue.LifoQueue[Client] = queue.LifoQueue()
        self._slots = threading.Semaphore(CONNECTIONS_MAX)
        self._denial: ApiProblem | None = None

    def serve(self, remote_ports: Mapping[socket.socket, str]) -> ApiProblem:
        """Forward the listeners' connections until the token is rejected, and return that error."""
        with selectors.DefaultSelector() as selector:
            for listener, port in remote_ports.items():
                listener.setblocking(False)
                selector.register(listener, selectors.EVENT_READ, (listener, port))
            while self._denial is None:
                for key, _ in selector.select(RETRY_S):
                    if self._slots.acquire(timeout=RETRY_S):
                        self._accept(*key.data)
        return self._denial

    def _accept(self, listener: socket.socket, port: str) -> None:
        try:
            local, _ = listener.accept()
        except OSError as error:
            self._slots.release()
            if not isinstance(error, BlockingIOError | ConnectionError):  # out of descriptors
                self._on_error(error)
                time.sleep(RETRY_S)
            return
        threading.Thread(target=self._forward, args=(local, port), daemon=True).start()

    def _forward(self, local: socket.socket, port: str) -> None:
        try:
            # Unless the tunnel ends in order, reset the connection, even if this process is killed.
            # Otherwise a truncated download would look complete.
            local.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
            if not is_own(local):
                raise PermissionError
            local.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            with contextlib.closing(self._open(port)) as tunnel:
                self._on_task(tunnel.task)
                tunnel.run(local)
            local.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, bytes(len(_RESET_ON_CLOSE)))
        except ClientError as error:
            if isinstance(error, ApiProblem) and error.status in (401, 403):
                self._denial = error
            else:
                self._on_error(error)
        except OSError:
            pass  # the local program has reset its connection, or is another user's
        finally:
            local.close()
            self._slots.release()

    def _open(self, port: str) -> Tunnel:
        """Open a tunnel, waiting up to WAIT_S for a passing failure to end. May raise ClientError."""
        try:
            client = self._idle.get_nowait()
        except queue.Empty:
            client = self._make_client()
        deadline = time.monotonic() + WAIT_S
        try:
            while True:
                try:
                    return client.tunnel(self._target, port)
                except (ApiProblem, NoAgent) as error:
                    is_passing = isinstance(error, NoAgent) or error.status in (409, 429, 503)
                    if not is_passing or time.monotonic() >= deadline:
                        raise
                    self._on_error(error)
                time.sleep(RETRY_S)
        finally:
            self._idle.put(client)
