"""The replicated log, which is the only interface to consensus."""

import enum
from collections.abc import Callable, Iterator
from typing import Protocol

import msgspec

from cube.model.errors import Unavailable


class RaftRole(enum.StrEnum):
    LEADER = "leader"
    VOTER = "voter"  # a follower or a candidate
    LEARNER = "learner"  # fetches and applies the log and forwards proposals, but does not vote


class Voter(msgspec.Struct, frozen=True, order=True):
    """A voting member of the Raft cluster.

    `address` is the host:port of its Raft listener, which is unique within the cluster.
    """

    address: str


class LogStatus(msgspec.Struct, frozen=True):
    """This node's current view of the Raft cluster.

    `leader` is the leader's Raft address, or None if unknown. `quorum` is True if this node is the
    leader and is in contact with a majority, or if it has heard from the leader within the election
    timeout. `ready` is True once this node has applied all entries that it knew to be committed
    before it restarted. A leader must also have applied a barrier from its own term.

    `fault` explains why this member cannot currently participate ("disk: No space left on device"),
    and is cleared when the cause goes away. `lineage` identifies the history that this member
    belongs to, and is empty until the cluster is recovered or restored.
    """

    role: RaftRole
    term: int
    leader: str | None
    commit_index: int
    applied_index: int
    voters: tuple[Voter, ...]
    quorum: bool
    ready: bool
    fault: str = ""
    lineage: str = ""

    @property
    def leads(self) -> bool:
        """Return True if this node is the leader and has applied all previously committed entries."""
        return self.role is RaftRole.LEADER and self.ready


class LogPosition(msgspec.Struct, frozen=True):
    """A member's position in the log: the index and term of its last known committed entry.

    During a snapshot transfer, `snapshot` is the snapshot's index and `offset` is the number of
    bytes received. `office` identifies the leader that Log.feed() last reported. It allows feed()
    to wait until either the log or the leader changes.
    """

    index: int
    term: int
    office: str = ""
    snapshot: int = 0
    offset: int = 0


class Taken(msgspec.Struct, frozen=True):
    """The result of storing fetched log entries with Log.take().

    `is_current` means that the member that served the entries is in contact with a leader and is
    nearly caught up. `next` is the position to request next. `is_more` means that more entries are
    available immediately.
    """

    next: LogPosition
    is_current: bool
    is_more: bool


class Progress(msgspec.Struct, frozen=True):
    """Another member's replication progress, as seen by the leader.

    The member's log is known to match the leader's log up to `match_index`, which is 0 until the
    member first responds to this leader. `lag` counts the entries that the member has not
    confirmed. `silent_ms` is the time since the member's last response. If there has been no
    response, it is the time since this leader was elected or started tracking the member.
    """

    address: str
    match_index: int
    lag: int
    silent_ms: int


class Committed(msgspec.Struct, frozen=True):
    """A proposed entry that was committed and applied locally, with the result of Replica.apply."""

    index: int
    term: int
    result: object


class Replica(Protocol):
    """The state machine that the log drives.

    Methods are called one at a time, in index order, on the log's thread. The only exception is
    that a dump from another member is loaded on a separate thread.
    """

    def apply(self, index: int, term: int, at_ms: int, data: bytes) -> object:
        """Apply a committed entry.

        This must not raise; the adapter treats an exception as a bug and exits the process. `at_ms`
        was set by the leader that appended the entry, using Log's `stamp`.
        """
        ...

    def dump(self) -> Callable[[], Iterator[bytes]]:
        """Capture the state as of the last applied entry, without copying it, and return an encoder.

        The encoder may run on any thread, and yields a chunk of bytes after about a millisecond of
        work. The encoding thread sleeps between chunks, so that it does not stall other threads.
        """
        ...

    def load(self, data: bytes, index: int) -> None:
        """Replace the state with a dump taken at `index`. Raise BadPacket if it is not a valid dump."""
        ...


class LogStopped(Unavailable):
    """This member's log has stopped because its agent is stopping. Retrying will not help."""


