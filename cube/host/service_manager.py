"""The program that started this one as a service: systemd, or another that speaks sd_notify(3)."""

from __future__ import annotations

import contextlib
import os
import socket
import time
from collections.abc import MutableMapping

SEND_S = 1.0  # it reads at once; a manager that hangs must not hang this process, too
_VARIABLES = ("NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID")


class ServiceManager:
    """`watchdog_s`: it ends this process when it hears no WATCHDOG=1 for so long; 0: it never does."""

    def __init__(self, env: MutableMapping[str, str]) -> None:
        """What says where it listens is taken out of `env`: it is not for what this process starts."""
        address, usec, pid = (env.pop(name, "") for name in _VARIABLES)
        # "@": of the abstract namespace. Anything else that is not a path is no socket of this host.
        self._address = "\0" + address[1:] if address.startswith("@") else address
        if not self._address.startswith(("/", "\0")):
            self._address = ""
        is_ours = pid in ("", str(os.getpid()))
        self.watchdog_s = int(usec) / 1e6 if usec.isdigit() and is_ours else 0.0

    def tell(self, **words: str) -> None:
        """READY="1", STATUS="…", STOPPING="1", WATCHDOG="1". Nothing where nobody listens."""
        if not self._address:
            return
        lines = [f"{name}={' '.join(value.split())}" for name, value in words.items()]
        with (
            socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as out,
            contextlib.suppress(OSError),
        ):
            out.settimeout(SEND_S)
            out.sendto("\n".join(lines).encode(), self._address)

    def tell_reloading(self) -> None:
        """The next READY=1 ends it."""
        self.tell(RELOADING="1", MONOTONIC_USEC=str(time.monotonic_ns() // 1000))
