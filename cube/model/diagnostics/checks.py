"""Health checks in the words in which people know them."""

from __future__ import annotations

from typing import assert_never

from cube.model.job import CheckSpec, CheckType, DriverName
from cube.model.task import TaskPort

ASKED_CHARS_MAX = 80  # of a path or command there: enough to find it in the job file
_SHELLS = frozenset({"sh", "/bin/sh", "bash", "/bin/bash"})


def target_of(port: TaskPort, driver: str) -> int:
    """The port as the program in the task knows it, and so do people."""
    return port.target if port.target and driver != DriverName.PROCESS else port.host


def asked(check: CheckSpec, target: int) -> str:
    """`GET :8000/healthz`, `tcp :5432`, `pg_isready -U shop`. `target`: see target_of()."""
    match check.type:
        case CheckType.HTTP:
            text = f"GET :{target}{check.path}"
        case CheckType.TCP:
            text = f"tcp :{target}"
        case CheckType.EXEC:
            words = check.command
            is_script = len(words) == 3 and words[0] in _SHELLS and words[1] == "-c"
            text = " ".join((words[2] if is_script else " ".join(words)).split())
        case _:
            assert_never(check.type)
    return text if len(text) <= ASKED_CHARS_MAX else text[: ASKED_CHARS_MAX - 1] + "…"
