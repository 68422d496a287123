"""The time of the cluster, as its leader stamps it into entries."""

from __future__ import annotations

from collections.abc import Callable

from cube.model.cluster import TIME_OFF_MS
from cube.ports.clock import Clock

SLOWER_BY = 10  # a tenth: a second too much is gone in ten, and timers are hardly late
# Since the last entry: a longer time may be an outage, or this node's clock. Others know (LeaderLoop).
DOUBT_MS = 60_000


class LeaderClock:
    """Cluster time: the time that is stamped into entries and that plans are made at.

    It is what most nodes' clocks show (`clock`: a ClusterClock). Where the last stamp is ahead of that by
    up to TIME_OFF_MS (an earlier leader's, a clock that was set back a little), time goes on from there,
    slower than it passes, until both are the same: never back, and never still. Where it is further ahead,
    stamps are right from now on, and the leader corrects the state's time (CorrectTime).

    Called from the log's thread and the main loop; a race between the two costs a repeated millisecond at
    worst, which apply's own maximum takes care of.
    """

    def __init__(
        self,
        clock: Clock,
        last_applied_ms: Callable[[], int],
        is_sure: Callable[[], bool] = lambda: True,
    ) -> None:
        """`is_sure`: ClusterClock's. Until then time does not jump from the last stamp."""
        self._is_sure = is_sure
        self._clock = clock
        self._last_applied_ms = last_applied_ms
        self._base = (0, clock.monotonic_ms())

    def now_ms(self) -> int:
        stamp_ms, at_ms = self._base
        monotonic_ms = self._clock.monotonic_ms()
        passed_ms = monotonic_ms - at_ms
        slewed_ms = stamp_ms + passed_ms - passed_ms // SLOWER_BY
        applied_ms, wall_ms = self._last_applied_ms(), self._clock.now_ms()
        last_ms = max(slewed_ms, applied_ms)
        if not self._is_sure() and applied_ms and wall_ms - last_ms > DOUBT_MS:
            wall_ms = last_ms
        if not wall_ms < last_ms <= wall_ms + TIME_OFF_MS:
            self._base = (wall_ms, monotonic_ms)
            return wall_ms
        if applied_ms > slewed_ms:
            self._base = (applied_ms, monotonic_ms)
        return last_ms
