"""Determine the state of attempts from their records on disk and from their processes.

This module does not watch for changes.
"""

import asyncio
import logging
import os
from pathlib import Path

import msgspec

from cube.drivers.listeners import own_endpoints
from cube.drivers.process.accounts import Accounts
from cube.drivers.process.cgroups import Cgroups
from cube.drivers.process.host import (
    boot_id,
    cgroup_pids,
    kill_round,
    oom_kills,
    start_time,
    task_pids,
)
from cube.drivers.process.processes import is_process, orphans
from cube.drivers.process.records import (
    SAFE_ID,
    Claim,
    Exit,
    Run,
    TaskPaths,
    Verdict,
    read_record,
)
from cube.drivers.process.usage import usage
from cube.drivers.process.users import ROOT
from cube.drivers.process.wire import VERSION, Order, read_all, unpack, write_new, write_over
from cube.host.trees import remove_tree, unfinished_removals
from cube.model.ids import ClusterId, NodeId, TaskId
from cube.model.launch import Observation, RunState, TaskStats
from cube.ports.clock import Clock
from cube.ports.task_sockets import Endpoint

LOG = logging.getLogger(__name__)

ORPHAN_ROUNDS = 100  # maximum rounds of killing the processes left behind by a dead supervisor
ORPHAN_ROUND_MS = 10
# Number of consecutive scans of /proc that must find no processes. A single scan can miss a process
# that is forking.
QUIET_ROUNDS = 3

DISK_EXCEEDED = "disk_exceeded"  # exit reason for an attempt that exceeded its disk limit
REBOOTED = "host_rebooted"
# Messages that explain why an attempt's exit status is unknown.
LOST = {
    REBOOTED: "its host was rebooted",
    "supervisor_lost": "its supervisor was killed, so its remaining processes were killed too",
    "record_lost": "its record cannot be read, so its remaining processes were killed",
}

Identity = tuple[TaskId, int]


class Attempt(msgspec.Struct, frozen=True):
    """A snapshot of one attempt's records. `claim` is None if that record is unreadable."""

    claim: Claim | None
    run: Run | None
    exit: Exit | None
    verdict: Verdict | None = None


