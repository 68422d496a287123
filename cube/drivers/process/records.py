"""The on-disk records of an attempt, which the supervisor writes and the agent reads.

    <directory>/<task id>/           one directory per task
        logs/                        output of all attempts (output.py, log_files.py)
        work/                        working directory, kept across attempts
        attempts/<n>/claim.json      the supervisor; created atomically, first writer wins
        attempts/<n>/run.json        the command's process; written before the command runs
        attempts/<n>/verdict.json    why it was killed, if the exit code does not explain it
        attempts/<n>/exit.json       how the attempt ended
        attempts/<n>/supervisor.log  empty unless the supervisor itself failed

Every file is first written under a temporary name, so only a host crash can leave a partial file. A
partial file is treated as missing.
"""

import re
from pathlib import Path

import msgspec

from cube.drivers.process.wire import VERSION
from cube.host.descriptors import is_resource_exhaustion
from cube.model.ids import TaskId

# Matches a single path component other than "." or "..". Ids come from the cluster state, so they
# are validated before use in a path.
SAFE_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,127}")


class Claim(msgspec.Struct, frozen=True):
    version: int
    cluster_id: str
    node_id: str
    task_id: str
    attempt: int
    boot_id: str
    supervisor_pid: int
    supervisor_start_time: int


class Run(msgspec.Struct, frozen=True):
    version: int
    pid: int
    start_time: int
    started_at_ms: int


class Exit(msgspec.Struct, frozen=True):
    """The record of how an attempt ended.

    If the command never ran, `failure` is a DriverFailed code and `message` explains it. `reason`
    explains a missing exit code. `interrupted` is a human-readable description of the outside event
    that stopped the command.
    """

    version: int
    exit_code: int | None
    oom_killed: bool
    finished_at_ms: int
    failure: str = ""
    message: str = ""
    is_transient: bool = False
    reason: str = ""
    interrupted: str = ""


class Verdict(msgspec.Struct, frozen=True):
    """The reason for killing a task attempt, recorded before SIGKILL is sent."""

    version: int
    reason: str
    message: str


def read_record[R: (Claim, Run, Exit, Verdict)](path: Path, kind: type[R]) -> R | None:
    """Read a record, or return None if it is missing, corrupt or of a newer version.

    Raise OSError if this process is out of descriptors or memory, because the record may still
    exist in that case.
    """
    try:
        record = msgspec.json.decode(path.read_bytes(), type=kind)
    except OSError as error:
        if is_resource_exhaustion(error):
            raise
        return None
    except msgspec.DecodeError:
        return None
    return record if record.version <= VERSION else None


class TaskPaths:
    """The paths of a task's files. The task id is validated to prevent path traversal."""

    def __init__(self, directory: Path, task_id: TaskId) -> None:
        assert SAFE_ID.fullmatch(task_id), task_id
        self.home = directory / task_id
        self.logs = self.home / "logs"
        self.work = self.home / "work"
        self.attempts = self.home / "attempts"

    def attempt(self, number: int) -> Path:
        return self.attempts / str(number)

    def numbers(self) -> list[int]:
        """Return the numbers of the task's attempts that have a directory, in ascending order."""
        try:
            names = [entry.name for entry in self.attempts.iterdir()]
        except FileNotFoundError, NotADirectoryError:
            return []
        return sorted(int(name) for name in names if name.isdigit())
