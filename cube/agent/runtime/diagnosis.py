"""Collect host details and recent log lines for a bug report.

The lines are kept in memory, because the destination of the agent's standard error is unknown.
"""

import logging
import os
import platform
import resource
import threading
from collections import deque
from pathlib import Path

from cube.agent.runtime.logs import TEXT
from cube.ports.diagnosis import Diagnosis

# about 0.2 MB, which holds hours of logs on a healthy node or minutes on a failing node
LINES_MAX = 1_000
LINE_CHARS_MAX = 4_000  # long enough to hold an exception and its traceback


class RecentLog(logging.Handler):
    """A handler that keeps the most recent log lines as text, regardless of the main log's settings."""

    def __init__(self) -> None:
        super().__init__()
        self.setFormatter(logging.Formatter(TEXT))
        self.lines: deque[str] = deque(maxlen=LINES_MAX)

    def emit(self, record: logging.LogRecord) -> None:
        try:
            self.lines.append(self.format(record)[:LINE_CHARS_MAX])
        except Exception:  # noqa: BLE001 - logging must never crash the program
            self.handleError(record)


_recent = RecentLog()


def keep_recent_log() -> None:
    """Start keeping recent log lines in memory."""
    root = logging.getLogger()
    if _recent not in root.handlers:
        root.addHandler(_recent)


def diagnose() -> Diagnosis:
    """Return the host's details and the recent log. This reads /proc and takes about 0.1 ms."""
    return Diagnosis(_host(), tuple(_recent.lines))


def _host() -> dict[str, str]:
    try:
        system = platform.freedesktop_os_release().get("PRETTY_NAME", "")
    except OSError:
        system = ""
    files_max, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return {
        "system": system,
        "kernel": platform.release(),
        "machine": platform.machine(),
        "python": platform.python_version(),
        "user": str(os.geteuid()),
        "cpus": str(os.cpu_count() or ""),
        "load": " ".join(f"{load:.2f}" for load in os.getloadavg()),
        "uptime_s": _read_word("/proc/uptime"),
        "agent_memory_pages": _read_word("/proc/self/statm", 1),
        "agent_threads": str(threading.active_count()),
        "agent_files_max": str(files_max),
    }


def _read_word(path: str, number: int = 0) -> str:
    """Return the file's whitespace-separated word at index `number`, or "" if there is none."""
    try:
        return Path(path).read_text().split()[number]
    except OSError, IndexError:
        return ""
