"""This host's systemd, by its own programs."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

import msgspec

from cube.cli.exits import FAILED, CommandError
from cube.model import paths
from cube.model.paths import default_data_dir

NAME = "cube"  # of the agent's service
UNIT = f"/etc/systemd/system/{NAME}.service"
CALL_S = 90.0  # an agent hands leadership over before it ends, and may take TimeoutStopSec
LAST_LINES = 12  # of the log: what stands in the way is at its end
_SHOWN = ("ActiveState", "StatusText", "ExecMainStatus", "NRestarts", "InvocationID")
# Of what systemd itself says there: nothing that went wrong.
_ORDINARY = re.compile(
    rf"(Start(ing|ed)|Stopp(ing|ed)) {NAME}\.service|{NAME}\.service: (Consumed|Scheduled|Deactivated)"
)


class Service(msgspec.Struct, frozen=True):
    """What systemd says of it. `told`: the agent's own sentence. `run`: another one after each start."""

    state: str
    told: str = ""
    exit_code: int = 0
    restarts: int = 0
    run: str = ""

    @property
    def is_active(self) -> bool:
        return self.state in ("active", "activating", "reloading")


def look() -> Service:
    """How the agent's service is now; its state is `inactive` where there is none."""
    text = call("show", NAME, f"--property={','.join(_SHOWN)}").stdout
    said = dict(line.split("=", 1) for line in text.splitlines() if "=" in line)
    return Service(
        said.get("ActiveState", ""),
        said.get("StatusText", ""),
        int(said.get("ExecMainStatus") or 0),
        int(said.get("NRestarts") or 0),
        said.get("InvocationID", ""),
    )


def log_since(cursor: str) -> str:
    """The last lines of what the agent has written since journal_end() gave that."""
    after = [f"--after-cursor={cursor}"] if cursor else []
    words = ("--output=cat", "--no-pager", "--quiet", *after)
    text = _run("journalctl", f"--unit={NAME}", *words).stdout
    lines = [line for line in text.splitlines() if not _ORDINARY.match(line)]
    return "\n".join(lines[-LAST_LINES:])


def journal_end() -> str:
    """Where the journal ends now; empty: it has nothing yet."""
    text = _run("journalctl", "--lines=0", "--show-cursor", "--no-pager", "--quiet").stdout
    return text.rpartition("-- cursor: ")[2].strip()


def call(*words: str) -> subprocess.CompletedProcess[str]:
    """systemctl. Raises CommandError when it fails."""
    done = _run("systemctl", *words)
    if done.returncode:
        raise CommandError(FAILED, f"systemctl {' '.join(words)} failed", done.stderr.strip())
    return done


def _run(*argv: str) -> subprocess.CompletedProcess[str]:
    try:
        return subprocess.run(argv, capture_output=True, text=True, timeout=CALL_S, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise CommandError(FAILED, f"cannot run {argv[0]}", str(error)) from None


BOOTED = Path(paths.BOOTED)


def start_command(data_dir: str, given: str = "", booted: Path = BOOTED) -> str:
    """`given`: its other options. As a service where the directory is that of a service."""
    is_its = os.path.abspath(data_dir) == default_data_dir({}, is_root=True)
    if is_its and booted.is_dir() and not {"--insecure", "--config"} & set(given.split()):
        return f"cube agent install{given}"
    return f"cube agent --data-dir {data_dir}{given}"
