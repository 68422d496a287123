"""One process per attempt of a task, outside the task's limits, that outlives the agent.

It claims the attempt (only one supervisor can), starts the command, writes the command's output to bounded
files, and waits for it to end. Then it kills everything that the command left behind, records how it ended,
and ends too. The agent learns of that through a pidfd.

Run by `python -I -S -c BOOTSTRAP`. Every task pays for it, so it imports only small parts of the standard
library (no json, re, enum or contextlib: 3 MB of private memory instead of 5) and its sister modules
command, host, lease, output and wire. It must survive an upgrade of the agent: it imports everything at
the start, and what it reads and writes is versioned.

File descriptors: 0 is the order, a memfd that stays open, because the agent reads the environment back
from it and secrets must not touch the disk. 1 is the pipe on which the agent waits for the start. 2 is a
log for errors of this program itself.
"""

from __future__ import annotations

# The C half of `signal`: without its enums a supervisor is 0.7 MB smaller and 3 ms faster.
import _signal as signal  # type: ignore[import-not-found]
import os
import select
import time

from cube.drivers.process.command import (
    ENDING,
    NEVER_STARTED,
    OOM_SCORE_ADJ_OF_TASKS,
    STDIN_FD,
    become,
    become_beside,
    prctl,
    set_oom_score_adj,
)
from cube.drivers.process.host import (
    all_stats,
    boot_id,
    cgroup_pids,
    kill_marked,
    kill_round,
    oom_kills,
    remove_cgroups,
    start_time,
    task_pids,
)
from cube.drivers.process.lease import LeaseWatch
from cube.drivers.process.output import StreamFiles
from cube.drivers.process.wire import (
    READ_BYTES,
    VERSION,
    Order,
    first,
    ignoring,
    read_all,
    to_json,
    unpack,
    write_file,
    write_new,
    write_over,
)

BOOTSTRAP = (
    "import sys; sys.path.insert(0, sys.argv[1]); "
    "from cube.drivers.process.supervisor import main; main()"
)
KILL_ROUNDS = 200  # × 1–50 ms: what survives 10 s of KILL hangs in the kernel
DRAIN_READS_MAX = 64  # 4 MiB: no pipe of an unprivileged user holds more than 1
RECORD_BYTES = 4096  # one block; JSON does not mind blanks behind it
MESSAGE_CHARS_MAX = 500  # escaped at worst six bytes each
PR_SET_CHILD_SUBREAPER = 36
# A host that shuts down sends TERM to every process, supervisors too, and KILL 90 s later. A command that
# ends in between was interrupted, whatever its exit code.
SHUTDOWN_MS = 100_000


# When memory runs out the kernel shall take the task, not who tells of its end: as the kubelet has it
# for what holds a pod together. Only root may ask for this; what a task has is in its order
# (cube/host/oom_score.py).
OOM_SCORE_ADJ = b"-998"


