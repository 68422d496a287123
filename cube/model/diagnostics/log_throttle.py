"""Limit logging to once a minute for events that unauthenticated clients can trigger at will."""

LOG_INTERVAL_MS = 60_000  # one line a minute shows an ongoing problem without filling the disk


class LogThrottle:
    """A counter that decides when to log a repeated event. The first occurrence is always logged."""

    def __init__(self) -> None:
        self._unlogged_count = 0
        self._last_logged_ms: int | None = None

    def note(self, now_ms: int) -> int:
        """Count an event, and return the number of events to log, or 0 if it is too soon to log again.

        The number covers all events since the last log line.
        """
        self._unlogged_count += 1
        if self._last_logged_ms is not None and now_ms - self._last_logged_ms < LOG_INTERVAL_MS:
            return 0
        count, self._unlogged_count, self._last_logged_ms = self._unlogged_count, 0, now_ms
        return count
