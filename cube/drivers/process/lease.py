"""The node's lease file, which records when the last acknowledged heartbeat was sent.

The agent writes the file and reads it back after a restart. If a task requires a lease, its
supervisor or guard (drivers/docker/leases) also reads the file, so the task is stopped even if the
agent is dead. The file has a fixed length and is overwritten in place, so writes succeed on a full
disk.

Times are on the monotonic clock, which stands still while the host is suspended. The leader's clock
does not, so a lease is moved back by the time that the host has been suspended since it began.

Supervisors import this module, so it uses only the standard library (see supervisor.py).
"""

import os
import time

from cube.drivers.process.host import boot_id, read_text
from cube.drivers.process.wire import Order, first, write_file

FILE = "lease"  # name of the lease file in the data directory
NO_LEADER = "its node had no contact with a leader"  # Observation.interrupted after a lease stop
_DIGITS = 20  # number of digits in the timestamp, which counts milliseconds since boot
# When the lease expires, a live agent stops the task itself. The supervisor waits this long (at
# most half of stop_timeout) before assuming that the agent is dead. The delay protects commands
# that react badly to a second signal.
AGENT_GRACE_MS = 1000
KILL_RETRY_MS = 50  # interval for repeating SIGKILL until the task exits
POLL_MS = 250  # limits how long a task runs after its host has resumed
SUSPENSION_MS_MIN = 100  # smaller differences between the clocks are errors of measurement
SUSPENSIONS_KEPT = 16


def monotonic_ms() -> int:
    return time.monotonic_ns() // 1_000_000


def suspended_ms() -> int:
    """Return the total time for which the host has been suspended since it booted."""
    # A delay between two readings makes their difference too small, so take the largest.
    differences = (
        time.clock_gettime_ns(time.CLOCK_BOOTTIME) - time.monotonic_ns() for _ in range(3)
    )
    return max(0, *differences) // 1_000_000


class Suspensions:
    """A record of when this process noticed that the host had been suspended."""

    def __init__(self) -> None:
        self._total_ms = suspended_ms()
        self._noticed: list[tuple[int, int]] = []  # when it was noticed, and the total before it

    def before_ms(self, at_ms: int) -> int:
        """Return suspended_ms() as it was at a monotonic time, or a smaller value if in doubt."""
        total_ms = suspended_ms()
        if total_ms - self._total_ms >= SUSPENSION_MS_MIN:
            self._noticed = [*self._noticed, (monotonic_ms(), self._total_ms)][-SUSPENSIONS_KEPT:]
            self._total_ms = total_ms
        return next((ms for noticed_ms, ms in self._noticed if at_ms < noticed_ms), self._total_ms)


def _suspended_since_ms(before_ms: int) -> int:
    since_ms = suspended_ms() - before_ms
    return since_ms if since_ms >= SUSPENSION_MS_MIN else 0


def write_lease(path: str, sent_ms: int, suspensions: Suspensions | None = None) -> None:
    """Write the time of the last acknowledged heartbeat. Raise OSError on failure."""
    before_ms = (suspensions or Suspensions()).before_ms(sent_ms)
    text = f"{boot_id()} {sent_ms:0{_DIGITS}d}\n{before_ms:0{_DIGITS}d}\n"
    write_file(path, text.encode(), os.O_CREAT)


def read_lease(path: str) -> int | None:
    """Return the time of the last acknowledged heartbeat, on the monotonic clock.

    Return None if the lease file is unreadable or was written before the last reboot.
    """
    line, _, before = read_text(path).partition("\n")
    boot, _, sent = line.partition(" ")
    if boot != boot_id() or len(sent) != _DIGITS or not sent.isdecimal():
        return None
    return int(sent) - (_suspended_since_ms(int(before)) if before.strip().isdecimal() else 0)


class LeaseWatch:
    """A timer that tells a supervisor or guard when to stop its task because the lease has expired.

    Once the task has begun to stop, renewing the lease does not cancel the stop.
    """

    def __init__(self, order: Order) -> None:
        self._files = [os.fsdecode(path) for path in order.get("lease_file", ())]
        self.from_ms = int(first(order, "leased_from_ms"))
        self._lost_after_ms = int(first(order, "lost_after_ms"))
        self._stop_timeout_ms = int(first(order, "stop_timeout_ms"))
        hooks_ms = int(first(order, "hooks_ms") or 0)  # the agent runs hooks before it signals
        self._grace_ms = hooks_ms + min(AGENT_GRACE_MS, (self._stop_timeout_ms - hooks_ms) // 2)
        self._suspended_ms = suspended_ms()
        self._read_due_ms = 0
        self.is_stopping = False

    @property
    def end_ms(self) -> int:
        return self.from_ms + self._lost_after_ms

    def due_ms(self, now_ms: int) -> int:
        """Return the number of milliseconds until due_action() should be called again."""
        wait_ms = self._stop_timeout_ms if self.is_stopping else self._grace_ms
        left_ms = min(POLL_MS, self.end_ms + wait_ms - now_ms)
        return max(left_ms, KILL_RETRY_MS if self.is_stopping else 0)

    def due_action(self, now_ms: int) -> str:
        """Return the action that is due: "stop" (only once), "kill", or "" for none."""
        slept_ms = _suspended_since_ms(self._suspended_ms)
        self._suspended_ms += slept_ms
        self.from_ms -= slept_ms
        if self.is_stopping:
            return "kill" if now_ms >= self.end_ms + self._stop_timeout_ms else ""
        # A renewal after a suspension must not hide that the lease expired during it.
        if not slept_ms and (now_ms >= self._read_due_ms or self.due_ms(now_ms) == 0):
            self._read_due_ms = now_ms + POLL_MS
            renewals = (read_lease(path) for path in self._files)
            self.from_ms = max([self.from_ms, *(ms for ms in renewals if ms is not None)])
        if self.due_ms(now_ms) > 0:
            return ""
        self.is_stopping = True
        return "stop"
