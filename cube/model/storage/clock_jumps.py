"""Jumps of the cluster's time, which would otherwise misdate copies and backups."""

import msgspec

SETBACKS_MAX = 16
# How long the clocks can be ahead before backups start to expire early. Not every jump is noticed.
FAST_CLOCK_GRACE_MS = 86_400_000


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
        # A node that has not yet learned of the jump dates its copies by the old time.
        is_old_time = since_ms < skip.at_ms + skip.by_ms // 2
        return until_ms - since_ms - (skip.by_ms if is_old_time else 0)

    def earliest_ms(self, backup_at_ms: int) -> int:
        """Return a lower bound on a backup's corrected time, to compare with those in the state.

        A setback may have moved those, although the backup's own time looked right.
        """
        for setback in self.setbacks:
            if backup_at_ms <= setback.at_ms - setback.by_ms:
                backup_at_ms -= setback.by_ms
        return max(0, backup_at_ms)

    def corrected_ms(self, backup_at_ms: int, after_setback_ms: int) -> int:
        """Return a backup's time, corrected if only a clock that was ahead can explain it.

        `after_setback_ms` is `at_ms` of the last setback before the backup, or 0 if there was none.
        """
        times_ms = [setback.at_ms for setback in self.setbacks]
        first = times_ms.index(after_setback_ms) + 1 if after_setback_ms in times_ms else 0
        for setback in self.setbacks[first:]:
            if setback.at_ms - setback.by_ms < backup_at_ms <= setback.at_ms:
                backup_at_ms -= setback.by_ms
        return backup_at_ms

    def reported_ms(self, backup_at_ms: int, latest_ms: int) -> int:
        """Return a backup's time, corrected for a setback that came while it was being reported.

        `latest_ms` is the latest time that the backup can have without such a setback.
        """
        if backup_at_ms <= latest_ms:
            return backup_at_ms
        return self.corrected_ms(backup_at_ms, after_setback_ms=0)
