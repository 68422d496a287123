"""Clocks that stand until they are moved. In a virtual event loop take tests/support/virtual_time.py's."""

from __future__ import annotations

from tests.support.builders import START_MS


class FakeClock:
    """cube.ports.clock.Clock, by hand. Wall clock and monotonic clock move together, unless set."""

    def __init__(self) -> None:
        self.wall_ms = START_MS
        self.elapsed_ms = 1_000

    def advance(self, ms: int) -> None:
        self.wall_ms += ms
        self.elapsed_ms += ms

    def now_ms(self) -> int:
        return self.wall_ms

    def monotonic_ms(self) -> int:
        return self.elapsed_ms


class FakeTime:
    """Python's module `time` for a command that waits: sleeping moves it, and takes no time."""

    def __init__(self) -> None:
        self.at_s = 0.0

    def monotonic(self) -> float:
        return self.at_s

    def sleep(self, seconds: float) -> None:
        self.at_s += max(seconds, 0.1)
