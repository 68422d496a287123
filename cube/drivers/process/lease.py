"""The node's lease file, which records when the last acknowledged heartbeat was sent.

The agent writes the file and reads it back after a restart. If a task requires a lease, its
supervisor also reads the file, so the task is stopped even if the agent is dead. The file has a
fixed length and is overwritten in place, so writes succeed on a full disk.

Supervisors import this module, so it uses only the standard library (see supervisor.py).
"""

from __future__ import annotations

import os

from cube.drivers.process.host import boot_id, read_text
from cube.drivers.process.wire import Order, first, write_file

FILE = "lease"  # name of the lease file in the data directory
_DIGITS = 20  # number of digits in the timestamp, which counts milliseconds since boot
# When the lease expires, a live agent stops the task itself. The supervisor waits this long (at
# most half of stop_timeout) before assuming that the agent is dead. The delay protects commands
# that react badly to a second signal.
AGENT_GRACE_MS = 1000
KILL_RETRY_MS = 50  # interval for repeating SIGKILL until the task exits


def write_lease(path: str, sent_ms: int) -> None:
    """Write the time of the last acknowledged heartbeat. Raise OSError on failure."""
    write_file(path, f"{boot_id()} {sent_ms:0{_DIGITS}d}\n".encode(), os.O_CREAT)


def read_lease(path: str) -> int | None:
    """Return the time of the last acknowledged heartbeat, on the monotonic clock.

    Return None if the lease file is unreadable or was written before the last reboot.
    """
    boot, _, sent = read_text(path).partition("\n")[0].partition(" ")
    if boot != boot_id() or len(sent) != _DIGITS or not sent.isdigit():
        return None
    return int(sent)


class LeaseWatch:
    """A timer that tells a supervisor when to stop its task because the lease has expired.

    Once the task has begun to stop, renewing the lease does not cancel the stop.
    """

    def __init__(self, order: Order) -> None:
        self._file = os.fsdecode(order["lease_file"][0])
        self._from_ms = int(first(order, "leased_from_ms"))
        self._lost_after_ms = int(first(order, "lost_after_ms"))
        self._stop_timeout_ms = int(first(order, "stop_timeout_ms"))
        self.is_stopping = False

    @property
    def _end_ms(self) -> int:
        return self._from_ms + self._lost_after_ms

    def due_ms(self, now_ms: int) -> int:
        """Return the number of milliseconds until due_action() should be called again."""
        wait_ms = self._stop_timeout_ms
        if not self.is_stopping:
            wait_ms = min(AGENT_GRACE_MS, wait_ms // 2)
        left_ms = self._end_ms + wait_ms - now_ms
        return max(left_ms, KILL_RETRY_MS if self.is_stopping else 0)

    def due_action(self, now_ms: int) -> str:
        """Return the action that is due: "stop" (only once), "kill", or "" for none."""
        if self.is_stopping:
            return "kill" if now_ms >= self._end_ms + self._stop_timeout_ms else ""
        if self.due_ms(now_ms) > 0:
            return ""
        self._from_ms = max(self._from_ms, read_lease(self._file) or 0)
        if self.due_ms(now_ms) > 0:
            return ""
        self.is_stopping = True
        return "stop"
