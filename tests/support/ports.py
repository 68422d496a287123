"""Allocates ports for the servers and tasks that tests start.

Each pytest-xdist worker has its own range, so concurrent tests never get the same port. All ports
are below the range that the kernel uses for outgoing connections.
"""

import os
import secrets
import socket
import threading
from collections.abc import Iterator

SERVER_PORTS = range(10_240, 20_000)
TASK_PORTS = range(21_000, 30_000)  # `cube dev` uses the default range, which starts at 20,000
_KINDS = (socket.SOCK_STREAM, socket.SOCK_DGRAM)
_lock = threading.Lock()


def worker_share(ports: range) -> range:
    """Return the part of `ports` that belongs to this test process."""
    number = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    size = len(ports) // int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    return ports[number * size : (number + 1) * size]


def task_port_range() -> str:
    """Return this test process's value for the agent setting `[bind] port_range`."""
    ports = worker_share(TASK_PORTS)
    return f"{ports[0]}-{ports[-1]}"


def _cycle_ports(ports: range) -> Iterator[int]:
    """Cycle through `ports` forever, starting at a random position.

    A port is reused as late as possible, because the server that it was assigned to may take a
    while to start listening. The random start avoids collisions with other test runs on the same
    machine.
    """
    start = secrets.randbelow(len(ports))
    while True:
        for offset in range(len(ports)):
            yield ports[(start + offset) % len(ports)]


_ports = _cycle_ports(worker_share(SERVER_PORTS))


def free_ports(count: int, host: str = "127.0.0.1") -> list[int]:
    """Return `count` ports that are currently free on `host` for both TCP and UDP.

    No port is returned twice until the whole range has been used.
    """
    found: list[int] = []
    with _lock:
        for _ in SERVER_PORTS:
            port = next(_ports)
            if _is_free(host, port):
                found.append(port)
            if len(found) == count:
                return found
    raise AssertionError("no free port")


def free_port() -> int:
    return free_ports(1)[0]


def _is_free(host: str, port: int) -> bool:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    for kind in _KINDS:
        with socket.socket(family, kind) as probe:
            try:
                probe.bind((host, port))
            except OSError:
                return False
    return True
