from typing import Protocol


class Clock(Protocol):
    """The only source of time for code outside the pure state machines."""

    def now_ms(self) -> int:
        """Return the wall clock in milliseconds since the epoch.

        It may jump and differs between nodes, so use it only for timestamps and display.
        """
        ...

    def monotonic_ms(self) -> int:
        """Return a time in milliseconds that never decreases and is valid only in this process.

        Use it to measure elapsed time and to set deadlines.
        """
        ...


class ComparedClock(Protocol):
    """This node's wall clock, which the leader compares with the clocks of other nodes."""

    def own_ms(self) -> int: ...

    def set_offset(self, off_ms: int) -> None:
        """Record the leader's latest measurement of how far this clock is ahead."""
        ...
