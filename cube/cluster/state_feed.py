"""Apply committed log entries to this node's state and publish the results.

No other module applies log entries to the state.
"""

import asyncio
import contextlib
import gc
import logging
import threading
from collections import deque
from collections.abc import Callable, Iterator
from typing import NamedTuple, Protocol

import msgspec

from cube.asyncutil.timeouts import within
from cube.model.cluster import ClusterState
from cube.model.commands import ApplyPlan, Body, Entry
from cube.model.encoding.codec import decode_command
from cube.model.errors import BadPacket, TooOld, Unavailable
from cube.model.events import Event
from cube.model.levels import check_level
from cube.model.outcome import Outcome, Rejected, RejectReason
from cube.ports.cluster import AppliedEvents
from cube.statemachine import snapshot
from cube.statemachine.apply import Step, apply
from cube.statemachine.divergence import DIGEST_INTERVAL

# Number of events kept so that watchers can resume. This covers five maximum-size plans or a few
# minutes of a busy cluster, and takes about 20 MB. The limit counts events rather than entries,
# because one entry may have ten thousand events.
EVENTS_KEPT = 50_000
# Maximum number of log entries tracked between two of the leader's polls. Under load, this covers a
# few seconds.
TRACKED_STEPS_MAX = 10_000
# Entries with at least this many placements are applied with the garbage collector off, because
# collection took 40% of the time. Any cyclic garbage that exists at that moment is never freed, but
# such entries are too rare for the leak to matter.
LARGE_PLACEMENTS = 500
# Size limit for the log entries buffered while a state is being fetched. A busy cluster reaches it
# in about a minute. If the limit is exceeded, the fetch is retried.
REPLACEMENT_BYTES_MAX = 64 << 20
_ALL_EVENTS = 1 << 32  # greater than the number of events in any entry

_log = logging.getLogger(__name__)


class StateChange(NamedTuple):
    """An old state, a new state, and the events between them.

    The events are None if they are unknown.
    """

    before: ClusterState
    after: ClusterState
    events: list[Event] | None


class ChangeTracker:
    """A record of the changes applied since the last poll, for one reader on the event loop."""

    def __init__(self, state: ClusterState) -> None:
        self._last = state
        self._steps: deque[tuple[ClusterState, ClusterState, tuple[Event, ...] | None]] = deque(
            maxlen=TRACKED_STEPS_MAX
        )

    def add(
        self, before: ClusterState, after: ClusterState, events: tuple[Event, ...] | None
    ) -> None:
        """Record a state transition. Runs on the log's thread.

        `events` is None if `after` came from a snapshot.
        """
        self._steps.append((before, after, events))

    def poll(self) -> StateChange:
        before = after = self._last
        events: list[Event] | None = []
        while self._steps:
            came_from, after_step, step_events = self._steps.popleft()
            # A missing transition either happened before the first poll or was dropped because the
            # queue was full.
            if came_from is not after or step_events is None:
                events = None
            elif events is not None:
                events.extend(step_events)
            after = after_step
        self._last = after
        return StateChange(before, after, events)


class Milestone(NamedTuple):
    """A state set aside so that replicas can compare its digest.

    It is the result of all entries before index `at`, so it should be identical on every replica.
    """

    at: int
    state: ClusterState


class Replaced(NamedTuple):
    """The local state before and after it was replaced by a copy from another node.

    Both states are at the same log index.
    """

    before: ClusterState
    after: ClusterState


class Replacement:
    """A buffer of the entries applied while another node's state is being fetched.

    The fetched state lacks the most recent of these entries.
    """

    def __init__(self) -> None:
        self._entries: deque[tuple[int, Entry]] = deque()
        self._bytes = 0

    def add(self, after: int, entry: Entry, size: int) -> None:
        """Buffer an applied entry. `after` is the state's index before the entry was applied.

        This method runs on the log's thread.
        """
        self._bytes += size
        if self._bytes <= REPLACEMENT_BYTES_MAX:
            self._entries.append((after, entry))

    def complete(
        self, state: ClusterState, apply_entry: Callable[[ClusterState, Entry], Step]
    ) -> ClusterState:
        """Bring `state` up to date by applying the buffered entries, and return the result.

        Entries that `state` already includes are skipped. Stop at the first gap in the entries.
        """
        while self._entries:
            after, entry = self._entries.popleft()
            if after == state.index:
                state = apply_entry(state, entry).state
        return state


class AppliedEntry(msgspec.Struct, frozen=True):
    """The result of a proposal: its outcome and its log index."""

    outcome: Outcome
    index: int


