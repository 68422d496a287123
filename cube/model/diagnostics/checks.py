"""Describe health checks in a form that users recognise."""

from typing import assert_never

from cube.model.job import CheckSpec, CheckType, DriverName
from cube.model.task import TaskPort

# long enough for users to recognise the path or command from their job file
DESCRIPTION_CHARS_MAX = 80
_SHELLS = frozenset({"sh", "/bin/sh", "bash", "/bin/bash"})


def target_of(port: TaskPort, driver: str) -> int:
    """Return the port that the task listens on: its container port if any, else its host port."""
    return port.target if port.target and driver != DriverName.PROCESS else port.host


def describe_check(check: CheckSpec, target: int) -> str:
    """Describe a check, such as `GET :8000/healthz`, `tcp :5432` or `pg_isready -U shop`.

    `target` is the result of target_of().
    """
    match check.type:
        case CheckType.HTTP:
            text = f"GET :{target}{check.path}"
        case CheckType.TCP:
            text = f"tcp :{target}"
        case CheckType.EXEC:
            argv = check.command
            is_script = len(argv) == 3 and argv[0] in _SHELLS and argv[1] == "-c"
            text = " ".join((argv[2] if is_script else " ".join(argv)).split())
        case _:
            assert_never(check.type)
    return text if len(text) <= DESCRIPTION_CHARS_MAX else text[: DESCRIPTION_CHARS_MAX - 1] + "…"
