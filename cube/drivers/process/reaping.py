"""Kill the processes of nodes that were removed from the cluster.

The data directory of a removed node is unknown, so the node's processes are found through their
supervisors and cgroups. Each supervisor keeps its launch order in memory.

A launch order is trusted only if its process runs as the agent's user and in the agent's pid
namespace. Any other process could forge an order to get processes killed. Only the ids are read
from an order, and they are used only to find that node's cgroups.
"""

import logging
import os
import signal
import stat
import time
from collections.abc import Iterator, Set
from pathlib import Path

import msgspec

from cube.drivers.process.attempts import group_name
from cube.drivers.process.cgroups import Cgroups
from cube.drivers.process.host import (
    all_stats,
    cgroup_pids,
    is_dead,
    kill_marked,
    kill_round,
    read_text,
    remove_cgroups,
    task_pids,
)
from cube.drivers.process.processes import is_process, send_signal
from cube.drivers.process.records import SAFE_ID
from cube.drivers.process.wire import Order, first, read_all, unpack
from cube.model.ids import ClusterId, NodeId, TaskId

LOG = logging.getLogger(__name__)

ORDER_LINK = "/memfd:cube-order"  # link target of a supervisor's descriptor 0 in /proc
# larger than the kernel's limit on the combined size of argv and the environment
ORDER_BYTES_MAX = 8 << 20
# Each round of SIGKILL takes 20 ms. A process that is still alive after 5 s is stuck in the kernel.
KILL_ROUNDS = 250
KILL_INTERVAL_S = 0.02


class LiveAttempt(msgspec.Struct, frozen=True):
    """A task attempt whose supervisor is still running."""

    node_id: NodeId
    task_id: TaskId
    attempt: int
    supervisor_pid: int
    supervisor_start_time: int


def reap(cluster_id: ClusterId, removed: Set[NodeId], groups: Cgroups) -> int:
    """Kill the removed nodes' processes and delete their cgroups.

    Return the number of attempts that were still running.
    """
    killed_count = 0
    for live_attempt in _find_live_attempts(cluster_id, removed):
        names = live_attempt.node_id, live_attempt.task_id, live_attempt.attempt
        LOG.warning("process_reaped node=%s task=%s attempt=%d", *names)
        _kill_attempt(live_attempt, groups)
        killed_count += 1
    for node_id in removed:
        killed_count += _kill_cgroups(groups.homes_of(node_id))
    return killed_count


def _find_live_attempts(cluster_id: ClusterId, removed: Set[NodeId]) -> Iterator[LiveAttempt]:
    for pid, proc_stat in all_stats().items():
        order = None if is_dead(proc_stat[0]) else _read_order(pid)
        if order is None:
            continue
        task_id, attempt = first(order, "task_id"), first(order, "attempt")
        if first(order, "mode") != "supervise" or first(order, "cluster_id") != cluster_id:
            continue
        node_id = NodeId(first(order, "node_id"))
        if node_id in removed and SAFE_ID.fullmatch(task_id) and attempt.isdecimal():
            yield LiveAttempt(node_id, TaskId(task_id), int(attempt), pid, proc_stat[3])


def _read_order(pid: int) -> Order | None:
    """Return a supervisor's launch order, or None if the process is not a trusted supervisor.

    Processes in containers are ignored, because a container's root user has the same uid as an
    agent that runs as root.
    """
    link = f"/proc/{pid}/fd/0"
    try:
        if os.stat(f"/proc/{pid}").st_uid != os.geteuid():
            return None
        if os.readlink(f"/proc/{pid}/ns/pid") != os.readlink("/proc/self/ns/pid"):
            return None
        if not os.readlink(link).startswith(ORDER_LINK):
            return None
        if not _has_only_agent_uid(pid):
            return None
        # The descriptor may have been replaced by now, e.g. by a pipe that would block forever.
        fd = os.open(link, os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY)
    except OSError:
        return None
    try:
        found = os.fstat(fd)
        if not stat.S_ISREG(found.st_mode) or found.st_size > ORDER_BYTES_MAX:
            return None
        return unpack(read_all(fd))
    except OSError, UnicodeDecodeError:
        return None
    finally:
        os.close(fd)


def _has_only_agent_uid(pid: int) -> bool:
    """Return True if all uids of the process, including the real uid, equal the agent's uid.

    The real uid matters because a setuid-root program inherits its descriptors from an unprivileged
    caller.
    """
    for line in read_text(f"/proc/{pid}/status").splitlines():
        if line.startswith("Uid:"):
            return {int(uid) for uid in line.split()[1:]} == {os.geteuid()}
    return False


def _kill_attempt(live_attempt: LiveAttempt, groups: Cgroups) -> None:
    """Kill an attempt's command and its descendants, and wait for the supervisor to exit.

    A stuck supervisor is killed last, because it adopts daemonised processes while it runs.
    """
    name = group_name((live_attempt.task_id, live_attempt.attempt))
    directories = [str(home / name) for home in groups.homes_of(live_attempt.node_id)]
    supervisor = live_attempt.supervisor_pid, live_attempt.supervisor_start_time
    _ = send_signal(*supervisor, signal.SIGCONT)  # in case the supervisor was stopped
    for _ in range(KILL_ROUNDS):
        if not is_process(*supervisor):
            break
        kill_round(task_pids(live_attempt.supervisor_pid, 0, directories), directories)
        time.sleep(KILL_INTERVAL_S)
    else:
        LOG.error(
            "process_supervisor_stuck task=%s attempt=%d",
            live_attempt.task_id,
            live_attempt.attempt,
        )
        _ = send_signal(*supervisor, signal.SIGKILL)
    if not directories:
        kill_marked(live_attempt.task_id)


def _kill_cgroups(homes: list[Path]) -> int:
    """Kill any unsupervised processes in the cgroups of task attempts, and delete the cgroups.

    Return the number of cgroups that still contained processes.
    """
    killed_count = 0
    for home in homes:
        try:
            names = [entry.name for entry in os.scandir(home) if entry.is_dir()]
        except OSError:
            continue
        for name in names:
            task_id, _, number = name.rpartition(".")
            if not SAFE_ID.fullmatch(task_id) or not number.isdecimal():
                continue
            directory = str(home / name)
            for turn in range(KILL_ROUNDS):
                pids = cgroup_pids([directory])
                if not pids:
                    break
                killed_count += turn == 0
                kill_round(pids, [directory])
                time.sleep(KILL_INTERVAL_S)
            remove_cgroups([directory])
        remove_cgroups([str(home)])
    return killed_count
