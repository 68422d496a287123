"""The guard process, which stops one container when its lease expires, even if the agent is dead.

A guard reads its order from descriptor 0, saves it as the task's *record*, and prints READY. The
record lets the next agent start another guard, and tells it whether the container was stopped. A
guard exits when a newer one has replaced the record, so there is no moment without a guard, or
when the agent has deleted the record.

Once the lease has expired, the guard stays until the engine confirms that the container has exited
or is gone, because a request to start the container may still be waiting in the engine.

A guard imports only the standard library, to stay small.
"""

import _thread
import os
import signal
import time
from collections.abc import Callable

from cube.drivers.docker.leases import reach
from cube.drivers.process.host import boot_id, read_text
from cube.drivers.process.lease import KILL_RETRY_MS, POLL_MS, LeaseWatch, monotonic_ms
from cube.drivers.process.wire import (
    Order,
    first,
    ignoring,
    pack,
    read_all,
    unpack,
    write_file,
    write_over,
)

BOOTSTRAP = (
    "import sys; sys.path.insert(0, sys.argv[1]); "
    "from cube.drivers.docker.leases.guard import main; main()"
)
READY = b"ready"
TOO_LATE = b"too late"  # printed instead of READY if the lease has already expired
# The values of a record's `stage`. They are equally long, so that a full disk can store a change.
WATCHING = "watches"
EXPIRED = "expired"
STOPPED = "stopped"
OOM_SCORE_ADJ = b"-1000"  # the kernel must never kill a guard and leave its container
EXIT_REPLACED = 3
IDLE_S = 1.0  # interval for checking that a container that was killed stays dead
_RUNNING = ("running", "paused", "restarting")
_MAY_START = (reach.NO_ENGINE, reach.RESTART_DUE)
_OVER = ("exited", "dead", reach.GONE)


class Guard:
    """The state of a guard. Engine requests run on a second thread, because they may hang."""

    def __init__(self, order: Order) -> None:
        self._order = order
        self._container = first(order, "container")
        self._record = first(order, "record")
        self._stop_signal = int(first(order, "stop_signal"))  # 0 means the image's signal
        self._lease = LeaseWatch(order)
        self._engine = reach.EngineClient(order)
        self._stage = first(order, "stage")
        self._saved = ""  # the record as this guard wrote it, if it could
        self._saving = _thread.allocate_lock()
        self._signalling = _thread.allocate_lock()  # taken by the thread that sends the stop signal
        self._must_kill = False
        self._status = ""  # the engine's latest answer

    def run(self) -> int:
        """Return 0 once the container can no longer run, or else EXIT_REPLACED."""
        signal.signal(signal.SIGTERM, self._on_sigterm)
        self._lease.due_action(monotonic_ms())
        with ignoring(OSError):
            self._write(write_over)
        with ignoring(OSError):  # the agent has died
            os.write(1, READY if monotonic_ms() < self._lease.end_ms else TOO_LATE)
        os.close(1)
        while not self._lease.is_stopping:
            time.sleep(self._lease.due_ms(monotonic_ms()) / 1000)
            if self._is_replaced():
                return EXIT_REPLACED
            self._lease.due_action(monotonic_ms())
        self._stop()
        return 0

    def _on_sigterm(self, *_: object) -> None:
        """Ignore the signal, unless the host would otherwise wait 90 s before it turns off."""
        is_last_step = read_text("/proc/1/comm").startswith("systemd-shutdow")
        if is_last_step:  # the container ends too
            os._exit(EXIT_REPLACED)

    def _is_replaced(self) -> bool:
        """Return True if the record was replaced or deleted. An error must not end a guard."""
        if not self._saved:
            return False
        if text := read_text(self._record):
            return text != self._saved
        directory, name = os.path.split(self._record)
        with ignoring(OSError):
            return name not in os.listdir(directory)
        return False

    def _write(self, write: Callable[[str, bytes], None]) -> None:
        changed = {
            "stage": self._stage,
            "leased_from_ms": f"{self._lease.from_ms:020d}",
            "boot": boot_id(),
            "guard": str(os.getpid()),
        }
        order = self._order | {key: [value.encode()] for key, value in changed.items()}
        record = pack([(key, value) for key, values in order.items() for value in values])
        write(self._record, record)
        # Do not read it back, because another guard may already have replaced it.
        self._saved = record.decode("utf-8", "replace")

    def _enter(self, stage: str) -> None:
        """Record the stage in the background, so that a slow disk cannot delay a signal."""
        if self._stage not in (stage, STOPPED):
            self._stage = stage
            _thread.start_new_thread(self._save, ())

    def _save(self) -> None:
        with self._saving, ignoring(OSError):
            if self._saved and not self._is_replaced():
                self._write(write_file)

    def _stop(self) -> None:
        """Send the stop signal, and then SIGKILL, until the container can no longer run."""
        self._enter(EXPIRED)
        self._signal_processes()
        _thread.start_new_thread(self._stop_through_engine, ())
        while True:
            time.sleep(KILL_RETRY_MS / 1000)
            if self._signal_processes():
                continue
            # Only a container that Cube still knows can ever be started again.
            if self._status in _OVER or (
                self._status in _MAY_START and not os.path.exists(self._record)
            ):
                break
            if self._must_kill and (self._stage == STOPPED or self._status in _MAY_START):
                time.sleep(IDLE_S)
        self._save()

    def _signal_processes(self) -> bool:
        """Send the signal that is due. Return True if the container has processes on this host."""
        self._must_kill = self._lease.due_action(monotonic_ms()) == "kill"
        pids = reach.processes_of(self._container)
        if not pids:
            return False
        self._enter(STOPPED)
        if self._must_kill:
            for pid in pids:
                reach.signal_process(pid, self._container, signal.SIGKILL)
        elif self._stop_signal and self._signalling.acquire(blocking=False):
            is_sent = reach.signal_process(pids[0], self._container, self._stop_signal)
            if not is_sent:
                self._signalling.release()
        return True

    def _stop_through_engine(self) -> None:
        while True:
            status = self._status = self._engine.status()
            if status == "created":
                self._engine.send("DELETE", "?v=1")
            elif status in _RUNNING:
                self._enter(STOPPED)
                if self._must_kill:
                    self._engine.send("POST", "/kill?signal=SIGKILL")
                elif status == "paused":  # a frozen process cannot handle its stop signal
                    self._engine.send("POST", "/unpause")
                elif self._signalling.acquire(blocking=False):
                    name = self._stop_signal or self._engine.stop_signal
                    self._engine.send("POST", f"/kill?signal={name}")
            time.sleep(POLL_MS / 1000)


def main() -> None:
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)  # such a signal is meant for the agent
    os.chdir("/")
    with ignoring(OSError):  # only root may do this
        write_file("/proc/self/oom_score_adj", OOM_SCORE_ADJ)
    os._exit(Guard(unpack(read_all(0))).run())
