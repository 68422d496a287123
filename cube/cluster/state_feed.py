"""commit → apply → publish. The one place where entries become state on this node."""

from __future__ import annotations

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
from cube.model.levels import LEVEL, too_old
from cube.model.outcome import Outcome, Rejected, RejectReason
from cube.ports.cluster import AppliedEvents
from cube.statemachine import snapshot
from cube.statemachine.apply import Step, apply
from cube.statemachine.divergence import DIGEST_EVERY

# Remembered for watchers that resume: five full plans, or some minutes of a busy cluster; about 20 MB.
# Counted in events: one entry may have ten thousand.
EVENTS_KEPT = 50_000
TRAIL_STEPS_MAX = 10_000  # entries between two looks of a leader: seconds of a busy log
# Placements of one entry from which on applying it is not interrupted by the garbage collector: it
# took two fifths of the time. What is a cycle's garbage at that moment is not given back, and these
# are too few for that to add up.
LARGE_PLACEMENTS = 500
# Of entries applied while a state is fetched: a minute of a busy cluster. Beyond it, it is tried again.
REPLACEMENT_BYTES_MAX = 64 << 20
_ALL_OF_IT = 1 << 32  # above the number of events of any entry

_log = logging.getLogger(__name__)


class StateChange(NamedTuple):
    """`events`: all that led from `before` to `after`; None: they are not known."""

    before: ClusterState
    after: ClusterState
    events: list[Event] | None


class ChangeTracker:
    """What has been applied since the last look, for one reader on the loop."""

    def __init__(self, state: ClusterState) -> None:
        self._last = state
        self._steps: deque[tuple[ClusterState, ClusterState, tuple[Event, ...] | None]] = deque(
            maxlen=TRAIL_STEPS_MAX
        )

    def add(
        self, before: ClusterState, after: ClusterState, events: tuple[Event, ...] | None
    ) -> None:
        """On the log's thread. None: `after` came in one piece."""
        self._steps.append((before, after, events))

    def look(self) -> StateChange:
        before = after = self._last
        events: list[Event] | None = []
        while self._steps:
            came_from, after_step, news = self._steps.popleft()
            # A step that is missing was before the first look, or one of too many.
            if came_from is not after or news is None:
                events = None
            elif events is not None:
                events.extend(news)
            after = after_step
        self._last = after
        return StateChange(before, after, events)


class Milestone(NamedTuple):
    """`state`: what the entries before the one `at` have made. The same on every replica."""

    at: int
    state: ClusterState


class Replaced(NamedTuple):
    """Two states at the same entry."""

    before: ClusterState
    after: ClusterState


class Replacement:
    """Entries that are applied while another node's state is fetched, which lacks the last of them."""

    def __init__(self) -> None:
        self._entries: deque[tuple[int, Entry]] = deque()
        self._bytes = 0

    def add(self, after: int, entry: Entry, size: int) -> None:
        """On the log's thread. `after`: the index of the state that it was applied to."""
        self._bytes += size
        if self._bytes <= REPLACEMENT_BYTES_MAX:
            self._entries.append((after, entry))

    def complete(
        self, state: ClusterState, apply_entry: Callable[[ClusterState, Entry], Step]
    ) -> ClusterState:
        """With all of them that it lacks, as long as none is missing."""
        while self._entries:
            after, entry = self._entries.popleft()
            if after == state.index:
                state = apply_entry(state, entry).state
        return state


class AppliedEntry(msgspec.Struct, frozen=True):
    """What a proposal comes back with."""

    outcome: Outcome
    index: int


@contextlib.contextmanager
def _no_collections() -> Iterator[None]:
    """Nothing made inside is looked at by the garbage collector, now or later: a state of 100,000
    tasks holds up every thread for a quarter of a second each time. It has no cycles."""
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
        """The newest state, as soon as its index is above `after_index`."""
        ...


