"""Decide when a database's commits wait for its standby.

Invariant: while the state says `in_sync`, the standby has flushed every acknowledged commit, and
the primary cannot acknowledge another without it. It rests on five rules.

1. Joining. The primary reads the standby's round, makes commits wait for a name that only this standby
   has, sees it listed as synchronous, and runs two checkpoints, because commits wait only once the
   checkpointer has read the setting. It then waits until the standby has flushed all WAL, and
   proposes IN_SYNC for the next round. Any release or refill in between has used up that round.
2. Leaving. The primary stops waiting only after *its own* ReleaseCommits has been accepted. Reading
   "not in sync" is not enough, because an earlier IN_SYNC may be on its way. Nor is a missing
   record, because a failover removes it too.
3. Fencing. A failover is automatic only while `in_sync` is true, and no release is accepted during
   one. The log therefore decides between leaving and fencing.
4. Refilling. The target changes its copy only after its own REFILLING has been accepted.
5. Promoting. The target stops the promoted server before any client can reach it, so a primary that
   returns can still abandon the failover.

No rule depends on a clock. Time decides only when a slow standby is given up, and when a server that
may have been replaced is stopped, which limits how long its clients can read old data.
"""

import enum
from typing import Annotated, NamedTuple

import msgspec

from cube.model.storage.standbys import Standby

PREFIX = "cube_standby_"  # of the names of Cube's standbys and of their replication slots
STALL_MS = 3_000  # how long commits wait for a standby that does not answer
# A standby says nothing while it flushes, which takes longer for a bulk of WAL.
BULK_BYTES = 4 << 20
BULK_STALL_MS = 10_000
# Commits wait for a standby that is this fast, and on course to receive their WAL within this time.
PACE_BYTES_PER_MS_MIN = 256
WAIT_MS_MAX = 120_000
CLOSE_MS = 1_000  # a standby may join once it is at most this far behind
CUT_OFF_MS = 30_000  # how long a server runs with neither its standby nor an accepted release
REJOIN_MS = 5_000  # keeps a slow standby from stalling commits all the time

ByteCount = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]  # the log holds no larger numbers


def standby_name(standby_id: str) -> str:
    return f"{PREFIX}{standby_id}"


class Replication(NamedTuple):
    """A primary's view of one standby. Positions are WAL offsets in bytes.

    `flushed` is None unless the standby is connected.
    """

    waits_for: str  # the setting synchronous_standby_names
    position: ByteCount
    flushed: ByteCount | None = None
    replayed: ByteCount = 0
    is_streaming: bool = False
    is_synchronous: bool = False


class Step(enum.Enum):
    WAIT = enum.auto()
    REQUIRE = enum.auto()  # make commits wait for the standby
    CHECKPOINT = enum.auto()  # begin the checkpoints, and call on_checkpointed() after them
    PROPOSE_IN_SYNC = enum.auto()  # for Gate.round
    PROPOSE_RELEASE = enum.auto()  # call on_released() if it is accepted
    CLEAR = enum.auto()  # let commits go on without a standby
    STOP = enum.auto()  # keep the server stopped until a release is accepted


class _Phase(enum.Enum):
    IDLE = enum.auto()
    REQUIRED = enum.auto()
    CHECKPOINTING = enum.auto()
    CHECKPOINTED = enum.auto()
    CATCHING_UP = enum.auto()
    RELEASED = enum.auto()


class _Mark(NamedTuple):
    """A position that the standby has yet to confirm, and what it had confirmed at that time."""

    position: int
    flushed: int
    at_ms: int


