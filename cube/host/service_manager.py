"""Send notifications to systemd or another service manager that supports sd_notify(3)."""

import contextlib
import os
import socket
import time
from collections.abc import MutableMapping

SEND_TIMEOUT_S = 1.0  # keeps a hung service manager from blocking this process
_VARIABLES = ("NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID")


class ServiceManager:
    """A client for the service manager's notification socket.

    The manager kills this process if it receives no WATCHDOG=1 for `watchdog_s` seconds. A value of
    0 means that the watchdog is disabled.
    """

    def __init__(self, env: MutableMapping[str, str]) -> None:
        """Read the notification variables and remove them from `env`, so children do not inherit them."""
        address, usec, pid = (env.pop(name, "") for name in _VARIABLES)
        # "@" denotes the abstract namespace. Any other address that is not a path is not a local
        # socket.
        self._address = "\0" + address[1:] if address.startswith("@") else address
        if not self._address.startswith(("/", "\0")):
            self._address = ""
        is_for_this_process = pid in ("", str(os.getpid()))
        self.watchdog_s = int(usec) / 1e6 if usec.isdigit() and is_for_this_process else 0.0

    def notify(self, **variables: str) -> None:
        """Send variables such as READY="1" or STATUS="…". Do nothing if there is no service manager."""
        if not self._address:
            return
        lines = [f"{name}={' '.join(value.split())}" for name, value in variables.items()]
        with (
            socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as out,
            contextlib.suppress(OSError),
        ):
            out.settimeout(SEND_TIMEOUT_S)
            out.sendto("\n".join(lines).encode(), self._address)

    def notify_reloading(self) -> None:
        """Report that a reload has started.

        The next READY=1 notification marks the reload as complete.
        """
        self.notify(RELOADING="1", MONOTONIC_USEC=str(time.monotonic_ns() // 1000))
