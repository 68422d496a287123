"""Clean up after a `cube dev` process that was killed.

The agents and tasks of that process keep running by design, so the next `cube dev` stops them.
"""

import contextlib
import fcntl
import os
import shutil
import signal
import stat
import tempfile
import time
from pathlib import Path

from cube.cli.output import note
from cube.model.errors import CubeError
from cube.model.units import plural

PREFIX = "cube-dev-"
# this file stays locked as long as the `cube dev` process that owns the directory is alive
LOCK = "dev.lock"
EXIT_TIMEOUT_S = 5.0  # time allowed for an agent to exit after SIGTERM


def hold(directory: Path) -> int:
    """Lock the directory until the returned file descriptor is closed or this process exits."""
    descriptor = os.open(directory / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    return descriptor


def clean_up_abandoned_clusters() -> None:
    """Remove the agents, tasks and directories of this user's abandoned dev clusters."""
    for directory in sorted(Path(tempfile.gettempdir()).glob(f"{PREFIX}*")):
        descriptor = _take_abandoned(directory)
        if descriptor is not None:
            note(f"An earlier `cube dev` was killed; removing its leftovers in {directory} …")
            stop_agents(directory)
            end_tasks(directory)
            remove(directory)
            os.close(descriptor)


def remove(directory: Path) -> None:
    """Delete a dev cluster's directory.

    Directories that tasks could write to are removed first with `remove_tasks`, which is safe even
    if a task has tampered with their contents.
    """
    from cube.agent.offline.cleanup import remove_tasks

    for data_dir in directory.glob("n*"):
        with contextlib.suppress(OSError):
            remove_tasks(data_dir)
    shutil.rmtree(directory, ignore_errors=True)


def _take_abandoned(directory: Path) -> int | None:
    """Lock the directory if it is abandoned and belongs to this user. Return the descriptor, or None.

    A directory without a lock file was kept on purpose and is not considered abandoned.
    """
    try:
        # Call lstat only once, because another user could swap the entry between two calls.
        info = directory.lstat()
        if not stat.S_ISDIR(info.st_mode) or info.st_uid != os.getuid():
            return None
        descriptor = os.open(directory / LOCK, os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC)
    except OSError:
        return None
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(descriptor)
        return None
    return descriptor


def stop_agents(directory: Path) -> None:
    """Stop the agents that use `directory`, first with SIGTERM and then with SIGKILL."""
    deadline = time.monotonic() + EXIT_TIMEOUT_S
    for number in (signal.SIGTERM, signal.SIGKILL):
        for pid in _agent_pids(directory):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)
        while _agent_pids(directory) and time.monotonic() < deadline:
            time.sleep(0.05)


def _agent_pids(directory: Path) -> list[int]:
    """Return the pids of this user's agents whose data directory is in `directory`."""
    pids = []
    for process in Path("/proc").glob("[0-9]*"):
        try:
            argv = (process / "cmdline").read_bytes().split(b"\0")
            is_ours = process.stat().st_uid == os.getuid()
        except OSError:
            continue
        if is_ours and b"agent" in argv and b"--data-dir" in argv[:-1]:
            data_dir = Path(os.fsdecode(argv[argv.index(b"--data-dir") + 1]))
            if data_dir.parent == directory:
                pids.append(int(process.name))
    return pids


def end_tasks(directory: Path, *, keep_volumes: bool = False) -> None:
    """Stop the tasks of killed agents, since tasks outlive their agent, and delete their volumes."""
    from cube.agent.offline.cleanup import delete_volumes, end_tasks_now, own_volumes
    from cube.config import load

    volumes: set[str] = set()
    config = None
    for data_dir in sorted(path for path in directory.glob("n*") if path.is_dir()):
        try:
            config = load(None, os.environ, {"insecure": True, "data_dir": str(data_dir)})
            volumes |= set() if keep_volumes else own_volumes(config)
            ended = end_tasks_now(config)
        except CubeError as error:
            note(f"{data_dir.name}: some tasks may still be running: {error}")
            continue
        if ended:
            note(f"{data_dir.name}: stopped {plural(ended, 'task')} that its agent left running")
    if config is not None and (left := delete_volumes(config, volumes)):
        note(f"some volumes remain; to delete them: docker volume rm {' '.join(left)}")