class Gate:
    """The primary's part in the rules, for one run of a server and one standby or none.

    Carry out each step before asking for the next. Times are monotonic.
    """

    def __init__(self) -> None:
        self.round = 0  # the round of the current attempt to join
        self._phase = _Phase.IDLE
        self._goal = 0  # the position that a joining standby must reach
        self._mark: _Mark | None = None
        self._flushed = 0
        self._advanced_ms = 0  # when the standby last confirmed more, or had confirmed the mark
        self._join_at_ms = 0
        self._releasing_ms: tuple[int, int] | None = None  # a stall's first and last proposals

    def next_step(
        self,
        seen: Replication,
        standby: Standby | None,
        now_ms: int,
        *,
        may_join: bool,
        is_node_ready: bool = False,
    ) -> Step:
        """Return what to do. `may_join` is False if the standby is known not to work.

        `is_node_ready` is True while the leader hears from the standby's node.
        """
        is_close, is_stalled = self._measure(seen, now_ms, is_node_ready=is_node_ready)
        if not is_stalled or self._phase is _Phase.RELEASED:
            self._releasing_ms = None
        if self._phase is _Phase.RELEASED:
            self._phase = _Phase.IDLE
            return Step.CLEAR if seen.waits_for.startswith(PREFIX) else Step.WAIT
        is_required = standby is not None and seen.waits_for == standby_name(standby.id)
        is_wanted = standby is not None and standby.has_own_copy and may_join
        if seen.waits_for.startswith(PREFIX) and (is_stalled or not (is_required and is_wanted)):
            self._phase = _Phase.IDLE
            self._join_at_ms = now_ms + (REJOIN_MS if is_stalled and is_required else 0)
            # Judge by the last proposal, because this agent may have been frozen since `seen`.
            first_ms, last_ms = self._releasing_ms or (now_ms, now_ms)
            self._releasing_ms = first_ms, now_ms
            return Step.STOP if last_ms - first_ms >= CUT_OFF_MS else Step.PROPOSE_RELEASE
        if standby is None or standby.in_sync:
            self._phase = _Phase.IDLE
            # Somebody else has changed the setting.
            return Step.PROPOSE_RELEASE if standby and not is_required else Step.WAIT
        if self._phase is _Phase.IDLE:
            is_free = is_required or not seen.waits_for
            if not (is_wanted and is_free and is_close and now_ms >= self._join_at_ms):
                return Step.WAIT
            self._phase = _Phase.REQUIRED
            self.round = standby.round + 1
            return Step.REQUIRE
        return self._join(seen, is_required=is_required)

    def _join(self, seen: Replication, *, is_required: bool) -> Step:
        if not is_required:
            self._phase = _Phase.IDLE
        elif self._phase is _Phase.REQUIRED and seen.is_synchronous:
            self._phase = _Phase.CHECKPOINTING
            return Step.CHECKPOINT
        elif self._phase is _Phase.CHECKPOINTED:
            self._phase = _Phase.CATCHING_UP
            self._goal = seen.position
        if self._phase is _Phase.CATCHING_UP and (seen.flushed or -1) >= self._goal:
            self._phase = _Phase.IDLE
            return Step.PROPOSE_IN_SYNC
        return Step.WAIT

    def _measure(self, seen: Replication, now_ms: int, *, is_node_ready: bool) -> tuple[bool, bool]:
        """Return whether the standby is close behind, and whether it has stalled or trickles."""
        mark = self._mark
        if mark is None or (seen.flushed is not None and seen.flushed >= mark.position):
            self._flushed = seen.position if seen.flushed is None else seen.flushed
            self._advanced_ms = now_ms
            self._mark = _Mark(seen.position, self._flushed, now_ms)
            return mark is not None and seen.is_streaming and now_ms - mark.at_ms <= CLOSE_MS, False
        if seen.flushed is not None and seen.flushed > self._flushed:
            self._flushed = seen.flushed
            self._advanced_ms = now_ms
        pace = max(PACE_BYTES_PER_MS_MIN, (mark.position - mark.flushed) // WAIT_MS_MAX)
        on_pace_until_ms = mark.at_ms + (self._flushed - mark.flushed) // pace
        is_bulk = seen.position - mark.flushed >= BULK_BYTES
        may_be_flushing = is_bulk and is_node_ready and seen.flushed is not None
        stall_ms = BULK_STALL_MS if may_be_flushing else STALL_MS
        return False, now_ms - min(self._advanced_ms, on_pace_until_ms) >= stall_ms

    def on_checkpointed(self) -> None:
        """Note that the checkpoints of the last CHECKPOINT step are done. Call this between polls."""
        if self._phase is _Phase.CHECKPOINTING:
            self._phase = _Phase.CHECKPOINTED

    def on_released(self) -> None:
        self._phase = _Phase.RELEASED
