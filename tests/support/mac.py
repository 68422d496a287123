"""Run the command line on an imitation of macOS: `python -m tests.support.mac ARGUMENT...`.

The imitation lacks /proc, the names that Python has only on Linux, and the libraries that
pyproject.toml installs only there. As on macOS, poll() rejects terminals and other devices.
"""

import errno
import os
import re
import select
import selectors
import signal
import socket
import stat
import sys
import time
import tomllib
import urllib.request  # noqa: F401 - on macOS, it would import a module that Linux lacks
from pathlib import Path
from typing import Any

COMMAND = (sys.executable, "-m", "tests.support.mac")
# From the notes on availability in the documentation of each module.
LINUX_ONLY = {
    os: r"pidfd_.*|P_PIDFD|memfd_create|MFD_.*|.*xattr|eventfd.*|sched_[gs]et(affinity|param|scheduler)"
    r"|pipe2|fdatasync|posix_f.*|[gs]etres[ug]id|getrandom|splice|copy_file_range|unshare|setns|waitid"
    r"|O_(PATH|TMPFILE|DIRECT|NOATIME|LARGEFILE)",
    select: r"epoll|EPOLL.*|POLLRDHUP",
    signal: r"pidfd_.*|SIGRT.*|SIGPWR|SIGSTKFLT|SIGPOLL|sigtimedwait|sigwaitinfo",
    socket: r"AF_(NETLINK|PACKET)|SOCK_(CLOEXEC|NONBLOCK)|SO_(PEERCRED|MARK|BINDTODEVICE|PASSCRED)"
    r"|TCP_(KEEPIDLE|USER_TIMEOUT|CORK|QUICKACK|INFO)|MSG_MORE|IP_TRANSPARENT",
    time: r"CLOCK_(BOOTTIME|TAI)",
}
_poll = select.poll


class Poll:
    def __init__(self) -> None:
        self._poll = _poll()
        self.unregister, self.poll = self._poll.unregister, self._poll.poll
        self.modify = self._poll.modify

    def register(self, file: Any, *events: int) -> None:
        fd = file if isinstance(file, int) else file.fileno()
        assert not stat.S_ISCHR(os.fstat(fd).st_mode), "poll() does not support devices"
        self._poll.register(file, *events)


def _hide_proc(event: str, arguments: tuple[Any, ...]) -> None:
    if event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith("/proc"):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), arguments[0])


def imitate() -> None:
    for module, pattern in LINUX_ONLY.items():
        for name in filter(re.compile(pattern).fullmatch, dir(module)):
            delattr(module, name)
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    for requirement in project["dependencies"]:
        if "sys_platform == 'linux'" in requirement:
            name = re.split("[=>]", requirement)[0].replace("-", "_")
            sys.modules[name] = None  # type: ignore[assignment]
    vars(select)["poll"], vars(sys)["platform"] = Poll, "darwin"
    vars(selectors)["DefaultSelector"] = selectors.SelectSelector  # it was chosen at import
    sys.addaudithook(_hide_proc)


if __name__ == "__main__":
    imitate()
    from cube.cli import main

    main()