@contextlib.contextmanager
def _gc_disabled() -> Iterator[None]:
    """Permanently exempt the objects created in this block from garbage collection.

    Scanning a state of 100,000 tasks blocks every thread for a quarter of a second each time, and
    the state contains no reference cycles.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        if was_enabled:
            gc.enable()


def _is_large(body: Body) -> bool:
    return isinstance(body, ApplyPlan) and (
        sum(len(placement.slots) for placement in body.placements) >= LARGE_PLACEMENTS
    )


class States(Protocol):
    """The part of StateFeed that most loops need."""

    @property
    def state(self) -> ClusterState: ...

    async def changed(self, after_index: int) -> ClusterState:
        """Wait until the state's index exceeds `after_index`, then return the newest state."""
        ...


async def until(states: States, is_true: Callable[[ClusterState], bool]) -> None:
    """Wait until the condition holds for this node's state."""
    while not is_true(states.state):
        await states.changed(states.state.index)


class StateFeed:
    """The local replica, which the log's thread updates and any thread may read.

    `state` is the newest applied state. It is a single reference that is replaced atomically.
    Subscribers wait with changed(), and events are kept for a while so that subscribers can resume.
    `caught_up` is set, and stays set, once the replica has applied all entries that were committed
    before this process started.
    """

    def __init__(self, digest_every: int = DIGEST_INTERVAL) -> None:
        self.state = ClusterState()
        self.digest_every = digest_every
        # holds only the newest milestone, until the consumer pops it
        self.milestones: deque[Milestone] = deque(maxlen=1)
        self.restored = 0  # number of times the state was loaded from a snapshot
        self._replacement: Replacement | None = None
        self._writing = threading.Lock()  # this lock is held while `state` is being set
        self._loop: asyncio.AbstractEventLoop | None = None
        self.caught_up = asyncio.Event()
        self._changed = asyncio.Event()
        self._published: deque[AppliedEvents] = deque()
        self._events_kept = 0
        self._incoming: deque[AppliedEvents] = deque()
        self._wake_pending = False
        self._tracker: ChangeTracker | None = None
        # The newest discarded event, as (log index, event number within that entry).
        self._forgotten = (0, -1)
        self._restored_index: int | None = None
        # This lock is held while a large entry is applied, and while the event loop makes a plan.
        # The two cannot run in parallel in one process, so interleaving them would only delay both.
        self.large_entries = threading.Lock()

    def open(self, loop: asyncio.AbstractEventLoop) -> None:
        """Publish changes on the given event loop from now on."""
        self._loop = loop

    # Methods called on the log's thread (ports.log.Replica)

    def apply(self, index: int, term: int, at_ms: int, data: bytes) -> AppliedEntry:
        """Apply a committed entry to the state. See Replica.

        Data that cannot be decoded is a command from a newer release. Skipping it would make this
        replica diverge, so raise TooOld, which terminates the process.
        """
        try:
            entry = Entry(index, term, at_ms, decode_command(data))
        except BadPacket as error:
            raise TooOld(
                f"this release is too old for its cluster, which uses an unsupported feature: {error}"
            ) from error
        with self._writing:
            step = self._step(self.state, entry)
            if step.state.cluster_id:
                check_level(step.state.level)
            before, self.state = self.state, step.state
            if before.index // self.digest_every < index // self.digest_every:
                self.milestones.append(Milestone(index - index % self.digest_every, before))
            if self._replacement is not None:
                self._replacement.add(before.index, entry, len(data))
            if self._tracker is not None:
                self._tracker.add(before, step.state, step.events)
        self._queue_publication(
            AppliedEvents(index, step.state.now_ms, step.events, entry.command.actor)
        )
        return AppliedEntry(step.outcome, step.index)

    def _step(self, state: ClusterState, entry: Entry) -> Step:
        try:
            if _is_large(entry.command.body):
                with self.large_entries, _gc_disabled():
                    return apply(state, entry)
            return apply(state, entry)
        except MemoryError, RecursionError:
            raise
        except Exception as error:  # noqa: BLE001 - error boundary, see DESIGN.md
            # This is a bug. Every replica hits the same error and keeps the old state, which is
            # immutable and therefore intact.
            _log.critical(
                "apply_failed index=%d command=%s",
                entry.index,
                type(entry.command.body).__name__,
                exc_info=True,
            )
            state = msgspec.structs.replace(state, index=entry.index, term=entry.term)
            rejection = Rejected(RejectReason.INTERNAL, f"internal error: {error!r}"[:200])
            return Step(state, rejection, (), entry.index)

    def dump(self) -> Callable[[], Iterator[bytes]]:
        state = self.state
        return lambda: snapshot.dump_slices(state)

    def load(self, data: bytes, index: int) -> None:
        with _gc_disabled():
            state = snapshot.load(data)
        if state.index > index:
            raise BadPacket(f"the dump for index {index} contains the state at index {state.index}")
        with self._writing:
            self._restore(state)

    def _restore(self, state: ClusterState) -> None:
        before, self.state = self.state, state
        self._replacement = None
        self.milestones.clear()
        self.restored += 1
        if self._tracker is not None:
            self._tracker.add(before, state, None)
        self._restored_index = state.index
        self._queue_publication(None)

    # Methods called on any other thread

    @contextlib.contextmanager
    def replacing(self) -> Iterator[Replacement]:
        """Buffer log entries as they are applied, for later use by replace().

        Only one state replacement can be active at a time.
        """
        replacement = self._replacement = Replacement()
        try:
            yield replacement
        finally:
            if self._replacement is replacement:
                self._replacement = None

    def replace(self, replacement: Replacement, data: bytes) -> Replaced:
        """Replace this state with another node's state, brought up to the same log index.

        `data` must have been dumped after `replacement` started, and this replica must have applied
        at least as many entries. Raise BadPacket if the data is invalid, and Unavailable if an
        entry is missing.
        """
        with _gc_disabled():
            state = snapshot.load(data)
        # Apply most of the buffered entries without blocking the log.
        state = replacement.complete(state, self._step)
        with self._writing:
            state = replacement.complete(state, self._step)
            if self._replacement is not replacement or state.index != self.state.index:
                raise Unavailable("too many log entries were applied in the meantime")
            replaced = Replaced(self.state, state)
            self._restore(state)
        return replaced

    def _queue_publication(self, published: AppliedEvents | None) -> None:
        if published is not None and published.events:
            self._incoming.append(published)
        if self._loop is not None and not self._wake_pending:
            self._wake_pending = True
            try:
                self._loop.call_soon_threadsafe(self._publish)
            except RuntimeError:  # the loop is closed because the process is exiting
                self._loop = None

    # Methods called on the main loop

    def _publish(self) -> None:
        self._wake_pending = False
        while self._incoming:
            entry = self._incoming.popleft()
            # the cluster time was set back
            if self._published and entry.at_ms < self._published[-1].at_ms:
                self._published = _shift_times_back(self._published, entry.at_ms)
            self._published.append(entry)
            self._events_kept += len(entry.events)
        while self._events_kept > EVENTS_KEPT:
            oldest = self._published.popleft()
            self._events_kept -= len(oldest.events)
            self._forgotten = (oldest.index, len(oldest.events) - 1)
        if self._restored_index is not None:
            # A snapshot does not record how many events its last entry had.
            self._forgotten = max(self._forgotten, (self._restored_index, _ALL_EVENTS))
            self._restored_index = None
        event, self._changed = self._changed, asyncio.Event()
        event.set()

    @contextlib.contextmanager
    def tracker(self) -> Iterator[ChangeTracker]:
        """Return a new tracker that records state changes from now on.

        Only the most recently created tracker is updated.
        """
        tracker = self._tracker = ChangeTracker(self.state)
        try:
            yield tracker
        finally:
            if self._tracker is tracker:
                self._tracker = None

    async def changed(self, after_index: int) -> ClusterState:
        """Wait until the state's index exceeds `after_index`, then return the newest state."""
        while self.state.index <= after_index:
            await self._changed.wait()
        return self.state

    async def wait_index(self, index: int, timeout_ms: int) -> bool:
        """Wait until `index` is applied and return True, or return False on timeout."""
        return await within(timeout_ms / 1000, self.changed(index - 1))

    def events_since(self, index: int, number: int) -> list[AppliedEvents] | None:
        """Return the events after a position, or None if unavailable. See ports.cluster.Cluster."""
        if (index, number) < self._forgotten or index > self.state.index:
            return None
        batches: list[AppliedEvents] = []
        for entry in reversed(self._published):
            if entry.index < index or (entry.index == index and len(entry.events) <= number + 1):
                break
            batches.append(entry)
        batches.reverse()
        return batches

    def events_kept(self) -> list[AppliedEvents]:
        """Return the events that are still in memory. See ports.cluster.Cluster."""
        first = self._forgotten[0]
        return [entry for entry in self._published if entry.events and entry.index > first]


def _shift_times_back(published: deque[AppliedEvents], now_ms: int) -> deque[AppliedEvents]:
    """Shift future timestamps back after a time correction, preserving their order."""
    ahead_ms = published[-1].at_ms - now_ms
    latest_ms = now_ms
    moved: deque[AppliedEvents] = deque()
    for entry in reversed(published):
        at_ms = entry.at_ms if entry.at_ms <= now_ms else entry.at_ms - ahead_ms
        latest_ms = min(latest_ms, at_ms)
        moved.appendleft(msgspec.structs.replace(entry, at_ms=latest_ms))
    return moved
