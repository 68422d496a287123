"""A loopback port through which a browser reaches the dashboard of an agent behind ssh.

Only encrypted bytes pass, and no credentials are added. The browser's TLS ends at the agent, so a
tab that stays open does not send its token to the next program that listens on the port.
"""

import contextlib
import socket
import socketserver
import threading
from collections.abc import Callable, Sequence

from cube.client.base import TIMEOUT_S
from cube.client.registry_port import TLS_HANDSHAKE
from cube.client.ssh_dialling import Route, dial_any
from cube.local_users import is_own

CONNECTIONS_MAX = 64  # a browser opens six, and one for each terminal
READ_BYTES = 64 << 10
RECORD_HEADER_BYTES = 5  # of a TLS record; the last two hold its length (RFC 8446, 5.1)


class DashboardPort(socketserver.ThreadingTCPServer):
    """A server on a free port that forwards each connection to the first agent that responds.

    `on_error` receives the reason whenever none does.
    """

    daemon_threads = True
    request_queue_size = CONNECTIONS_MAX

    def __init__(self, routes: Sequence[Route], on_error: Callable[[str], None]) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.port = int(self.server_address[1])
        self._routes = routes
        self._on_error = on_error
        self._slots = threading.Semaphore(CONNECTIONS_MAX)

    def verify_request(self, request: object, client_address: object) -> bool:
        """Accept only this user and root, because the API's port is closed to everyone else."""
        assert isinstance(request, socket.socket)
        return is_own(request) and self._slots.acquire(blocking=False)

    def finish_request(self, request: object, client_address: object) -> None:
        assert isinstance(request, socket.socket)
        try:
            with contextlib.suppress(OSError):
                self._forward(request)
        finally:
            self._slots.release()

    def _forward(self, browser: socket.socket) -> None:
        browser.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        browser.settimeout(TIMEOUT_S)
        hello = _read(browser, RECORD_HEADER_BYTES)
        if not hello.startswith(TLS_HANDSHAKE):
            return
        hello += _read(browser, int.from_bytes(hello[-2:]))

        def greet(agent: socket.socket, _host: str) -> socket.socket:
            agent.sendall(hello)
            if not agent.recv(1, socket.MSG_PEEK):
                raise ConnectionResetError("the connection was closed")
            return agent

        routes = self._routes
        dialled = dial_any(routes, greet, TIMEOUT_S)
        if dialled.winner is None or dialled.connection is None:
            self._on_error(str(dialled.failures[0]))
            return
        # Stay with one agent, because the browser has accepted its certificate.
        self._routes = [*routes[dialled.winner :], *routes[: dialled.winner]]
        with dialled.connection as agent:
            for end in (agent, browser):
                end.settimeout(None)
            upload = threading.Thread(target=_copy, args=(browser, agent), daemon=True)
            upload.start()
            _copy(agent, browser)
            upload.join()


def _read(browser: socket.socket, size_bytes: int) -> bytes:
    data = b""
    while len(data) < size_bytes:
        if not (more := browser.recv(size_bytes - len(data))):
            raise ConnectionResetError
        data += more
    return data


def _copy(source: socket.socket, target: socket.socket) -> None:
    """Copy until either side ends, and then end the other direction too."""
    with contextlib.suppress(OSError):
        while data := source.recv(READ_BYTES):
            target.sendall(data)
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)
