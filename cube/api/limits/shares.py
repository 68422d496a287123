"""Limit each user's share of a node's concurrent requests. This module does no I/O.

Each kind of request has its own concurrency limit, so clients that follow logs cannot starve
clients that wait for a deployment.
"""

import enum
from collections import Counter
from collections.abc import Mapping


class Lane(enum.StrEnum):
    """A class of requests with its own concurrency limit. The value appears in error messages."""

    REQUESTS = "requests"
    WAITS = "blocking queries"
    EVENTS = "event streams"
    LOGS = "log streams"
    # counted separately, because a single job log stream reads from many tasks at once
    READERS = "task logs"
    TAILS = "requests for long log tails"
    HOPS = "log connections to other nodes"
    EXEC = "exec sessions"
    TUNNELS = "forwarded connections"
    SAVES = "snapshots"
    IMAGES = "image transfers"
    ARCHIVES = "volume imports and exports"


# One token may use at most half of the request slots. That is enough for a team and its pipelines,
# and leaves room for other users.
TOKEN_SHARE_DIVISOR = 2
# One sixteenth of the request slots is reserved for operators, so that they can revoke a token that
# is using up the other slots.
OPERATOR_RESERVE_DIVISOR = 16


class Shares:
    """A counter of the requests in progress. `places` is the number of slots in each lane."""

    def __init__(self, places: Mapping[Lane, int]) -> None:
        self._places = places
        self._taken: Counter[Lane] = Counter()
        self._taken_by: Counter[tuple[Lane, str]] = Counter()

    def taken(self, lane: Lane) -> int:
        return self._taken[lane]

    def take(self, lane: Lane, token: str, *, is_operator: bool) -> str | None:
        """Take a slot and return None, or return the reason why no slot is available.

        Release the slot with release(). `token` identifies the caller, and is empty if the
        cluster has no tokens.
        """
        places = self._places[lane]
        if not is_operator:
            if self._taken_by[lane, token] >= max(1, places // TOKEN_SHARE_DIVISOR):
                return (
                    f"this token already has {self._taken_by[lane, token]} open {lane} on this node"
                )
            places -= places // OPERATOR_RESERVE_DIVISOR
        if self._taken[lane] >= places:
            return f"this node already has {self._taken[lane]} open {lane}"
        self._taken[lane] += 1
        self._taken_by[lane, token] += 1
        return None

    def release(self, lane: Lane, token: str) -> None:
        self._taken[lane] -= 1
        self._taken_by[lane, token] -= 1
        if not self._taken_by[lane, token]:
            del self._taken_by[lane, token]