class Attempts:
    """The records of all of this node's attempts, stored under one directory."""

    def __init__(
        self,
        cluster_id: ClusterId,
        node_id: NodeId,
        directory: Path,
        clock: Clock,
        cgroups: Cgroups,
        accounts: Accounts,
    ) -> None:
        self._cluster_id = cluster_id
        self._node_id = node_id
        self._directory = directory
        self._clock = clock
        self._boot_id = boot_id()
        # Reasons for killing attempts, including reasons that could not be saved on a full disk.
        self._verdicts: dict[Identity, Verdict] = {}
        self.cgroups = cgroups
        self.accounts = accounts  # user ids for tasks when the agent is root

    def paths(self, task_id: TaskId) -> TaskPaths:
        return TaskPaths(self._directory, task_id)

    def all(self) -> list[Identity]:
        """Return all attempts, sorted by task and attempt number."""
        names = sorted(os.listdir(self._directory)) if self._directory.is_dir() else []
        ids = [TaskId(name) for name in names if SAFE_ID.fullmatch(name)]
        return [(task_id, number) for task_id in ids for number in self.paths(task_id).numbers()]

    def kept(self) -> list[TaskId]:
        """Return the sorted ids of tasks that still have logs but no attempt records."""
        names = sorted(os.listdir(self._directory)) if self._directory.is_dir() else []
        ids = [TaskId(name) for name in names if SAFE_ID.fullmatch(name)]
        return [
            task_id
            for task_id in ids
            if self.paths(task_id).logs.is_dir() and not self.paths(task_id).numbers()
        ]

    def read(self, identity: Identity) -> Attempt | None:
        """Read an attempt's records. Return None if this node has no such attempt."""
        task_id, number = identity
        if not SAFE_ID.fullmatch(task_id):
            return None
        directory = self.paths(task_id).attempt(number)
        claim = read_record(directory / "claim.json", Claim)
        if claim is None and not (directory / "claim.json").exists():
            return None
        expected_identity = (self._cluster_id, self._node_id, task_id, number)
        if (
            claim
            and (claim.cluster_id, claim.node_id, claim.task_id, claim.attempt) != expected_identity
        ):
            return None
        # Read exit.json first, because once it exists, run.json is complete too.
        ended = read_record(directory / "exit.json", Exit)
        run = read_record(directory / "run.json", Run)
        verdict = self._verdicts.get(identity)
        if verdict is None and ended is not None:
            verdict = read_record(directory / "verdict.json", Verdict)
        return Attempt(claim, run, ended, verdict)

    def is_supervised(self, attempt: Attempt) -> bool:
        """Return True if the attempt's supervisor process is still running in the current boot."""
        claim = attempt.claim
        if claim is None or claim.boot_id != self._boot_id:
            return False
        return is_process(claim.supervisor_pid, claim.supervisor_start_time)

    def order(self, identity: Identity) -> Order | None:
        """Return the order in the memory of the attempt's supervisor, or None if that has exited."""
        known = self.read(identity)
        if known is None or known.claim is None:
            return None
        try:
            fd = os.open(f"/proc/{known.claim.supervisor_pid}/fd/0", os.O_RDONLY | os.O_NONBLOCK)
            try:
                # check again, in case the pid was reused before the file was opened
                return unpack(read_all(fd)) if self.is_supervised(known) else None
            finally:
                os.close(fd)
        except OSError:
            return None

    def endpoints(self, identity: Identity, port: int) -> list[Endpoint]:
        """Return the endpoint at which one of the attempt's processes listens on the port, if any."""
        pid = self.supervisor_pid(identity)
        return own_endpoints(pid, port) if pid else []

    def supervisor_pid(self, identity: Identity) -> int:
        """Return the pid of the ancestor of all the attempt's processes, or 0 if it has exited."""
        known = self.read(identity)
        if known is None or known.claim is None or not self.is_supervised(known):
            return 0
        return known.claim.supervisor_pid

    def observation(self, identity: Identity, attempt: Attempt | None) -> Observation:
        task_id, number = identity
        if attempt is None:
            return Observation(task_id=task_id, attempt=number, state=RunState.GONE)
        run = attempt.run
        ended = attempt.exit
        observation = Observation(
            task_id=task_id,
            attempt=number,
            state=RunState.RUNNING,
            handle=str(run.pid) if run is not None else "",
            started_at_ms=run.started_at_ms if run is not None else 0,
        )
        if ended is None:
            directories = self.cgroups.directories(group_name(identity))
            return msgspec.structs.replace(observation, oom_kills=oom_kills(directories))
        reason = ended.failure or ended.reason
        message = ended.message or LOST.get(ended.reason, "")
        if attempt.verdict is not None:
            reason = attempt.verdict.reason
            message = attempt.verdict.message
        return msgspec.structs.replace(
            observation,
            state=RunState.EXITED,
            exit_code=ended.exit_code,
            oom_killed=ended.oom_killed,
            reason=reason,
            message=message,
            interrupted=_interruption(ended) if attempt.verdict is None else "",
            finished_at_ms=ended.finished_at_ms,
        )

    def live_pids(self, identity: Identity, attempt: Attempt | None) -> set[int]:
        """Return the pids of all of the attempt's processes except its supervisor."""
        directories = self.cgroups.directories(group_name(identity))
        if attempt is not None and attempt.claim is not None and self.is_supervised(attempt):
            return task_pids(attempt.claim.supervisor_pid, self._session(attempt.run), directories)
        pids = cgroup_pids(directories)
        if self.cgroups.version == "none" and attempt is not None and attempt.run is not None:
            pids |= orphans(attempt.run.pid, attempt.run.start_time, identity[0])
        return pids

    def usage(self, identity: Identity, limit_bytes: int) -> TaskStats:
        directories = self.cgroups.directories(group_name(identity))
        # The cgroups list all the processes. Without cgroups, scan all processes on the host.
        pids = cgroup_pids(directories) or self.live_pids(identity, self.read(identity))
        return usage(directories, pids, limit_bytes, self._clock.now_ms())

    def _session(self, run: Run | None) -> int:
        """Return the command's session id.

        Return 0 if the command has exited, because the id may then have been reused.
        """
        return run.pid if run is not None and start_time(run.pid) == run.start_time else 0

    def kill_round(self, identity: Identity, attempt: Attempt | None) -> bool:
        """Send SIGKILL once to all of the attempt's processes. Return True if there were any."""
        live_pids = self.live_pids(identity, attempt)
        kill_round(live_pids, self.cgroups.directories(group_name(identity)))
        return bool(live_pids)

    async def conclude(self, identity: Identity, attempt: Attempt) -> Attempt | None:
        """Kill the processes of an attempt whose supervisor is gone, and record its exit.

        Return the updated records, or None if the attempt was removed in the meantime.
        """
        reason = self._reason(attempt)
        if reason != REBOOTED:
            quiet = 0
            for _ in range(ORPHAN_ROUNDS):
                was_alive = await asyncio.to_thread(self.kill_round, identity, attempt)
                quiet = 0 if was_alive else quiet + 1
                if quiet == QUIET_ROUNDS:
                    break
                await asyncio.sleep(ORPHAN_ROUND_MS / 1000)
            self.cgroups.remove(group_name(identity))
        end = Exit(VERSION, None, False, self._clock.now_ms(), reason=reason)
        self._write_exit(identity, end)
        known = self.read(identity)
        if (
            known is not None and known.exit is None
        ):  # the record could not be written, but the attempt has still ended
            return msgspec.structs.replace(known, exit=end)
        return known

    def record_kill_reason(self, identity: Identity, reason: str, message: str) -> None:
        """Record why the attempt is being killed, to be reported when it exits.

        If the disk is full, the reason is kept only in memory and is lost when the agent restarts.
        """
        verdict = self._verdicts[identity] = Verdict(VERSION, reason, message)
        path = self.paths(identity[0]).attempt(identity[1]) / "verdict.json"
        try:
            write_over(str(path), msgspec.json.encode(verdict))
        except OSError as error:
            LOG.warning("process_verdict_not_written task=%s attempt=%d %s", *identity, error)

    def was_over_disk(self, task_id: TaskId) -> bool:
        """Return True if the task's latest attempt was killed for exceeding its disk limit."""
        numbers = self.paths(task_id).numbers()
        last = self.read((task_id, numbers[-1])) if numbers else None
        return (
            last is not None and last.verdict is not None and last.verdict.reason == DISK_EXCEEDED
        )

    def _reason(self, attempt: Attempt) -> str:
        if attempt.claim is None:
            return "record_lost"
        return "supervisor_lost" if attempt.claim.boot_id == self._boot_id else REBOOTED

    def _write_exit(self, identity: Identity, end: Exit) -> None:
        """Write the exit record, unless the supervisor has already written a valid one."""
        path = self.paths(identity[0]).attempt(identity[1]) / "exit.json"
        try:
            if not write_new(str(path), msgspec.json.encode(end)) and not read_record(path, Exit):
                write_over(str(path), msgspec.json.encode(end))
        except OSError as error:
            LOG.warning("process_end_not_written task=%s attempt=%d error=%s", *identity, error)

    def forget(self, identity: Identity) -> None:
        """Delete everything about a finished attempt except its logs."""
        self._forget_ended(identity)
        # The removal appears atomic to concurrent readers.
        remove_tree(self.paths(identity[0]).attempt(identity[1]))

    def _forget_ended(self, identity: Identity) -> None:
        _ = self._verdicts.pop(identity, None)
        self.cgroups.remove(group_name(identity))

    def forget_task(self, task_id: TaskId, *, keep_logs: bool) -> None:
        """Delete a task's files, keeping its logs if `keep_logs` is set.

        All of the task's attempts must have finished.
        """
        paths = self.paths(task_id)
        for number in paths.numbers():
            self._forget_ended((task_id, number))
        owner = os.lstat(paths.work).st_uid if paths.work.exists() else ROOT
        for tree in (paths.attempts, paths.work) if keep_logs else (paths.home,):
            remove_tree(tree)
        if os.geteuid() == ROOT:
            self.accounts.release_if_unused(owner)

    def finish_removals(self) -> None:
        """Finish the task removals that were interrupted when an agent died."""
        for name in unfinished_removals(self._directory):
            remove_tree(self._directory / name)


def _interruption(ended: Exit) -> str:
    return LOST[REBOOTED] if ended.reason == REBOOTED else ended.interrupted


def group_name(identity: Identity) -> str:
    return f"{identity[0]}.{identity[1]}"
