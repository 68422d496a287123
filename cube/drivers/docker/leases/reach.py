"""The two ways in which a guard reaches its container: through the kernel, and through the engine.

The kernel needs no working engine, but only a privileged process may use it.
Guards import this module, so it uses only the standard library (see guard.py).
"""

import os
import signal
import socket

from cube.drivers.process.host import is_dead, read_text, stat_of
from cube.drivers.process.wire import READ_BYTES, Order, first, ignoring

REQUEST_TIMEOUT_S = 30.0
RESPONSE_BYTES_MAX = 4 << 20
RESTART_MARK = "_after-"  # see labels.restarting_name
RESTART_DUE = "restart due"  # the status of an exited container that has that mark in its name
GONE = "gone"  # the status of a container that the engine does not know
NO_ENGINE = "no engine"  # the status of any container while nothing listens at the engine's address


def _is_member(pid: int, container: str) -> bool:
    """Return True if the process is in or below a cgroup such as ID or docker-ID.scope."""
    cgroups = read_text(f"/proc/{pid}/cgroup")
    if not container or container not in cgroups:
        return False
    names = (name.removesuffix(".scope") for name in cgroups.replace("\n", "/").split("/"))
    return any(name.replace(":", "-").rpartition("-")[2] == container for name in names)


def processes_of(container: str) -> list[int]:
    """Return the pids of the container's live processes on this host, oldest first."""
    try:
        pids = [int(name) for name in os.listdir("/proc") if name.isdigit()]
    except OSError:
        return []
    stats = ((pid, stat_of(pid)) for pid in pids if _is_member(pid, container))
    found = [(stat[3], pid) for pid, stat in stats if stat and is_alive(pid)]
    return [pid for _, pid in sorted(found)]


def is_alive(pid: int) -> bool:
    """Return True unless the process is gone, or is a zombie without running threads."""
    stat = stat_of(pid)
    if not stat:
        return False
    return not is_dead(stat[0]) or "Threads:\t1\n" not in read_text(f"/proc/{pid}/status")


def signal_process(pid: int, container: str, number: int) -> bool:
    """Signal one of the container's processes. Return False if that is impossible."""
    with ignoring(OSError):
        fd = os.pidfd_open(pid)
        try:
            # Check after opening the pidfd, so that a reused pid is detected.
            if _is_member(pid, container):
                signal.pidfd_send_signal(fd, number)
                return True
        finally:
            os.close(fd)
    return False


def kill_processes(container: str) -> bool:
    """Kill all of the container's processes on this host. Return True if any could be killed."""
    return (
        sum(signal_process(pid, container, signal.SIGKILL) for pid in processes_of(container)) > 0
    )


def _value_of(key: str, json: bytes) -> str:
    """Return the first string value with this key. Quotes inside strings are escaped, so never match."""
    return json.partition(f'"{key}":"'.encode())[2].partition(b'"')[0].decode(errors="replace")


class EngineClient:
    """A minimal, blocking client for one container. The Docker SDK needs too much memory."""

    def __init__(self, order: Order) -> None:
        self._socket = first(order, "engine_path")
        self._path = f"/containers/{first(order, 'container')}"
        self.stop_signal = "SIGTERM"  # the container's own, once status() has succeeded

    def status(self) -> str:
        """Return the container's status, one of those above, or "" if the engine does not tell."""
        try:
            response = self._request("GET", "/json")
        except FileNotFoundError, ConnectionRefusedError:
            return NO_ENGINE
        except OSError:
            return ""
        if response.split(b" ", 2)[1:2] == [b"404"]:
            return GONE
        name = _value_of("StopSignal", response)
        if name.replace("+", "").replace("-", "").isalnum():
            self.stop_signal = name.replace("+", "%2B")
        status = _value_of("Status", response.partition(b'"State":{')[2])
        is_due = status == "exited" and RESTART_MARK in _value_of("Name", response)
        return RESTART_DUE if is_due else status

    def send(self, method: str, action: str) -> None:
        """Send a request about the container, and ignore its outcome."""
        with ignoring(OSError):
            self._request(method, action)

    def _request(self, method: str, action: str) -> bytes:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(REQUEST_TIMEOUT_S)
            connection.connect(self._socket)
            head = f"{method} {self._path}{action} HTTP/1.0\r\nHost: docker\r\nContent-Length: 0"
            connection.sendall(f"{head}\r\n\r\n".encode())
            response = b""
            while len(response) < RESPONSE_BYTES_MAX and (part := connection.recv(READ_BYTES)):
                response += part
            return response
