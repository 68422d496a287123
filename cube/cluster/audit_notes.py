"""Audit records for rejected API writes and node-local actions.

These events produce no Raft command of their own, so the records are batched into no-op commands in
the Raft log, which replicates them to every node. Rate limits ensure that even a million requests
add only an occasional small entry to the log. The last use of each token is recorded likewise.
"""

import asyncio
from collections import Counter
from collections.abc import Callable

import msgspec

from cube.asyncutil.timeouts import within
from cube.cluster.proposer import ProposeWithId, propose_until_committed
from cube.model.commands import Noop, NoteTokenUse
from cube.model.ids import CommandId, NodeId
from cube.model.security.audit import AuditNote
from cube.model.security.trust import TOKEN_USE_STEP_MS
from cube.ports.clock import Clock
from cube.statemachine.handlers.audit import REFUSED

WINDOW_MS = 60_000
# Limits on the number of audit notes per time window. Requests beyond a limit are counted but not
# recorded individually. Rejected requests have a small separate quota, so that a flood of them
# cannot hide real actions or evict a large cluster's history from memory.
NOTES_PER_ACTOR_MAX = 20
NOTES_MAX = 60  # limit for all actors combined; this many notes take about 20 KB in the Raft log
REFUSED_PER_ACTOR_MAX = 5  # all unauthenticated clients count as one actor
REFUSED_MAX = 20
# maximum number of actors whose requests are counted, which is roughly the number of tokens
ACTORS_MAX = 1_000
TOGETHER_S = 2.0  # audit notes that arrive within this interval are batched into one Raft log entry
# how often to check for suppressed requests that have not been reported yet
FLUSH_INTERVAL_S = 10.0


def _is_same(first: AuditNote, second: AuditNote) -> bool:
    """Return True if two audit notes describe repetitions of the same request."""
    return msgspec.structs.replace(first, request_id=second.request_id, more=second.more) == second


class AuditNotes:
    """A rate-limited queue of audit notes for the Raft log. Use it only from the event loop."""

    def __init__(self, node_id: NodeId, clock: Clock, new_id: Callable[[], str]) -> None:
        self._node_id = node_id
        self._clock = clock
        self._new_id = new_id
        self._since_ms = 0
        # number of audit notes recorded for each actor in the current time window
        self._done: Counter[str] = Counter()
        self._refused: Counter[str] = Counter()
        # number of requests suppressed for each actor since that actor's last audit note
        self._suppressed: Counter[str] = Counter()
        self._waiting: list[AuditNote] = []  # holds at most NOTES_MAX audit notes
        # when each token's use was last queued, on the monotonic clock, and the uses that wait
        self._used_at_ms: dict[str, int] = {}
        self._used: set[str] = set()
        self._wake = asyncio.Event()

    def note_use(self, token_id: str) -> None:
        """Queue a report that a valid token was used, unless this node has lately made one."""
        now_ms = self._clock.monotonic_ms()
        since_ms = now_ms - TOKEN_USE_STEP_MS
        if self._used_at_ms.get(token_id, since_ms) > since_ms:
            return
        recent = {id_: at_ms for id_, at_ms in self._used_at_ms.items() if at_ms > since_ms}
        self._used_at_ms = recent | {token_id: now_ms}
        self._used.add(token_id)
        self._wake.set()

    def note(self, note: AuditNote) -> bool:
        """Queue an audit note for the Raft log and return True.

        If the note duplicates a queued note or exceeds a rate limit, count it without queuing it
        and return False.
        """
        self._advance_window()
        actor = note.actor
        for index, waiting in enumerate(self._waiting):
            if _is_same(waiting, note):  # the client is retrying the same request
                self._waiting[index] = msgspec.structs.replace(waiting, more=waiting.more + 1)
                return False
        recorded = self._done
        per_actor_max = NOTES_PER_ACTOR_MAX
        notes_max = NOTES_MAX
        if note.outcome == REFUSED:
            recorded = self._refused
            per_actor_max = REFUSED_PER_ACTOR_MAX
            notes_max = REFUSED_MAX
        if (
            recorded[actor] >= per_actor_max
            or max(recorded.total(), len(self._waiting)) >= notes_max
        ):
            if actor in self._suppressed or len(self._suppressed) < ACTORS_MAX:
                self._suppressed[actor] += 1
            return False
        recorded[actor] += 1
        self._waiting.append(msgspec.structs.replace(note, more=self._suppressed.pop(actor, 0)))
        self._wake.set()
        return True

    def _advance_window(self) -> None:
        now_ms = self._clock.monotonic_ms()
        if now_ms - self._since_ms >= WINDOW_MS:
            self._since_ms = now_ms
            self._done.clear()
            self._refused.clear()

    def _flush_counts(self) -> None:
        """Queue notes that report the number of suppressed requests not yet covered by another note."""
        self._advance_window()
        if self._done or self._refused:
            return
        for actor, more in self._suppressed.most_common(NOTES_MAX - len(self._waiting)):
            del self._suppressed[actor]
            self._refused[actor] += 1
            self._waiting.append(
                AuditNote(actor=actor, node_id=self._node_id, outcome="counted", more=more)
            )

    async def run(self, propose: ProposeWithId) -> None:
        """Submit queued audit notes to the Raft log in an endless loop.

        Notes that are still queued when the agent exits appear only in this node's local log.
        """
        while True:
            if await within(FLUSH_INTERVAL_S, self._wake.wait()):
                await asyncio.sleep(TOGETHER_S)
            else:
                self._flush_counts()
            self._wake.clear()
            if self._waiting:
                notes = tuple(self._waiting)
                self._waiting = []
                await self._propose_notes(notes, propose)
            if self._used:
                await self._propose_uses(propose)

    async def _propose_uses(self, propose: ProposeWithId) -> None:
        body = NoteTokenUse(tuple(sorted(self._used)))
        self._used = set()
        await propose_until_committed(
            lambda command_id: propose(body, actor="node", command_id=command_id),
            CommandId(self._new_id()),
            TOGETHER_S,
            f"token_use_waits tokens={len(body.ids)}",
        )

    async def _propose_notes(self, notes: tuple[AuditNote, ...], propose: ProposeWithId) -> None:
        await propose_until_committed(
            lambda command_id: propose(Noop(), actor="node", command_id=command_id, notes=notes),
            CommandId(self._new_id()),
            TOGETHER_S,
            f"audit_waits notes={len(notes)}",
        )
