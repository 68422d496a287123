"""See what a container writes, if its engine is on this host. The functions block."""

import asyncio
import contextlib
import os
import stat
import time
from collections.abc import Callable

import psutil

from cube.drivers.docker import containers
from cube.drivers.docker.cgroups import cgroup_directories
from cube.drivers.docker.engine.engine import Engine
from cube.drivers.docker.labels import NodeLabels, Raw
from cube.host.trees import DIRECTORY, walk
from cube.model.ids import TaskId
from cube.model.storage.volumes import is_common_host_path

WALK_S_MAX = 20  # for all of a container's mounts


class Writes:
    """The implementation of cube.ports.volumes.WriteInspector."""

    def __init__(self, engine: Callable[[], Engine], labels: NodeLabels) -> None:
        self._engine = engine
        self._labels = labels

    async def written_bytes(self, task_id: TaskId, attempt: int) -> int | None:
        return await asyncio.to_thread(_written_bytes, await self._running(task_id, attempt))

    async def has_changed_data(self, task_id: TaskId, attempt: int, within_ms: int) -> bool | None:
        inspected = await self._running(task_id, attempt)
        since_ns = time.time_ns() - within_ms * 1_000_000
        return await asyncio.to_thread(has_changed_since, inspected, since_ns)

    async def _running(self, task_id: TaskId, attempt: int) -> Raw:
        labels = self._labels
        return await self._engine().call(lambda c: containers.running(c, labels, task_id, attempt))


def _written_bytes(inspected: Raw) -> int | None:
    """Return how much a container's program and its children have written to any disk.

    Health checks are not its children. Unlike the counters of cgroup v1, these include writes that
    are still in the page cache. See write_bytes in proc_pid_io(5).
    """
    if not cgroup_directories(inspected):
        return None  # the pid is another host's
    try:
        program = psutil.Process(inspected["State"]["Pid"])
        total_bytes = program.io_counters().write_bytes
        for child in program.children(recursive=True):
            with contextlib.suppress(psutil.NoSuchProcess):  # its parent inherits its count
                total_bytes += child.io_counters().write_bytes
    except psutil.Error:
        return None
    return total_bytes


def has_changed_since(inspected: Raw, since_ns: int) -> bool | None:
    """Return whether a file in a writable mount has changed since then, or None if unknown."""
    if not cgroup_directories(inspected):
        return None  # the paths are another host's
    until_s = time.monotonic() + WALK_S_MAX
    mounts = (one for one in inspected["Mounts"] if one["RW"] and one["Type"] != "tmpfs")
    paths = [one["Source"] for one in mounts if not is_common_host_path(one["Source"])]
    try:
        return any(_has_changed(path, since_ns, until_s) for path in paths)
    except OSError:
        return None


def _has_changed(path: str, since_ns: int, until_s: float) -> bool:
    """Return True if anything at `path` has changed since then. May raise OSError.

    The change time also shows a rename or a new owner, and no program can set it back.
    """
    top = os.stat(path)
    if top.st_ctime_ns > since_ns or not stat.S_ISDIR(top.st_mode):
        return top.st_ctime_ns > since_ns
    # Only the host can replace `path`, so it may be a link.
    with contextlib.closing(walk(os.open(path, DIRECTORY & ~os.O_NOFOLLOW))) as entries:
        for _, entry in entries:
            if time.monotonic() > until_s:
                raise TimeoutError
            try:
                if entry.stat(follow_symlinks=False).st_ctime_ns > since_ns:
                    return True
            except FileNotFoundError:
                return True
    return False
