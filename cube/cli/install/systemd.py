"""Control and query the agent's service with systemctl and journalctl."""

import os
import re
import subprocess
from pathlib import Path

import msgspec

from cube.cli.exits import FAILED, CommandError
from cube.model import paths
from cube.model.paths import default_data_dir

NAME = "cube"  # name of the agent's service
UNIT = f"/etc/systemd/system/{NAME}.service"
# An agent transfers leadership before it exits, which may take up to TimeoutStopSec.
CALL_TIMEOUT_S = 90.0
LAST_LINES = 12  # number of log lines to show; the cause of a failure is at the end
_PROPERTIES = (
    "ActiveState",
    "StatusText",
    "StatusErrno",
    "ExecMainStatus",
    "NRestarts",
    "InvocationID",
)
# Routine messages from systemd itself, which do not indicate a problem.
_ROUTINE_MESSAGES = re.compile(
    rf"(Start(ing|ed)|Stopp(ing|ed)) {NAME}\.service|{NAME}\.service: (Consumed|Scheduled|Deactivated)"
)


class Service(msgspec.Struct, frozen=True):
    """The status of the service as reported by systemd.

    `status_text` is the agent's own status text. `run` is the invocation id, which changes with
    each start.
    """

    state: str
    status_text: str = ""
    exit_code: int = 0
    restarts: int = 0
    run: str = ""
    status_errno: int = 0

    @property
    def is_ready(self) -> bool:
        """Return True if the agent has reported a status, and no error with it."""
        return self.state == "active" and bool(self.status_text) and not self.status_errno

    @property
    def is_active(self) -> bool:
        return self.state in ("active", "activating", "reloading")


def service_status() -> Service:
    """Return the service's current status. Its state is `inactive` if it is not installed."""
    text = call("show", NAME, f"--property={','.join(_PROPERTIES)}").stdout
    properties = dict(line.split("=", 1) for line in text.splitlines() if "=" in line)
    return Service(
        properties.get("ActiveState", ""),
        properties.get("StatusText", ""),
        int(properties.get("ExecMainStatus") or 0),
        int(properties.get("NRestarts") or 0),
        properties.get("InvocationID", ""),
        int(properties.get("StatusErrno") or 0),
    )


def log_since(cursor: str) -> str:
    """Return the last lines that the agent logged after `cursor`.

    The cursor must come from `journal_end`.
    """
    after = [f"--after-cursor={cursor}"] if cursor else []
    arguments = ("--output=cat", "--no-pager", "--quiet", *after)
    text = _run("journalctl", f"--unit={NAME}", *arguments).stdout
    lines = [line for line in text.splitlines() if not _ROUTINE_MESSAGES.match(line)]
    return "\n".join(lines[-LAST_LINES:])


def journal_end() -> str:
    """Return a cursor for the current end of the journal, or "" if the journal is empty."""
    text = _run("journalctl", "--lines=0", "--show-cursor", "--no-pager", "--quiet").stdout
    return text.rpartition("-- cursor: ")[2].strip()


def call(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Run systemctl, and raise CommandError if it fails."""
    done = _run("systemctl", *arguments)
    if done.returncode:
        raise CommandError(FAILED, f"systemctl {' '.join(arguments)} failed", done.stderr.strip())
    return done


def _run(*argv: str) -> subprocess.CompletedProcess[str]:
    try:
        return subprocess.run(
            argv, capture_output=True, text=True, timeout=CALL_TIMEOUT_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise CommandError(FAILED, f"cannot run {argv[0]}", str(error)) from None


BOOTED = Path(paths.SYSTEMD_BOOTED_DIR)


def start_command(data_dir: str, given: str = "", booted: Path = BOOTED) -> str:
    """Return the command that starts an agent with `data_dir` and the extra options in `given`.

    If `data_dir` is the service's default data directory, return the command that installs the
    service instead.
    """
    is_service_dir = os.path.abspath(data_dir) == default_data_dir({}, is_root=True)
    if is_service_dir and booted.is_dir() and not {"--insecure", "--config"} & set(given.split()):
        return f"cube agent install{given}"
    return f"cube agent --data-dir {data_dir}{given}"
