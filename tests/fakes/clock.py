"""Clocks that advance only when a test moves them.

In a virtual event loop, use the clock in tests/support/virtual_time.py instead.
"""

from tests.support.builders import START_MS


class FakeClock:
    """A manually advanced cube.ports.clock.Clock.

    advance() moves the wall clock and the monotonic clock together. Each can also be set directly.
    """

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
    """A stand-in for the `time` module whose sleep() advances the clock and returns at once."""

    def __init__(self) -> None:
        self.at_s = 0.0

    def monotonic(self) -> float:
        return self.at_s

    def sleep(self, seconds: float) -> None:
        self.at_s += max(seconds, 0.1)
