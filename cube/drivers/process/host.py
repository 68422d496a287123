"""Read process and cgroup information from the kernel, and kill all processes of a task.

Supervisors import this module, so it uses only the standard library (see supervisor.py).
"""

# see supervisor.py for why the private _signal module is imported
import _signal as signal  # type: ignore[import-not-found]
import errno
import os
import time

from cube.drivers.process.wire import READ_BYTES, ignoring, write_file

# One scan that finds no processes is not enough, because a process's environment appears empty
# during exec().
EMPTY_SCANS_REQUIRED = 3
# The interval must be long enough that the required empty scans together outlast an exec() call,
# even on a busy host.
SCAN_INTERVAL_S = 0.02
# a process that is still alive after 4 s of repeated SIGKILLs is stuck in the kernel
SCANS_MAX = 200


def read_text(path: str) -> str:
    """Return a file's text, or "" if it cannot be read. Files in /proc can vanish at any time."""
    try:
        fd = os.open(path, os.O_RDONLY)
    except OSError:
        return ""
    try:
        parts = []
        while part := os.read(fd, READ_BYTES):
            parts.append(part)
        return b"".join(parts).decode("utf-8", "replace")
    except OSError:
        return ""
    finally:
        os.close(fd)


def stat_of(pid: int) -> tuple[str, int, int, int] | None:
    """Return a process's (state, parent, session, start time), or None if it does not exist.

    The start time is in clock ticks since boot.
    """
    fields = read_text(f"/proc/{pid}/stat").rpartition(")")[2].split()
    if len(fields) < 20:
        return None
    return fields[0], int(fields[1]), int(fields[3]), int(fields[19])


def start_time(pid: int) -> int:
    """Return a process's start time, or 0 if it does not exist.

    Together with the pid and the boot id, the start time uniquely identifies a process.
    """
    stat = stat_of(pid)
    return stat[3] if stat is not None else 0


def boot_id() -> str:
    return read_text("/proc/sys/kernel/random/boot_id").strip()


def all_stats() -> dict[int, tuple[str, int, int, int]]:
    stats = {}
    for name in os.listdir("/proc"):
        if name.isdigit():
            stat = stat_of(int(name))
            if stat is not None:
                stats[int(name)] = stat
    return stats


def is_dead(state: str) -> bool:
    return state in "ZXx"


def cgroup_pids(directories: list[str]) -> set[int]:
    return {int(p) for d in directories for p in read_text(d + "/cgroup.procs").split()}


def task_pids(supervisor: int, session: int, directories: list[str]) -> set[int]:
    """Return the pids of all live processes of a task, except its supervisor.

    These include the processes in the task's cgroups, the supervisor's descendants and the members
    of the command's session. The supervisor adopts daemonized processes. `session` is 0 if there is
    no session.
    """
    stats = all_stats()
    pids = {p for p in cgroup_pids(directories) if p in stats}
    pids |= {p for p, stat in stats.items() if session and stat[2] == session}
    below = [supervisor]
    while below:
        parent = below.pop()
        children = [p for p, stat in stats.items() if parent and stat[1] == parent]
        pids.update(children)
        below.extend(children)
    return {p for p in pids if p != supervisor and not is_dead(stats[p][0])}


def marked_pids(task_id: str) -> set[int]:
    """Return the pids of live processes that have this task's id in their environment.

    This is the only way to find processes that are neither in the task's cgroups nor descendants of
    a supervisor. A scan may miss a process during a fork or exec. To kill them all, the caller must
    repeat the scan until it finds nothing several times in a row.
    """
    marker = f"CUBE_TASK_ID={task_id}"
    found = set()
    for pid, stat in all_stats().items():
        if not is_dead(stat[0]) and marker in read_text(f"/proc/{pid}/environ").split("\0"):
            found.add(pid)
    return found - {os.getpid()}


def kill_marked(task_id: str) -> None:
    """Kill all processes that have the task's id in their environment.

    Repeat until several consecutive scans find no such process.
    """
    quiet = 0
    for _ in range(SCANS_MAX):
        found = marked_pids(task_id)
        kill_round(found, [])
        quiet = 0 if found else quiet + 1
        if quiet == EMPTY_SCANS_REQUIRED:
            return
        time.sleep(SCAN_INTERVAL_S)


def kill_round(pids: set[int], directories: list[str]) -> None:
    """Send SIGKILL to the processes, then prevent further forks in the cgroups.

    If forks were prevented first, a failed fork could make the command exit with its own exit code
    before SIGKILL arrives.
    """
    for pid in pids:
        with ignoring(ProcessLookupError, PermissionError):
            os.kill(pid, signal.SIGKILL)
    for directory in directories:
        for name, value in (("pids.max", b"0"), ("cgroup.kill", b"1")):
            with ignoring(OSError):
                write_file(f"{directory}/{name}", value)


def oom_kills(directories: list[str]) -> int:
    """Return the number of processes that the OOM killer has killed in these cgroups."""
    for directory in directories:
        for name in ("memory.events", "memory.oom_control"):
            for line in read_text(f"{directory}/{name}").splitlines():
                key, _, count = line.partition(" ")
                if key == "oom_kill":
                    return int(count)
    return 0


def remove_cgroups(directories: list[str]) -> None:
    """Remove the cgroups, except those that still contain processes."""
    for directory in directories:
        for _ in range(20):  # the cgroup may stay busy briefly after its last process exits
            try:
                os.rmdir(directory)
            except FileNotFoundError:
                break
            except OSError as error:
                if error.errno != errno.EBUSY or cgroup_pids([directory]):
                    break
                time.sleep(0.005)
            else:
                break