class StateFeed:
    """The replica that the log drives (its thread), and what the loops read (any thread).

    `state` is the newest applied state: one reference, replaced as a whole. Subscribers wait with
    changed(); events are remembered for a while for those that resume. `caught_up` is set for good
    when all that was committed before this process started is applied here.
    """

    def __init__(self, digest_every: int = DIGEST_EVERY) -> None:
        self.state = ClusterState()
        self.digest_every = digest_every
        self.milestones: deque[Milestone] = deque(maxlen=1)  # the newest; who takes it removes it
        self.restored = 0  # how often the state came in one piece
        self._replacement: Replacement | None = None
        self._writing = threading.Lock()  # held by who sets `state`
        self._loop: asyncio.AbstractEventLoop | None = None
        self.caught_up = asyncio.Event()
        self._changed = asyncio.Event()
        self._published: deque[AppliedEvents] = deque()
        self._events_kept = 0
        self._incoming: deque[AppliedEvents] = deque()
        self._wake_pending = False
        self._tracker: ChangeTracker | None = None
        # (index, number) of the newest event that is not remembered here any more.
        self._forgotten = (0, -1)
        self._restored_index: int | None = None
        # Held while a large entry is applied, and by who plans on the loop: in one process the two
        # can only take turns, and then both take as long as both together.
        self.large_entries = threading.Lock()

    def open(self, loop: asyncio.AbstractEventLoop) -> None:
        """Publications go to this loop from now on."""
        self._loop = loop

    # On the log's thread (ports.log.Replica)

    def apply(self, index: int, term: int, at_ms: int, data: bytes) -> AppliedEntry:
        """See Replica. Bytes that do not decode are a command of a newer release: going on without
        it would make this replica differ, so TooOld ends the process."""
        try:
            entry = Entry(index, term, at_ms, decode_command(data))
        except BadPacket as error:
            raise TooOld(
                f"this release is too old for its cluster, which uses what it does not support: {error}"
            ) from error
        with self._writing:
            step = self._step(self.state, entry)
            if step.state.level > LEVEL:
                raise TooOld(too_old(step.state.level))
            before, self.state = self.state, step.state
            if before.index // self.digest_every < index // self.digest_every:
                self.milestones.append(Milestone(index - index % self.digest_every, before))
            if self._replacement is not None:
                self._replacement.add(before.index, entry, len(data))
            if self._tracker is not None:
                self._tracker.add(before, step.state, step.events)
        self._hand_over(AppliedEvents(index, step.state.now_ms, step.events, entry.command.actor))
        return AppliedEntry(step.outcome, step.index)

    def _step(self, state: ClusterState, entry: Entry) -> Step:
        try:
            if _is_large(entry.command.body):
                with self.large_entries, _no_collections():
                    return apply(state, entry)
            return apply(state, entry)
        except (MemoryError, RecursionError):
            raise
        except Exception as error:  # noqa: BLE001 - a named boundary (DESIGN.md)
            # A bug. Every replica has it alike and keeps the old state, which is safe: immutable.
            _log.critical(
                "apply_failed index=%d command=%s",
                entry.index,
                type(entry.command.body).__name__,
                exc_info=True,
            )
            state = msgspec.structs.replace(state, index=entry.index, term=entry.term)
            refusal = Rejected(RejectReason.INTERNAL, f"internal error: {error!r}"[:200])
            return Step(state, refusal, (), entry.index)

    def dump(self) -> Callable[[], Iterator[bytes]]:
        state = self.state
        return lambda: snapshot.dump_slices(state)

    def load(self, data: bytes, index: int) -> None:
        with _no_collections():
            state = snapshot.load(data)
        if state.index > index:
            raise BadPacket(f"a dump at index {index} holds a state of index {state.index}")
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
        self._hand_over(None)

    # On any other thread

    @contextlib.contextmanager
    def replacing(self) -> Iterator[Replacement]:
        """Entries are remembered for replace(). One at a time."""
        replacement = self._replacement = Replacement()
        try:
            yield replacement
        finally:
            if self._replacement is replacement:
                self._replacement = None

    def replace(self, replacement: Replacement, data: bytes) -> Replaced:
        """Another node's state takes the place of this one, at the same entry. `data` was dumped since
        `replacement` began, and this replica has applied as much. Raises BadPacket, and Unavailable: an
        entry is missing."""
        with _no_collections():
            state = snapshot.load(data)
        state = replacement.complete(state, self._step)  # most of them, while the log goes on
        with self._writing:
            state = replacement.complete(state, self._step)
            if self._replacement is not replacement or state.index != self.state.index:
                raise Unavailable("too many log entries were applied since")
            replaced = Replaced(self.state, state)
            self._restore(state)
        return replaced

    def _hand_over(self, published: AppliedEvents | None) -> None:
        if published is not None and published.events:
            self._incoming.append(published)
        if self._loop is not None and not self._wake_pending:
            self._wake_pending = True
            try:
                self._loop.call_soon_threadsafe(self._publish)
            except RuntimeError:  # the loop is closed: the process is ending
                self._loop = None

    # On the main loop

    def _publish(self) -> None:
        self._wake_pending = False
        while self._incoming:
            entry = self._incoming.popleft()
            if self._published and entry.at_ms < self._published[-1].at_ms:  # time was corrected
                self._published = _moved_back(self._published, entry.at_ms)
            self._published.append(entry)
            self._events_kept += len(entry.events)
        while self._events_kept > EVENTS_KEPT:
            oldest = self._published.popleft()
            self._events_kept -= len(oldest.events)
            self._forgotten = (oldest.index, len(oldest.events) - 1)
        if self._restored_index is not None:
            # How many events its last entry had, a dump does not say.
            self._forgotten = max(self._forgotten, (self._restored_index, _ALL_OF_IT))
            self._restored_index = None
        event, self._changed = self._changed, asyncio.Event()
        event.set()

    @contextlib.contextmanager
    def tracker(self) -> Iterator[ChangeTracker]:
        """A trail that begins now. Only one is kept, the newest."""
        tracker = self._tracker = ChangeTracker(self.state)
        try:
            yield tracker
        finally:
            if self._tracker is tracker:
                self._tracker = None

    async def changed(self, after_index: int) -> ClusterState:
        """The newest state, as soon as its index is above `after_index`."""
        while self.state.index <= after_index:
            await self._changed.wait()
        return self.state

    async def wait_index(self, index: int, timeout_ms: int) -> bool:
        """True as soon as `index` is applied; False at the deadline."""
        return await within(timeout_ms / 1000, self.changed(index - 1))

    def events_since(self, index: int, number: int) -> list[AppliedEvents] | None:
        """See ports.cluster.Cluster."""
        if (index, number) < self._forgotten or index > self.state.index:
            return None
        found: list[AppliedEvents] = []
        for entry in reversed(self._published):
            if entry.index < index or (entry.index == index and len(entry.events) <= number + 1):
                break
            found.append(entry)
        found.reverse()
        return found

    def events_kept(self) -> list[AppliedEvents]:
        """See ports.cluster.Cluster."""
        first = self._forgotten[0]
        return [entry for entry in self._published if entry.events and entry.index > first]


def _moved_back(published: deque[AppliedEvents], now_ms: int) -> deque[AppliedEvents]:
    """What was in the future happened while time was wrong. The order stays."""
    ahead_ms, latest_ms = published[-1].at_ms - now_ms, now_ms
    moved: deque[AppliedEvents] = deque()
    for one in reversed(published):
        at_ms = one.at_ms if one.at_ms <= now_ms else one.at_ms - ahead_ms
        latest_ms = min(latest_ms, at_ms)
        moved.appendleft(msgspec.structs.replace(one, at_ms=latest_ms))
    return moved
