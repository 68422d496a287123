"""The supervisor, a process that runs one attempt of a task and can outlive the agent.

The supervisor runs outside the task's resource limits. It claims the attempt (only one supervisor
can), starts the command, writes the command's output to size-limited files and waits for the
command to exit. It then kills any leftover processes, records the result and exits. The agent
detects the exit through a pidfd.

Supervisors are forked by fork_server.py. Exec commands run this module with `python -I -S -c
BOOTSTRAP`. To keep both small and quick to start, imports are limited to small parts of the
standard library and the sibling modules command, host, lease, output and wire. Avoiding json, re,
enum and contextlib saves 2 MB. To survive an agent upgrade, the supervisor imports everything at
startup and uses versioned formats.

Descriptor 0 is a memfd that contains the launch order. It stays open because the agent reads the
environment back from it, and secrets must not touch the disk. Descriptor 1 is a pipe on which the
agent waits for the command to start. Descriptor 2 is the supervisor's own error log.
"""

# Use the C module behind `signal`. Skipping the enums saves 0.7 MB and 3 ms per interpreter.
import _signal as signal  # type: ignore[import-not-found]
import os
import select
import time

from cube.drivers.process.command import (
    ENDING,
    NEVER_STARTED,
    OOM_SCORE_ADJ_OF_TASKS,
    STDIN_FD,
    exec_command,
    exec_in_task,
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
from cube.drivers.process.lease import NO_LEADER, LeaseWatch, monotonic_ms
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
# Each round of SIGKILL takes 1–50 ms. A process that is still alive after 10 s is stuck in the
# kernel.
KILL_ROUNDS = 200
DRAIN_READS_MAX = 64  # enough reads for 4 MiB; an unprivileged user's pipe holds at most 1 MiB
RECORD_BYTES = 4096  # space reserved for the exit record: one disk block, padded with spaces
# short enough to fit in RECORD_BYTES even if every character is escaped as six bytes
MESSAGE_CHARS_MAX = 500
PR_SET_CHILD_SUBREAPER = 36
# On shutdown, the host sends SIGTERM to every process, including supervisors, and SIGKILL 90 s
# later. A command that exits in between counts as interrupted, regardless of its exit code.
SHUTDOWN_MS = 100_000


# The OOM killer should pick the task, not the supervisor, which has to report the task's exit. The
# kubelet uses the same value for a pod's sandbox. Only root can set this value.
OOM_SCORE_ADJ = b"-998"


class Supervisor:
    """The supervisor of one task attempt.

    It handles everything from claiming the attempt to recording its exit.
    """

    def __init__(self, order: Order) -> None:
        self._order = order
        self._directory = first(order, "dir")
        self._reserved = f"{self._directory}/exit.json.{os.getpid()}"
        self._cgroups = [os.fsdecode(d) for d in order.get("cgroup", [])]
        self._pid = 0
        self._streams: dict[int, StreamFiles] = {}
        self._wake_fd = -1
        self._lease = LeaseWatch(order) if "lease_file" in order else None
        self._last_sigterm_ms = -SHUTDOWN_MS  # time of the last SIGTERM

    def run(self) -> None:
        prctl(PR_SET_CHILD_SUBREAPER, 1)
        # Set a fallback OOM score first, so that the supervisor does not keep the agent's score if
        # the next call fails.
        set_oom_score_adj(OOM_SCORE_ADJ_OF_TASKS)
        set_oom_score_adj(OOM_SCORE_ADJ)
        for number in ENDING:
            # the supervisor must never exit before the command does
            signal.signal(number, signal.SIG_IGN)
        signal.signal(signal.SIGTERM, self._on_term)
        if not self._claim():
            self._report_status(b"claimed")
            return
        failure = self._start()
        if failure is not None:
            code, message, is_transient = failure
            self._kill_leftovers()  # kills the child if it is still waiting to exec
            self._record_end(None, code, message, is_transient)
            self._finish()
            self._report_status(b"failed")
            return
        self._report_status(b"running")
        exit_code = self._watch()
        self._kill_leftovers()
        self._drain()
        self._record_end(exit_code)
        self._finish()

    def _on_term(self, *_: object) -> None:
        self._last_sigterm_ms = monotonic_ms()

    def _interruption(self) -> str:
        """Describe the external event that is stopping the command, or return "" if there is none."""
        if self._lease is not None and self._lease.is_stopping:
            return NO_LEADER
        is_shut_down = monotonic_ms() - self._last_sigterm_ms < SHUTDOWN_MS
        return "its host was shut down" if is_shut_down else ""

    def _claim(self) -> bool:
        own_pid = os.getpid()
        write_file(self._reserved, b" " * RECORD_BYTES, os.O_CREAT)
        is_claimed = write_new(
            self._directory + "/claim.json",
            to_json(
                {
                    "version": VERSION,
                    "cluster_id": first(self._order, "cluster_id"),
                    "node_id": first(self._order, "node_id"),
                    "task_id": first(self._order, "task_id"),
                    "attempt": int(first(self._order, "attempt")),
                    "boot_id": boot_id(),
                    "supervisor_pid": own_pid,
                    "supervisor_start_time": start_time(own_pid),
                }
            ),
        )
        if not is_claimed:
            os.unlink(self._reserved)
        return is_claimed

    def _start(self) -> tuple[str, str, bool] | None:
        """Start the command. Return None on success, or (code, message, is_transient) on failure.

        The child blocks on a pipe until the supervisor has recorded it on disk. If the supervisor
        dies before then, the child exits.
        """
        outs = [os.pipe(), os.pipe()]
        gate = os.pipe()
        errors = os.pipe()
        self._listen_for_children()
        # Block termination signals until the child has restored their default handlers.
        old_mask = signal.pthread_sigmask(signal.SIG_BLOCK, ENDING)
        try:
            self._pid = os.fork()
        except OSError as error:
            signal.pthread_sigmask(signal.SIG_SETMASK, old_mask)
            return "out_of_processes", f"cannot fork: {error.strerror}", True
        if self._pid == 0:
            for number in ENDING:
                signal.signal(number, signal.SIG_DFL)
            signal.pthread_sigmask(signal.SIG_SETMASK, old_mask)
            self._exec_command(outs[0][1], outs[1][1], gate, errors[1])
        signal.pthread_sigmask(signal.SIG_SETMASK, old_mask)
        for fd in (outs[0][1], outs[1][1], gate[0], errors[1]):
            os.close(fd)
        self._open_streams(outs[0][0], outs[1][0])
        try:
            for directory in self._cgroups:
                write_file(directory + "/cgroup.procs", str(self._pid).encode())
        except OSError as error:
            os.close(gate[1])
            return "limits_not_set", f"cannot join a control group: {error.strerror}", True
        # Wait for the child to call setsid(), because readers of run.json use the child's pid as
        # the session id when sending signals.
        os.read(errors[0], 1)
        try:
            self._record_run()
        except OSError as error:
            os.close(gate[1])
            return "host_refused", f"{self._directory}: {error.strerror}", True
        with ignoring(BrokenPipeError):  # a signal has already killed the child
            os.write(gate[1], b"!")
        os.close(gate[1])
        report = b""
        while part := os.read(errors[0], READ_BYTES):
            report += part
        os.close(errors[0])
        if not report:
            return None
        code, message, is_transient = report.decode("utf-8", "replace").split("\0")
        return code, message, is_transient == "1"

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

    def _exec_command(self, out: int, err: int, gate: tuple[int, int], errors: int) -> None:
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
                code, message, is_transient = exec_command(self._order)
                os.write(
                    errors, f"{code}\0{message}\0{int(is_transient)}".encode("utf-8", "replace")
                )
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
        """Log the command's output and reap orphans until the command exits.

        Return the command's exit code.
        """
        poll = select.poll()
        for fd in (self._wake_fd, *self._streams):
            poll.register(fd, select.POLLIN)
        while True:
            status = self._reap()
            if status is not None:
                return status
            self._enforce_lease()
            for fd, _ in poll.poll(self._poll_timeout_ms()):
                if fd == self._wake_fd:
                    self._drain_wakeup_fd()
                elif not self._copy(fd):
                    poll.unregister(fd)

    def _poll_timeout_ms(self) -> int | None:
        return None if self._lease is None else self._lease.due_ms(monotonic_ms())

    def _enforce_lease(self) -> None:
        """Stop the task if it requires a lease and the lease has expired.

        This works even if no agent is running.
        """
        if self._lease is None:
            return
        action = self._lease.due_action(monotonic_ms())
        if action == "stop":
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
        elif action == "kill":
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

    def _drain_wakeup_fd(self) -> None:
        with ignoring(BlockingIOError):
            while os.read(self._wake_fd, 4096):
                pass

    def _copy(self, fd: int) -> bool:
        """Copy one chunk of output to the log files. Return False at EOF."""
        try:
            data = os.read(fd, READ_BYTES)
        except BlockingIOError:
            return True
        if data:
            self._streams[fd].write(data, time.time_ns() // 1_000_000)
        return bool(data)

    def _kill_leftovers(self) -> None:
        """Kill all processes that the command left behind.

        A scan of /proc can miss a new process, so repeat until the cgroups are empty and the kernel
        reports no children. Orphans are reparented to the supervisor.
        """
        own_pid = os.getpid()
        for turn in range(KILL_ROUNDS):
            if not self._has_children() and not cgroup_pids(self._cgroups):
                break
            kill_round(task_pids(own_pid, 0, self._cgroups), self._cgroups)
            time.sleep(0.001 if turn < 10 else 0.05)
        # Without cgroups, find exec commands by the task id in their environment. They are children
        # of the agent, not of the supervisor.
        if not self._cgroups:
            kill_marked(first(self._order, "task_id"))

    def _has_children(self) -> bool:
        """Reap exited children, and return True if any children remain."""
        try:
            while os.waitpid(-1, os.WNOHANG) != (0, 0):
                pass
        except ChildProcessError:
            return False
        return True

    def _drain(self) -> None:
        """Copy the remaining output to the logs. All writers have exited, so reads never block."""
        for fd in self._streams:
            for _ in range(DRAIN_READS_MAX):
                if not self._copy(fd):
                    break
            self._streams[fd].close()

    def _record_end(
        self,
        exit_code: int | None,
        failure: str = "",
        message: str = "",
        is_transient: bool = False,
    ) -> None:
        """Write the exit record into preallocated space, so that it can be saved on a full disk."""
        record = to_json(
            {
                "version": VERSION,
                "exit_code": exit_code,
                "oom_killed": exit_code not in (None, 0) and oom_kills(self._cgroups) > 0,
                "finished_at_ms": time.time_ns() // 1_000_000,
                "failure": failure,
                "message": message[:MESSAGE_CHARS_MAX],
                "is_transient": is_transient,
                "interrupted": self._interruption(),
            }
        )
        write_file(self._reserved, record.ljust(RECORD_BYTES))
        os.rename(self._reserved, self._directory + "/exit.json")

    def _finish(self) -> None:
        """Remove the attempt's cgroups."""
        remove_cgroups(self._cgroups)

    def _report_status(self, status: bytes) -> None:
        """Report the start status to the agent, ignoring the error if the agent has died."""
        with ignoring(BrokenPipeError):
            os.write(1, status)
        os.dup2(2, 1)


def close_from(lowest: int) -> None:
    """Close all descriptors numbered `lowest` or higher.

    os.closerange() is avoided because, without kernel support, it tries every number up to the
    descriptor limit, which may be a million.
    """
    for name in os.listdir("/proc/self/fd"):
        if int(name) >= lowest:
            with ignoring(OSError):  # the descriptor that listdir() used is already closed
                os.close(int(name))


def main() -> None:
    """Execute the launch order read from descriptor 0.

    For an interactive exec command (mode "attached"), this function never returns.
    """
    order = unpack(read_all(0))
    mode = first(order, "mode")
    close_from(STDIN_FD + (mode == "attached"))
    if mode == "attached":
        # Imported lazily, because ordinary supervisors do not need it.
        from cube.drivers.process.attached import run_attached

        run_attached(order)
    if mode == "beside":
        exec_in_task(order)
    Supervisor(order).run()
