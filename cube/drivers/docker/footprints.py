"""Tell without the engine whether a task's container has stopped.

The kernel names each container's cgroup after its id, so one file per task records that id before
the container starts. Finding no process proves something only if the engine's containers are
visible here at all, which those in a VM are not, and if no record is missing. The file
WITNESS says that both hold. The files survive a restart of the agent, and a reboot.
"""

import contextlib
import logging
import os
import re
from collections.abc import Callable, Collection
from pathlib import Path

from cube.drivers.docker.leases.reach import is_alive, processes_of
from cube.drivers.process.host import read_text
from cube.model.ids import TaskId

log = logging.getLogger(__name__)

DIRECTORY = "containers"  # inside the data directory
WITNESS = ".visible"  # holds the engine's address
STARTING = " starting"  # follows an id until the engine has answered the request to start it
_ID = re.compile("[0-9a-f]{64}")


class Footprints:
    """The records of one node's containers. The methods block, and may run on any thread."""

    def __init__(self, data_dir: str, address: str) -> None:
        """Create the object. Without `data_dir`, no task is ever known to have stopped."""
        self._directory = Path(data_dir, DIRECTORY) if data_dir else None
        self._address = address
        self._written: dict[str, str] = {}
        self._pids: dict[TaskId, int] = {}  # a process of each container, or 0
        self._is_complete = False  # whether every running container has a record
        self._has_failed = False  # whether a WITNESS may be left that is no longer true

    def starting(self, task_id: TaskId, container_id: str) -> None:
        self._write(task_id, container_id + STARTING)

    def started(self, task_id: TaskId, container_id: str) -> None:
        self._write(task_id, container_id)
        self._witness(container_id)

    def _witness(self, container_id: str) -> None:
        is_due = container_id and self._is_complete and WITNESS not in self._written
        if is_due and processes_of(container_id):
            self._write(WITNESS, self._address)

    def update(self, running: dict[TaskId, str], is_known: Callable[[TaskId], bool]) -> None:
        """Record all running containers, and forget the tasks that the engine no longer has."""
        if self._directory is None:
            return
        self._is_complete = True
        for task_id, container_id in running.items():
            if task_id not in self._written:  # otherwise `running` may be older than the record
                self._write(task_id, container_id)
        self._witness(next(iter(running.values()), ""))
        with contextlib.suppress(OSError):
            for path in self._directory.iterdir():
                if not path.name.startswith(WITNESS) and not is_known(TaskId(path.stem)):
                    self._written.pop(path.name, None)
                    path.unlink()

    def stopped(self, task_ids: Collection[TaskId], *, may_resume: bool) -> frozenset[TaskId]:
        """Return the tasks that have certainly stopped.

        `may_resume` means that the engine hangs, and may still carry out the requests that it has.
        """
        directory = self._directory
        if directory is None or self._has_failed:
            return frozenset()
        if read_text(str(directory / WITNESS)) != self._address:
            return frozenset()
        try:
            records = {one: _read(directory / one) for one in task_ids}
            pids = _pids_of({record.removesuffix(STARTING) for record in records.values()})
        except OSError as error:
            log.warning("containers_not_surveyed cause=%s", error)
            return frozenset()
        found = {one: pids.get(record.removesuffix(STARTING), 0) for one, record in records.items()}
        self._pids = self._pids | found
        return frozenset(
            task_id
            for task_id, record in records.items()
            if not found[task_id] and not (may_resume and record.endswith(STARTING))
        )

    def doubtful(self, task_ids: Collection[TaskId]) -> list[TaskId]:
        """Return those of these running tasks that `stopped` should look for. This does not block."""
        self._pids = {one: self._pids.get(one, 0) for one in task_ids}
        if WITNESS not in self._written:
            return []
        return [one for one, pid in self._pids.items() if not os.path.exists(f"/proc/{pid}")]

    def _write(self, name: str, text: str) -> None:
        if self._directory is None or self._written.get(name) == text:
            return
        path = self._directory / name
        try:
            self._directory.mkdir(mode=0o700, exist_ok=True)
            new = path.with_name(f"{name}.new")
            new.write_text(text)
            new.replace(path)
        except OSError as error:
            log.warning("container_not_recorded task=%s cause=%s", name, error)
            self._is_complete = False
            self._written.pop(name, None)
            self._written.pop(WITNESS, None)
            self._has_failed = True
            with contextlib.suppress(OSError):
                (self._directory / WITNESS).unlink()
        else:
            self._written[name] = text
            self._has_failed &= name != WITNESS


def _read(path: Path) -> str:
    """Return a file's text, or "" if it is gone. Any other error must not pass for absence."""
    try:
        return path.read_text(errors="replace")
    except FileNotFoundError, ProcessLookupError:
        return ""


def _pids_of(container_ids: Collection[str]) -> dict[str, int]:
    """Return the lowest pid of each of these containers that has a process."""
    pids: dict[str, int] = {}
    for pid in sorted(int(name) for name in os.listdir("/proc") if name.isdigit()):
        for name in _ID.findall(_read(Path(f"/proc/{pid}/cgroup"))):
            if name in container_ids and name not in pids and is_alive(pid):
                pids[name] = pid
    return pids
