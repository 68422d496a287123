"""The leader's loop that resolves the names of sites, and records the nodes that they lead to."""

import asyncio
import contextlib
import itertools
from collections.abc import Awaitable, Callable

from cube.cluster.proposer import Propose
from cube.cluster.state_feed import States
from cube.model.derived import are_same
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.network.lookups import RecordLookups
from cube.ports.clock import Clock
from cube.sites.core.lookups import Answer, changes, queries

REFRESH_MS = 30_000  # how often each name is resolved, unless there are hundreds
STEP_S = 1.0
QUERIES_PER_STEP_MAX = 8
CHANGES_PER_STEP_MAX = 64

Resolve = Callable[[str], Awaitable[Answer | None]]  # None means that the resolver has failed


class LookupLoop:
    """A loop that works only on the leader, and waits for the state to change if there are no sites.

    `leads` returns True if this node is the leader and its state is up to date.
    """

    def __init__(
        self,
        states: States,
        leads: Callable[[], bool],
        propose: Propose,
        resolve: Resolve,
        clock: Clock,
    ) -> None:
        self._states = states
        self._leads = leads
        self._propose = propose
        self._resolve = resolve
        self._clock = clock
        self._inputs: tuple[object, ...] = ()
        self._due_ms: dict[str, int] = {}  # when each name is to be resolved next
        self._answers: dict[str, Answer] = {}

    async def run(self) -> None:
        while True:
            index = self._states.state.index
            # A new leader commits an entry, but may know that it leads only a moment later.
            await asyncio.sleep(STEP_S)
            await self.step()
            if not self._due_ms:
                await self._states.changed(index)

    async def step(self) -> None:
        """Resolve a few of the names that are due, and propose the changes, if there are any."""
        state = self._states.state
        if not self._leads():  # old answers must not replace those of another leader
            self._inputs = ()
            self._due_ms = {}
            self._answers = {}
            return
        inputs = (state.jobs, state.nodes, state.settings, state.lookups)
        is_changed = not are_same(inputs, self._inputs)
        self._inputs = inputs
        if is_changed:
            self._due_ms = {name: self._due_ms.get(name, 0) for name in queries(state)}
            self._answers = {n: found for n, found in self._answers.items() if n in self._due_ms}
        if not (await self._resolve_due() or is_changed):
            return
        found = changes(self._states.state, self._answers)
        if lookups := tuple(itertools.islice(found, CHANGES_PER_STEP_MAX)):
            self._inputs = ()  # look again, in case this fails
            with contextlib.suppress(Unavailable, OutcomeUnknown):
                await self._propose(RecordLookups(lookups), actor="leader")

    async def _resolve_due(self) -> bool:
        """Resolve the names that have waited longest, and return True if an answer has changed."""
        now_ms = self._clock.monotonic_ms()
        is_changed = False
        due = [name for name, at_ms in self._due_ms.items() if at_ms <= now_ms]
        names = sorted(due, key=self._due_ms.__getitem__)[:QUERIES_PER_STEP_MAX]
        answers = await asyncio.gather(*map(self._resolve, names))
        for name, found in zip(names, answers, strict=True):
            self._due_ms[name] = self._clock.monotonic_ms() + REFRESH_MS
            if found is not None and found != self._answers.get(name):
                self._answers[name] = found
                is_changed = True
        return is_changed
