"""Jumps of the cluster's time, which would otherwise misdate copies and backups."""

from __future__ import annotations

import msgspec

SETBACKS_MAX = 16


class ClockJump(msgspec.Struct, frozen=True):
    """A change of the cluster's time by `by_ms`, which is positive, when it showed `at_ms`."""

    at_ms: int
    by_ms: int


class ClockJumps(msgspec.Struct, frozen=True):
    """The latest jump forward, and the last SETBACKS_MAX jumps back, oldest first.

    A jump forward makes a standby's copy look older than it is. A jump back corrects the times in
    the state, but not those in the backup repository, so a backup looks newer than it is.
    """

    skip: ClockJump | None = None
    setbacks: tuple[ClockJump, ...] = ()

    def elapsed_ms(self, since_ms: int, until_ms: int) -> int:
        """Return an upper bound on the time that has really passed between two cluster times."""
        skip = self.skip
        if skip is None or until_ms <= skip.at_ms:
            return until_ms - since_ms
        # A node that has yet to hear of the jump counts on from the old time for a few seconds.
        is_old_time = since_ms < skip.at_ms + skip.by_ms // 2
        return until_ms - since_ms - (skip.by_ms if is_old_time else 0)

    def earliest_ms(self, backup_at_ms: int) -> int:
        """Return a lower bound on a backup's time that can be compared with those in the state."""
        for setback in self.setbacks:
            if backup_at_ms <= setback.at_ms:
                backup_at_ms -= setback.by_ms
        return max(0, backup_at_ms)

    def likeliest_ms(self, backup_at_ms: int, now_ms: int) -> int:
        """Return a backup's time, corrected if only a clock that was ahead can explain it."""
        for setback in self.setbacks:
            if max(now_ms, setback.at_ms - setback.by_ms) < backup_at_ms <= setback.at_ms:
                backup_at_ms -= setback.by_ms
        return backup_at_ms