class Log(Protocol):
    """A replicated, totally ordered, durable list of opaque entries.

    Once propose() returns, the entry will be applied on every member in the same order. The entry
    survives kill -9 of any minority of the members. It also survives kill -9 of all members,
    provided that they restart. The leader sets each entry's `at_ms` from its own stamp function
    when appending the entry. The adapter runs on its own thread, so no method blocks the caller's
    event loop.
    """

    async def start(self) -> None:
        """Open the log, apply the entries known to be committed, and start listening."""
        ...

    async def stop(self) -> None:
        """Flush and close the log. This is idempotent.

        Pending proposals raise OutcomeUnknown or Unavailable. A leader first offers its leadership
        to a caught-up follower.
        """
        ...

    async def propose(self, data: bytes, timeout_ms: int) -> Committed:
        """Commit and apply `data`, which may be up to ENTRY_BYTES_MAX bytes. Any member may call this.

        Raise Unavailable or LogStopped if the entry will certainly never be committed. The message
        gives the cause: no known leader, a full queue, an oversized entry, or a fault in this
        member. Raise OutcomeUnknown if the leader was lost or the deadline passed, in which case
        the entry may still be committed later.
        """
        ...

    async def barrier(self, timeout_ms: int) -> int:
        """Wait until all entries committed before this call are applied here, and return the index.

        Raise Unavailable if no leader can be reached within the timeout.
        """
        ...

    def status(self) -> LogStatus:
        """Return the current status. This is cheap and safe to call from any thread."""
        ...

    def watch(self, callback: Callable[[LogStatus], None]) -> None:
        """Register a callback that runs whenever the log's status changes.

        The watched fields are `role`, `term`, `leader`, `voters`, `quorum`, `ready` and `fault`.
        The callback runs on the event loop that called start().
        """
        ...

    def position(self) -> LogPosition:
        """Return the log position from which this member needs entries. This call is cheap."""
        ...

    def is_awaited(self) -> bool:
        """Return True if a local caller is waiting for an entry to be applied. This is cheap."""
        ...

    async def until_awaited(self) -> None:
        """Wait until is_awaited() is True."""
        ...

    async def feed(self, position: LogPosition, wait_ms: int) -> bytes:
        """Return the next committed entries for another member, up to FEED_BYTES_MAX bytes.

        If the entries were compacted, return a piece of the snapshot instead. Return as soon as
        there is something new, or after `wait_ms`. Any member can serve this request, because
        committed entries are the same everywhere. Raise Unavailable if this member is behind the
        requester, has a fault, has too many followers, or belongs to another lineage.
        """
        ...

    async def take(self, source: str, answer: bytes, stretch: int = 1) -> Taken:
        """Store and apply the log entries or snapshot piece that the member `source` served with feed().

        The response also identifies the leader. `source` can be any name that stays the same across
        the pieces of a snapshot. If this member is the leader or a voter in contact with the
        leader, it only stores the entries that it lacks. No acknowledgement is sent. Raise
        BadPacket for an invalid response, and Unavailable for other failures.

        A learner forgets the leader after a few seconds without a response. A caller that polls
        less often than once a second multiplies that time by `stretch`. Such a learner connects to
        a new leader only when it has a command to forward, and rejects commands until it has.
        """
        ...

    def progress(self) -> tuple[Progress, ...]:
        """Return the progress of the other voters and of members being added, sorted by address.

        The data is a few tenths of a second old, and is empty unless this member is the leader.
        """
        ...

    async def add_voter(self, address: str, timeout_ms: int) -> None:
        """Make `address` a voter once it has caught up with the log, and wait for the commit.

        This works only on the leader, and changes are queued one at a time. Adding an existing
        voter succeeds. Raise Unavailable or OutcomeUnknown on failure.
        """
        ...

    async def remove_voter(self, address: str, timeout_ms: int) -> None:
        """Remove a voter and wait for the commit.

        This works only on the leader, and the leader cannot remove itself.
        """
        ...

    async def transfer_leadership(self, timeout_ms: int, to: str | None = None) -> None:
        """Transfer leadership to `to`, or to any caught-up voter. Only the leader can do this.

        Raise Unavailable if there is no such voter, or if a voter other than `to` is elected.
        """
        ...


ENTRY_BYTES_MAX = 1 << 20  # 1 MiB, the size of one batch of entries (see cube/raft/settings.py)
# The number of learners that a cluster is designed for. Each learner keeps two idle connections to
# the leader.
LEARNERS_MAX = 500
# The maximum number of members that may wait for new entries in this member's feed() at once. Any
# additional members must use another voter. Two voters can serve all learners.
FOLLOWERS_MAX = 256
# The maximum size of a feed() response. It leaves room for a batch, or a single entry of any size,
# plus metadata.
FEED_BYTES_MAX = 8 << 20
