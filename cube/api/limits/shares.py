"""How much of what a node answers at once each user may take. Decisions only.

Each kind of answer has places of its own: who follows logs takes none from who waits for a deployment.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Mapping


class Lane(enum.StrEnum):
    """Kinds of answers; the word is what people are told."""

    REQUESTS = "requests"
    WAITS = "blocking queries"
    EVENTS = "event streams"
    LOGS = "log streams"
    HOPS = "log connections to other nodes"
    EXEC = "exec sessions"
    SAVES = "snapshots"
    IMAGES = "image transfers"


# One token gets half of the places: a team and its pipelines may share one, and others are still served.
PART_OF_ONE = 2
# The last sixteenth is for operators: they can remove the token that has all the rest.
PART_OF_OPERATORS = 16


class Shares:
    """Counts what is being answered. `places`: of each lane."""

    def __init__(self, places: Mapping[Lane, int]) -> None:
        self._places = places
        self._taken: Counter[Lane] = Counter()
        self._taken_by: Counter[tuple[Lane, str]] = Counter()

    def taken(self, lane: Lane) -> int:
        return self._taken[lane]

    def take(self, lane: Lane, token: str, *, is_operator: bool) -> str | None:
        """One more is answered, until give_back(). Or why not, and nothing has changed. `token`: whose it
        is; empty where there are none."""
        places = self._places[lane]
        if not is_operator:
            if self._taken_by[lane, token] >= max(1, places // PART_OF_ONE):
                return (
                    f"this token already has {self._taken_by[lane, token]} open {lane} on this node"
                )
            places -= places // PART_OF_OPERATORS
        if self._taken[lane] >= places:
            return f"this node already has {self._taken[lane]} open {lane}"
        self._taken[lane] += 1
        self._taken_by[lane, token] += 1
        return None

    def give_back(self, lane: Lane, token: str) -> None:
        self._taken[lane] -= 1
        self._taken_by[lane, token] -= 1
        if not self._taken_by[lane, token]:
            del self._taken_by[lane, token]
