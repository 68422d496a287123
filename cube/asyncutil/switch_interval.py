"""Tune how long a thread may hold the GIL before another thread gets a turn."""

import contextlib
import sys
from collections.abc import Callable, Iterator

# A thread that is ready to run waits up to this long for a busy thread to release the GIL, and the
# event loop incurs that delay for every message. While the Raft thread applies a large plan, an API
# response takes 2.5 ms with this value and 8 ms with CPython's default of 5 ms. The Raft thread's
# throughput is unchanged.
SHORT_INTERVAL_S = 0.001
# Blocking work on the event loop finishes sooner if the Raft thread waits, because alternating
# between the two threads makes both take twice as long. This interval is well below the election
# timeout of one second.
LONG_INTERVAL_S = 0.1


def use_short_switch_interval() -> Callable[[], None]:
    """Shorten the process's switch interval, and return a function that restores it."""
    before = sys.getswitchinterval()
    sys.setswitchinterval(SHORT_INTERVAL_S)
    return lambda: sys.setswitchinterval(before)


@contextlib.contextmanager
def long_switch_interval() -> Iterator[None]:
    """Let the current thread run for at least `LONG_INTERVAL_S` without preemption, unless it blocks."""
    before = sys.getswitchinterval()
    sys.setswitchinterval(max(before, LONG_INTERVAL_S))
    try:
        yield
    finally:
        sys.setswitchinterval(before)