class Supervisor:
    """The life of one attempt."""

    def __init__(self, order: Order) -> None:
        self._order = order
        self._directory = first(order, "dir")
        self._reserved = f"{self._directory}/exit.json.{os.getpid()}"
        self._cgroups = [os.fsdecode(d) for d in order.get("cgroup", [])]
        self._pid = 0
        self._streams: dict[int, StreamFiles] = {}
        self._wake_fd = -1
        self._lease = LeaseWatch(order) if "lease_file" in order else None
        self._told_to_end_ms = -SHUTDOWN_MS  # when TERM came last

    def run(self) -> None:
        prctl(PR_SET_CHILD_SUBREAPER, 1)
        set_oom_score_adj(OOM_SCORE_ADJ_OF_TASKS)  # at least not the agent's
        set_oom_score_adj(OOM_SCORE_ADJ)
        for number in ENDING:
            signal.signal(number, signal.SIG_IGN)  # it ends with its command, not before
        signal.signal(signal.SIGTERM, self._on_term)
        if not self._claim():
            self._tell(b"claimed")
            return
        failure = self._start()
        if failure is not None:
            code, message, may_pass = failure
            self._kill_the_rest()  # a child that was not let through its gate, at most
            self._record_end(None, code, message, may_pass)
            self._finish()
            self._tell(b"failed")
            return
        self._tell(b"running")
        exit_code = self._watch()
        self._kill_the_rest()
        self._drain()
        self._record_end(exit_code)
        self._finish()

    def _on_term(self, *_: object) -> None:
        self._told_to_end_ms = monotonic_ms()

    def _interruption(self) -> str:
        """Who else than the command ends it now; empty: nobody that is known."""
        if self._lease is not None and self._lease.is_stopping:
            return "its node had no contact with a leader"
        is_shut_down = monotonic_ms() - self._told_to_end_ms < SHUTDOWN_MS
        return "its host was shut down" if is_shut_down else ""

    def _claim(self) -> bool:
        me = os.getpid()
        write_file(self._reserved, b" " * RECORD_BYTES, os.O_CREAT)
        is_ours = write_new(
            self._directory + "/claim.json",
            to_json(
                {
                    "version": VERSION,
                    "cluster_id": first(self._order, "cluster_id"),
                    "node_id": first(self._order, "node_id"),
                    "task_id": first(self._order, "task_id"),
                    "attempt": int(first(self._order, "attempt")),
                    "boot_id": boot_id(),
                    "supervisor_pid": me,
                    "supervisor_start_time": start_time(me),
                }
            ),
        )
        if not is_ours:
            os.unlink(self._reserved)
        return is_ours

    def _start(self) -> tuple[str, str, bool] | None:
        """The command runs; or why not. It is written down before it can do anything: its process
        waits at a gate, and ends by itself when this one dies before opening it."""
        outs = [os.pipe(), os.pipe()]
        gate, errors = os.pipe(), os.pipe()
        self._listen_for_children()
        # What is sent to the command before it can end by it waits until then.
        before = signal.pthread_sigmask(signal.SIG_BLOCK, ENDING)
        try:
            self._pid = os.fork()
        except OSError as error:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)
            return "out_of_processes", f"cannot fork: {error.strerror}", True
        if self._pid == 0:
            for number in ENDING:
                signal.signal(number, signal.SIG_DFL)
            signal.pthread_sigmask(signal.SIG_SETMASK, before)
            self._be_the_command(outs[0][1], outs[1][1], gate, errors[1])
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
        for fd in (outs[0][1], outs[1][1], gate[0], errors[1]):
            os.close(fd)
        self._open_streams(outs[0][0], outs[1][0])
        try:
            for directory in self._cgroups:
                write_file(directory + "/cgroup.procs", str(self._pid).encode())
        except OSError as error:
            os.close(gate[1])
            return "limits_not_set", f"cannot join a control group: {error.strerror}", True
        # Whoever reads of the run signals the session of that name: there must be one.
        os.read(errors[0], 1)
        try:
            self._record_run()
        except OSError as error:
            os.close(gate[1])
            return "host_refused", f"{self._directory}: {error.strerror}", True
        with ignoring(BrokenPipeError):  # it has ended by a signal already
            os.write(gate[1], b"!")
        os.close(gate[1])
        report = b""
        while part := os.read(errors[0], READ_BYTES):
            report += part
        os.close(errors[0])
        if not report:
            return None
        code, message, may_pass = report.decode("utf-8", "replace").split("\0")
        return code, message, may_pass == "1"

    def _record_run(self) -> None:
        write_over(
            self._directory + "/run.json",
            to_json(
                {
                    "version": VERSION,
                    "pid": self._pid,
                    "start_time": start_time(self._pid),
                    "started_at_ms": time.time_ns() // 1_000_000,
                }
            ),
        )

    def _be_the_command(self, out: int, err: int, gate: tuple[int, int], errors: int) -> None:
        try:
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            os.setsid()
            os.write(errors, b".")
            os.close(gate[1])
            if os.read(gate[0], 1):
                os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
                os.dup2(out, 1)
                os.dup2(err, 2)
                code, message, may_pass = become(self._order)
                os.write(errors, f"{code}\0{message}\0{int(may_pass)}".encode("utf-8", "replace"))
        finally:
            os._exit(NEVER_STARTED)

    def _listen_for_children(self) -> None:
        self._wake_fd, wake_up = os.pipe()
        os.set_blocking(self._wake_fd, False)
        os.set_blocking(wake_up, False)
        signal.set_wakeup_fd(wake_up, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)

    def _open_streams(self, out: int, err: int) -> None:
        directory = first(self._order, "logs")
        segment_bytes = int(first(self._order, "segment_bytes"))
        segments = int(first(self._order, "segments"))
        for fd, stream in ((out, "stdout"), (err, "stderr")):
            os.set_blocking(fd, False)
            self._streams[fd] = StreamFiles(directory, stream, segment_bytes, segments)

    def _watch(self) -> int:
        """Write output and reap orphans until the command has ended. Return its exit code."""
        poll = select.poll()
        for fd in (self._wake_fd, *self._streams):
            poll.register(fd, select.POLLIN)
        while True:
            status = self._reap()
            if status is not None:
                return status
            self._keep_lease()
            for fd, _ in poll.poll(self._until_look_ms()):
                if fd == self._wake_fd:
                    self._forget_wake_ups()
                elif not self._copy(fd):
                    poll.unregister(fd)

    def _until_look_ms(self) -> int | None:
        return None if self._lease is None else self._lease.due_ms(monotonic_ms())

    def _keep_lease(self) -> None:
        """A task that needs a lease ends when there is none: with or without an agent."""
        if self._lease is None:
            return
        what = self._lease.look(monotonic_ms())
        if what == "stop":
            stop_signal = int(first(self._order, "stop_signal"))
            groups = {self._pid}
            for pid, stat in all_stats().items():
                if stat[2] == self._pid:
                    with ignoring(ProcessLookupError):
                        groups.add(os.getpgid(pid))
            for group in groups:
                for number in (stop_signal, signal.SIGCONT):
                    with ignoring(ProcessLookupError, PermissionError):
                        os.killpg(group, number)
        elif what == "kill":
            kill_round(task_pids(os.getpid(), self._pid, self._cgroups), self._cgroups)

    def _reap(self) -> int | None:
        """Reap exited children. Return the command's exit code once it has exited, else None."""
        while True:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if pid == 0:
                return None
            if pid == self._pid:
                code = os.waitstatus_to_exitcode(status)
                return code if code >= 0 else 128 - code

    def _forget_wake_ups(self) -> None:
        with ignoring(BlockingIOError):
            while os.read(self._wake_fd, 4096):
                pass

    def _copy(self, fd: int) -> bool:
        """One piece of output is kept. False: there will be no more."""
        try:
            data = os.read(fd, READ_BYTES)
        except BlockingIOError:
            return True
        if data:
            self._streams[fd].write(data, time.time_ns() // 1_000_000)
        return bool(data)

    def _kill_the_rest(self) -> None:
        """Kill everything that the command started, until the kernel says that no child is left (its
        orphans became ours) and the cgroups are empty. A look through /proc can miss a new process."""
        me = os.getpid()
        for turn in range(KILL_ROUNDS):
            if not self._has_children() and not cgroup_pids(self._cgroups):
                break
            kill_round(task_pids(me, 0, self._cgroups), self._cgroups)
            time.sleep(0.001 if turn < 10 else 0.05)
        if not self._cgroups:  # commands beside the task were the agent's children, not ours
            kill_marked(first(self._order, "task_id"))

    def _has_children(self) -> bool:
        """Reap those that have exited; return True if any are left."""
        try:
            while os.waitpid(-1, os.WNOHANG) != (0, 0):
                pass
        except ChildProcessError:
            return False
        return True

    def _drain(self) -> None:
        """What was written before the end is kept. All writers are dead: reading never waits."""
        for fd in self._streams:
            for _ in range(DRAIN_READS_MAX):
                if not self._copy(fd):
                    break
            self._streams[fd].close()

    def _record_end(
        self, exit_code: int | None, failure: str = "", message: str = "", may_pass: bool = False
    ) -> None:
        """In blocks that were reserved at the start: a full disk does not cost the exit code."""
        record = to_json(
            {
                "version": VERSION,
                "exit_code": exit_code,
                "oom_killed": exit_code not in (None, 0) and oom_kills(self._cgroups) > 0,
                "finished_at_ms": time.time_ns() // 1_000_000,
                "failure": failure,
                "message": message[:MESSAGE_CHARS_MAX],
                "is_transient": may_pass,
                "interrupted": self._interruption(),
            }
        )
        write_file(self._reserved, record.ljust(RECORD_BYTES))
        os.rename(self._reserved, self._directory + "/exit.json")

    def _finish(self) -> None:
        """Nothing is left of it in the kernel."""
        remove_cgroups(self._cgroups)

    def _tell(self, word: bytes) -> None:
        """The agent that asked knows; when it has died meanwhile, nobody needs to."""
        with ignoring(BrokenPipeError):
            os.write(1, word)
        os.dup2(2, 1)


def monotonic_ms() -> int:
    return time.monotonic_ns() // 1_000_000


def close_from(lowest: int) -> None:
    """Nothing is open from this descriptor on. Not closerange(): where the kernel has no such call it
    tries every number up to the limit, of which an agent may have a million."""
    for name in os.listdir("/proc/self/fd"):
        if int(name) >= lowest:
            with ignoring(OSError):  # the one that this list was read from
                os.close(int(name))


def main() -> None:
    """Descriptor 0 is the order: what it says has been done. Does not return from an attached one."""
    order = unpack(read_all(0))
    mode = first(order, "mode")
    close_from(STDIN_FD + (mode == "attached"))
    if mode == "attached":
        from cube.drivers.process.attached import run_attached  # none of a supervisor's concern

        run_attached(order)
    if mode == "beside":
        become_beside(order)
    Supervisor(order).run()
