"""Writes through the API that no command tells the cluster of: refusals, and what a node does by itself.

They go into the log together, in a command that does nothing else. So every node knows them, and whoever
sends a million of them costs the cluster a small entry now and then.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable

import msgspec

from cube.asyncutil.timeouts import within
from cube.cluster.proposer import ProposeWithId, propose_surely
from cube.model.commands import Noop
from cube.model.ids import CommandId, NodeId
from cube.model.security.audit import AuditNote
from cube.ports.clock import Clock
from cube.statemachine.handlers.audit import REFUSED

WINDOW_MS = 60_000
# In a window, one by one; the rest is counted. What was refused has a small part of its own: nobody hides
# what they did behind it, or drives the history of a large cluster out of its nodes' memory.
OF_ACTOR_MAX = 20
NOTES_MAX = 60  # of all actors: some 20 KB of the log
REFUSED_OF_ACTOR_MAX = 5  # strangers are one actor
REFUSED_MAX = 20
ACTORS_MAX = 1_000  # of whom something is counted: as many as there are tokens, or nearly
TOGETHER_S = 2.0  # what comes within it is one entry
LOOK_S = 10.0  # between looks at what is counted


def _is_same(one: AuditNote, other: AuditNote) -> bool:
    """The same request again."""
    return msgspec.structs.replace(one, request_id=other.request_id, more=other.more) == other


class AuditNotes:
    """From note() to the log. One owner: the event loop."""

    def __init__(self, node_id: NodeId, clock: Clock, new_id: Callable[[], str]) -> None:
        self._node_id = node_id
        self._clock = clock
        self._new_id = new_id
        self._since_ms = 0
        self._done: Counter[str] = Counter()  # told in this window, by actor
        self._refused: Counter[str] = Counter()
        self._counted: Counter[str] = Counter()  # since their last note
        self._waiting: list[AuditNote] = []  # NOTES_MAX at most
        self._wake = asyncio.Event()

    def note(self, note: AuditNote) -> bool:
        """The cluster will know, as soon as it can. False: it will know that there were more."""
        self._turn()
        actor = note.actor
        for at, waiting in enumerate(self._waiting):
            if _is_same(waiting, note):  # a program that tries again and again
                self._waiting[at] = msgspec.structs.replace(waiting, more=waiting.more + 1)
                return False
        told, of_actor_max, notes_max = self._done, OF_ACTOR_MAX, NOTES_MAX
        if note.outcome == REFUSED:
            told, of_actor_max, notes_max = self._refused, REFUSED_OF_ACTOR_MAX, REFUSED_MAX
        if told[actor] >= of_actor_max or max(told.total(), len(self._waiting)) >= notes_max:
            if actor in self._counted or len(self._counted) < ACTORS_MAX:
                self._counted[actor] += 1
            return False
        told[actor] += 1
        self._waiting.append(msgspec.structs.replace(note, more=self._counted.pop(actor, 0)))
        self._wake.set()
        return True

    def _turn(self) -> None:
        now_ms = self._clock.monotonic_ms()
        if now_ms - self._since_ms >= WINDOW_MS:
            self._since_ms = now_ms
            self._done.clear()
            self._refused.clear()

    def _tell_numbers(self) -> None:
        """Of those who have not come again to tell them with."""
        self._turn()
        if self._done or self._refused:
            return
        for actor, more in self._counted.most_common(NOTES_MAX - len(self._waiting)):
            del self._counted[actor]
            self._refused[actor] += 1
            self._waiting.append(
                AuditNote(actor=actor, node_id=self._node_id, outcome="counted", more=more)
            )

    async def run(self, propose: ProposeWithId) -> None:
        """For ever. What waits when the agent ends is in this node's own log only."""
        while True:
            if await within(LOOK_S, self._wake.wait()):
                await asyncio.sleep(TOGETHER_S)
            else:
                self._tell_numbers()
            self._wake.clear()
            if self._waiting:
                notes, self._waiting = tuple(self._waiting), []
                await self._tell(notes, propose)

    async def _tell(self, notes: tuple[AuditNote, ...], propose: ProposeWithId) -> None:
        await propose_surely(
            lambda command_id: propose(Noop(), actor="node", command_id=command_id, notes=notes),
            CommandId(self._new_id()), TOGETHER_S, f"audit_waits notes={len(notes)}",
        )  # fmt: skip
