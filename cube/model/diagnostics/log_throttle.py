"""What strangers can cause as often as they like, told once a minute."""

from __future__ import annotations

TELL_EVERY_MS = 60_000  # one line a minute fills no disk, and shows that it goes on


class LogThrottle:
    """Counts, and says when a count is worth a line: the first at once."""

    def __init__(self) -> None:
        self._untold = 0
        self._told_ms: int | None = None

    def note(self, now_ms: int) -> int:
        """It happened once more. How often since the last line, when it is time for one; else 0."""
        self._untold += 1
        if self._told_ms is not None and now_ms - self._told_ms < TELL_EVERY_MS:
            return 0
        count, self._untold, self._told_ms = self._untold, 0, now_ms
        return count
