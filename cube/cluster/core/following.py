"""Pure logic that chooses which voter a learner follows (docs/architecture.md#who-votes).

Each learner ranks the voters by rendezvous hashing. This spreads the learners evenly, and when a
voter dies, only its own learners have to switch. The leader is ranked last because it has other
work. A source that fails or falls behind is retried with exponential backoff. If all sources are in
backoff, the source whose backoff ends first is chosen. No source is excluded permanently.
"""

import enum
import hashlib
from collections.abc import Sequence

import msgspec

# The backoff for a failed source starts at the minimum and doubles up to the maximum.
PENALTY_MS_MIN = 500
PENALTY_MS_MAX = 30_000
# If all sources are in backoff, retry one of them this long after the last failure.
RETRY_MS = 1_000
# A voter that has lost contact with the leader normally finds a new leader within this time, so
# wait this long before switching to another source.
STALE_MS = 2_500
# Minimum delay between requests while no local caller is waiting. Under load, entries then arrive
# in larger batches, which is cheaper for the voter.
PACE_MS = 20
# In a large cluster the delay is longer, so that all learners together stay within this rate. Each
# request costs a voter about a millisecond.
REQUESTS_PER_S_MAX = 500
# Maximum number of sources tracked. The least recently used, such as former voters, are forgotten
# first.
REMEMBERED_MAX = 64


class Source(msgspec.Struct, frozen=True):
    """A node from which the log can be fetched, identified by its HTTP address.

    `is_alive` is True unless gossip suspects that the node has failed. If no known voter responds,
    other nodes are tried too, because they may have become voters.
    """

    address: str
    is_alive: bool = True
    is_leader: bool = False
    is_voter: bool = True


class Result(enum.Enum):
    FINE = "fine"
    STALE = "stale"  # the source responds, but has no leader or is behind
    FAILED = "failed"


class _Record(msgspec.Struct):
    penalty_ms: int = 0
    free_at_ms: int = 0
    stale_since_ms: int | None = None


def rank(me: str, address: str) -> int:
    """Return the priority of a log source for the learner `me`.

    Sources with higher values are preferred. The result is the same on every run and on every host.
    """
    digest = hashlib.blake2b(f"{me}\0{address}".encode(), digest_size=8).digest()
    return int.from_bytes(digest)


def pace_ms_for(node_count: int) -> int:
    """Return the minimum delay between a learner's requests in a cluster of this size."""
    return max(PACE_MS, 1000 * node_count // REQUESTS_PER_S_MAX)


class Choice(msgspec.Struct, frozen=True):
    """The source to contact next, and the earliest time at which to do so."""

    address: str
    at_ms: int


class Sources:
    """The backoff state of all log sources, used to choose which source to contact next.

    Only the polling loop uses this class.
    """

    def __init__(self, me: str) -> None:
        self._me = me
        self._records: dict[str, _Record] = {}
        self._hint: str | None = None
        self._answered_at_ms: int | None = None
        self._failed_at_ms = 0

    def choose(
        self,
        sources: Sequence[Source],
        now_ms: int,
        *,
        is_awaited: bool = False,
        keep: str | None = None,
        pace_ms: int = PACE_MS,
    ) -> Choice | None:
        """Return the next log source to contact, or None if no source is available.

        `is_awaited` is True if a local caller is waiting for new entries. `keep` names a source
        from which a snapshot has been partly downloaded. That source is chosen even if a better
        source exists.
        """
        known = {source.address: source for source in sources}
        if self._hint is not None:
            known.setdefault(self._hint, Source(self._hint, is_leader=True))
        if not known:
            return None
        ranked = sorted(known.values(), key=self._key)
        free = [s for s in ranked if self._free_at_ms(s.address) <= now_ms]
        if free:
            best = next((s for s in free if s.address == keep), free[0])
        else:
            best = min(ranked, key=lambda source: self._free_at_ms(source.address))
        at_ms = min(self._free_at_ms(best.address), self._failed_at_ms + RETRY_MS)
        at_ms = max(now_ms, at_ms)
        if self._answered_at_ms is not None and not is_awaited:
            at_ms = max(at_ms, self._answered_at_ms + pace_ms)
        return Choice(best.address, at_ms)

    def _key(self, source: Source) -> tuple[bool, bool, bool, int]:
        score = rank(self._me, source.address)
        return (not source.is_voter, not source.is_alive, source.is_leader, -score)

    def _free_at_ms(self, address: str) -> int:
        record = self._records.get(address)
        return 0 if record is None else record.free_at_ms

    def on_result(self, address: str, result: Result, now_ms: int) -> None:
        """Record the result of a request. A stale source enters backoff only if it remains stale."""
        record = self._records.pop(address, None) or _Record()
        self._records[address] = record
        while len(self._records) > REMEMBERED_MAX:
            del self._records[next(iter(self._records))]
        self._answered_at_ms = None if result is Result.FAILED else now_ms
        if result is Result.FINE:
            self._records[address] = _Record()
            return
        if result is Result.STALE:
            if record.stale_since_ms is None:
                record.stale_since_ms = now_ms
            if now_ms - record.stale_since_ms < STALE_MS:
                return
        if address == self._hint:
            self._hint = None
        self._failed_at_ms = now_ms
        record.stale_since_ms = None
        record.penalty_ms = min(max(PENALTY_MS_MIN, 2 * record.penalty_ms), PENALTY_MS_MAX)
        record.free_at_ms = now_ms + record.penalty_ms

    def on_redirect(self, address: str, leader: str, now_ms: int) -> None:
        """Record that `address` is not a voter, and add the leader it redirected to as a source."""
        self.on_result(address, Result.FAILED, now_ms)
        if leader != address:
            self._hint = leader
