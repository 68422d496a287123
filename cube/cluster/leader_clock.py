"""The clock that the leader uses to timestamp log entries with cluster time."""

from collections.abc import Callable

from cube.model.cluster import TIME_OFF_MS
from cube.ports.clock import Clock

# While log timestamps are ahead of cluster time, they advance 10% slower. This absorbs a one-second
# lead in ten seconds and barely delays timers.
SLOWDOWN_DIVISOR = 10
# A longer gap than this since the last log entry means either an outage or a wrong local clock. The
# only way to tell which is to compare with the other nodes' clocks (see LeaderLoop).
SUSPICIOUS_GAP_MS = 60_000


class LeaderClock:
    """The source of cluster time, used to timestamp entries and to make plans.

    Cluster time is the time that most nodes' clocks show (`clock` is a ClusterClock). The last
    timestamp may be ahead of cluster time if an earlier leader wrote it or a clock was set back
    slightly. If the difference is at most TIME_OFF_MS, time continues from that timestamp at a
    reduced rate until the two agree. Time therefore never stops or goes backwards. If the
    difference is larger, new timestamps use the correct time, and the leader corrects the state's
    time with CorrectTime.

    Both the log's thread and the main loop use this class. At worst, a race between them repeats a
    millisecond. That is harmless, because `apply` takes the maximum of the timestamps.
    """

    def __init__(
        self,
        clock: Clock,
        last_applied_ms: Callable[[], int],
        is_synced: Callable[[], bool] = lambda: True,
    ) -> None:
        """Create the clock.

        `is_synced` reports whether the ClusterClock can be trusted yet. Until it can be trusted,
        this clock continues from the last timestamp and never jumps forward.
        """
        self._is_synced = is_synced
        self._clock = clock
        self._last_applied_ms = last_applied_ms
        self._base = (0, clock.monotonic_ms())

    def now_ms(self) -> int:
        stamp_ms, at_ms = self._base
        monotonic_ms = self._clock.monotonic_ms()
        passed_ms = monotonic_ms - at_ms
        slewed_ms = stamp_ms + passed_ms - passed_ms // SLOWDOWN_DIVISOR
        applied_ms = self._last_applied_ms()
        wall_ms = self._clock.now_ms()
        last_ms = max(slewed_ms, applied_ms)
        if not self._is_synced() and applied_ms and wall_ms - last_ms > SUSPICIOUS_GAP_MS:
            wall_ms = last_ms
        if not wall_ms < last_ms <= wall_ms + TIME_OFF_MS:
            self._base = (wall_ms, monotonic_ms)
            return wall_ms
        if applied_ms > slewed_ms:
            self._base = (applied_ms, monotonic_ms)
        return last_ms
