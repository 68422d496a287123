"""Count the OOM kills inside a running attempt, and limit how often they are reported.

If a server's worker processes keep being killed, the task still shows as `running` with no
restarts. The kill count is then the only sign of a problem.
"""

import msgspec

from cube.model.backoff import doubling_ms

QUIET_PERIOD_MS = 3_600_000  # the reported count is reset after this long without an OOM kill
# initial and maximum delay between reports while the OOM kill count keeps growing; the delay
# doubles each time
REPORT_DELAY_MS = 5_000
REPORT_DELAY_MAX_MS = 300_000


class OomKills(msgspec.Struct):
    """The mutable OOM kill counter of one attempt, owned by its task.

    `before` is the number of kills that are too old to report.
    """

    seen: int = 0
    before: int = 0
    last_ms: int = 0  # time at which the OOM kill count last increased
    next_ms: int = 0  # earliest time to report a new count
    report_count: int = 0  # number of reports since the last long period without OOM kills

    def record(self, count: int, now_ms: int) -> None:
        """Record the driver's count of OOM kills since the attempt started."""
        if count > self.seen:
            self.seen = count
            self.last_ms = now_ms

    def current(self, reported: int, now_ms: int) -> int:
        """Return the number of OOM kills to report now.

        `reported` is the number that was last reported.
        """
        if self.seen > self.before and now_ms >= self.last_ms + QUIET_PERIOD_MS:
            self.before = self.seen
            self.report_count = 0
        count = self.seen - self.before
        if count == reported or (count and now_ms < self.next_ms):
            return reported
        if count:
            self.report_count += 1
            self.next_ms = now_ms + doubling_ms(
                self.report_count, REPORT_DELAY_MS, REPORT_DELAY_MAX_MS
            )
        return count

    def due_ms(self, reported: int) -> int | None:
        """Return the next time at which current() may return a different count, or None."""
        count = self.seen - self.before
        if not count:
            return None
        return self.last_ms + QUIET_PERIOD_MS if count == reported else self.next_ms
