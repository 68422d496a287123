"""Virtual time, and threads that run one at a time in an order that the seed decides.

A simulated thread is a greenlet, so production code can block in poll() or fsync() as usual. A
*step* runs one thread until it blocks again.
"""

import heapq
import itertools
import random
from collections.abc import Callable
from typing import Any

import greenlet

# Real monotonic clocks do not start at zero, and the Raft code uses zero to mean "long ago".
START_S = 1000.0
JOIN_POLL_S = 0.001


class Scheduler:
    """A queue of timed events, with the only clock and the only source of randomness."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.now = START_S
        self.steps = 0
        self.current: Thread  # the thread that is running, or that ran last
        self.main = greenlet.getcurrent()
        self._events: list[tuple[float, int, Callable[..., object], tuple[Any, ...]]] = []
        self._numbers = itertools.count()

    def after(self, delay_s: float, function: Callable[..., object], *arguments: Any) -> None:
        heapq.heappush(self._events, (self.now + delay_s, next(self._numbers), function, arguments))

    def run_for(self, duration_s: float) -> None:
        events, end = self._events, self.now + duration_s
        while events and events[0][0] <= end:
            self.now, _, function, arguments = heapq.heappop(events)
            function(*arguments)
        self.now = end

    def run_until(self, condition: Callable[[], object], limit_s: float) -> bool:
        """Run until `condition` holds. Return False if it still does not after `limit_s`."""
        end = self.now + limit_s
        while not condition():
            if self.now >= end:
                return False
            self.run_for(0.05)
        return True


class Process:
    """One run of a program on the host `address`. `after_step` is called after each of its steps."""

    def __init__(self, scheduler: Scheduler, address: str, after_step: Callable[[], None]) -> None:
        self.scheduler = scheduler
        self.address = address
        self.after_step = after_step
        self.paused_until = 0.0
        self.threads: list[Thread] = []

    def kill(self) -> None:
        """End all threads at the point where they are blocked."""
        while self.threads:
            self.threads.pop().kill()


class Thread:
    """A simulated threading.Thread."""

    def __init__(self, process: Process, function: Callable[[], object]) -> None:
        self.process = process
        self._scheduler = process.scheduler
        self._greenlet = greenlet.greenlet(function, parent=process.scheduler.main)
        self._resumptions = 0  # identifies the current wait, so that outdated timers are ignored

    def start(self) -> None:
        self.process.threads.append(self)
        self.wake_after(self._scheduler.rng.expovariate(200))

    def join(self) -> None:
        while not self._greenlet.dead:
            self._scheduler.current.sleep(JOIN_POLL_S)

    def sleep(self, duration_s: float) -> None:
        """Block for `duration_s`, or until an earlier wake_after() takes effect."""
        self._scheduler.after(duration_s, self._resume, self._resumptions)
        self._scheduler.main.switch()

    def wake_after(self, delay_s: float) -> None:
        self._scheduler.after(delay_s, self._resume, self._resumptions)

    def kill(self) -> None:
        self._resumptions += 1
        if self._greenlet:
            self._greenlet.throw()

    def _resume(self, resumptions: int) -> None:
        if resumptions != self._resumptions:
            return
        scheduler, process = self._scheduler, self.process
        if process.paused_until > scheduler.now:
            self.wake_after(process.paused_until - scheduler.now + 1e-6)
            return
        self._resumptions += 1
        scheduler.current = self
        scheduler.steps += 1
        self._greenlet.switch()
        process.after_step()
