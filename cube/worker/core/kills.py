"""Processes of a running attempt that the kernel killed for want of memory: counted, and told now and then.

A server whose workers are killed again and again is `running` all the while, and its restarts are 0: only
this count says that something is wrong with it.
"""

from __future__ import annotations

import msgspec

from cube.model.backoff import doubling_ms

QUIET_MS = 3_600_000  # after so long without another one, the task is well again
GAP_MS, GAP_MS_MAX = 5_000, 300_000  # between two reports of a count that grows: doubles


class Kills(msgspec.Struct):
    """Of one attempt. Mutable; owned by its task. `before`: those that are too long ago to be told."""

    seen: int = 0
    before: int = 0
    last_ms: int = 0  # when the count was last seen to grow
    next_ms: int = 0  # when a new count may be told
    told: int = 0  # times, since it was last quiet

    def see(self, count: int, now_ms: int) -> None:
        """What the driver has counted since the attempt began."""
        if count > self.seen:
            self.seen, self.last_ms = count, now_ms

    def current(self, said: int, now_ms: int) -> int:
        """What is to be said now, when it was `said` so far."""
        if self.seen > self.before and now_ms >= self.last_ms + QUIET_MS:
            self.before, self.told = self.seen, 0
        count = self.seen - self.before
        if count == said or (count and now_ms < self.next_ms):
            return said
        if count:
            self.told += 1
            self.next_ms = now_ms + doubling_ms(self.told, GAP_MS, GAP_MS_MAX)
        return count

    def due_ms(self, said: int) -> int | None:
        """When current() may have another answer."""
        count = self.seen - self.before
        if not count:
            return None
        return self.last_ms + QUIET_MS if count == said else self.next_ms
