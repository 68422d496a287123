"""What an agent tells for a bug report: its host, and the end of its log, which it keeps in memory because
nobody else knows where its standard error goes."""

from __future__ import annotations

import logging
import os
import platform
import resource
import threading
from collections import deque
from pathlib import Path

from cube.agent.runtime.logs import TEXT
from cube.ports.diagnosis import Diagnosis

LINES_MAX = 1_000  # some hours of a calm node, some minutes of a troubled one: 0.2 MB
LINE_CHARS_MAX = 4_000  # an exception with its trace


class RecentLog(logging.Handler):
    """The last lines, whatever the level and form of the log itself."""

    def __init__(self) -> None:
        super().__init__()
        self.setFormatter(logging.Formatter(TEXT))
        self.lines: deque[str] = deque(maxlen=LINES_MAX)

    def emit(self, record: logging.LogRecord) -> None:
        try:
            self.lines.append(self.format(record)[:LINE_CHARS_MAX])
        except Exception:  # noqa: BLE001 - as logging has it: a log line ends no program
            self.handleError(record)


_recent = RecentLog()


def keep_recent_log() -> None:
    """From now on."""
    root = logging.getLogger()
    if _recent not in root.handlers:
        root.addHandler(_recent)


def diagnose() -> Diagnosis:
    """Reads a few files of /proc: some 0.1 ms."""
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
        "load": " ".join(f"{one:.2f}" for one in os.getloadavg()),
        "uptime_s": _first_word("/proc/uptime"),
        "agent_memory_pages": _first_word("/proc/self/statm", 1),
        "agent_threads": str(threading.active_count()),
        "agent_files_max": str(files_max),
    }


def _first_word(path: str, number: int = 0) -> str:
    """Empty where the system has no such file."""
    try:
        return Path(path).read_text().split()[number]
    except (OSError, IndexError):
        return ""
