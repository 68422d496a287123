"""A node's estimate of its own health, used to avoid false suspicions.

Sources: Lifeguard §III-A (local health multiplier, LHM) and memberlist's awareness.go.
"""


class LocalHealth:
    """A health score, where 0 is healthy. Probe periods and timeouts are multiplied by score + 1."""

    def __init__(self, score_max: int) -> None:
        self._score_max = score_max
        self.score = 0

    def worsen(self, points: int = 1) -> None:
        self.score = min(self._score_max, self.score + points)

    def improve(self) -> None:
        self.score = max(0, self.score - 1)

    def scale(self, duration_ms: int) -> int:
        return duration_ms * (self.score + 1)
