"""Typed commands in, outcomes out."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Protocol

from cube.asyncutil.timeouts import within
from cube.cluster.state_feed import AppliedEntry
from cube.model.commands import Body, Command
from cube.model.encoding.codec import encode_command
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.ids import CommandId
from cube.model.outcome import Rejected, RejectReason
from cube.model.security.audit import AuditNote
from cube.ports.clock import Clock
from cube.ports.cluster import Proposed
from cube.ports.log import ENTRY_BYTES_MAX, Log, LogStatus, LogStopped

PROPOSALS_MAX = 1_024  # in flight from this node: above it the log is stuck, and memory is not
RETRY_PAUSE_MS = 50  # when no change of leadership tells us sooner
ATTEMPT_MS_MIN = 100  # what is left of the deadline must be worth a round trip

_log = logging.getLogger(__name__)


class Propose(Protocol):
    """Proposer.propose, as most need it."""

    async def __call__(self, body: Body, *, actor: str = "") -> Proposed: ...


class ProposeWithId(Protocol):
    """The same, of those who repeat a command until its outcome is known."""

    async def __call__(
        self,
        body: Body,
        *,
        actor: str = "",
        command_id: CommandId | None = None,
        notes: tuple[AuditNote, ...] = (),
    ) -> Proposed: ...


class Proposer:
    """Proposes, and proposes again with the same command_id as soon as a leader is known, until
    `write_timeout_ms`: a lost leader costs its caller time, never a doubled command."""

    def __init__(
        self,
        log: Log,
        clock: Clock,
        write_timeout_ms: int,
        new_command_id: Callable[[], str],
        usable: Callable[[Body], Body | str] = lambda body: body,
        on_committed: Callable[[float], None] = lambda _seconds: None,
    ) -> None:
        """`usable`: see model.levels. `on_committed`: how long each took."""
        self._on_committed = on_committed
        self._usable = usable
        self._log = log
        self._clock = clock
        self._write_timeout_ms = write_timeout_ms
        self._new_command_id = new_command_id
        self._in_flight = 0
        self._leadership = asyncio.Event()

    def on_log_status(self, _status: LogStatus) -> None:
        """A leader came or went: waiting proposals try again at once."""
        event, self._leadership = self._leadership, asyncio.Event()
        event.set()

    async def propose(
        self,
        body: Body,
        *,
        actor: str = "",
        command_id: CommandId | None = None,
        digest: str = "",
        timeout_ms: int | None = None,
        notes: tuple[AuditNote, ...] = (),
    ) -> Proposed:
        """See ports.cluster.Cluster.propose."""
        usable = self._usable(body)
        if isinstance(usable, str):
            return Proposed(Rejected(RejectReason.REFUSED, usable), 0)
        id_ = command_id or CommandId(self._new_command_id())
        data = encode_command(Command(id_, usable, actor, digest, notes))
        if len(data) > ENTRY_BYTES_MAX:
            refusal = Rejected(
                RejectReason.LIMIT, f"{len(data)} bytes, above the {ENTRY_BYTES_MAX} of one entry"
            )
            return Proposed(refusal, 0)
        if self._in_flight >= PROPOSALS_MAX:
            raise Unavailable(f"this node already has {PROPOSALS_MAX} waiting writes; try again")
        self._in_flight += 1
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        try:
            deadline_ms = self._clock.monotonic_ms() + (timeout_ms or self._write_timeout_ms)
            done = await self._until(deadline_ms, data)
            self._on_committed(loop.time() - began_s)
            return done
        finally:
            self._in_flight -= 1

    async def _until(self, deadline_ms: int, data: bytes) -> Proposed:
        unknown: OutcomeUnknown | None = None
        while True:
            leadership = self._leadership
            left_ms = deadline_ms - self._clock.monotonic_ms()
            try:
                committed = await self._log.propose(data, max(left_ms, ATTEMPT_MS_MIN))
            except LogStopped as error:  # whoever asks another node now loses no time
                raise (unknown or error) from None
            except OutcomeUnknown as error:
                unknown = error
                failure: OutcomeUnknown | Unavailable = error
            except Unavailable as error:
                failure = unknown or error
            else:
                applied = committed.result
                assert isinstance(applied, AppliedEntry)
                return Proposed(applied.outcome, applied.index)
            left_ms = deadline_ms - self._clock.monotonic_ms()
            if left_ms < ATTEMPT_MS_MIN:
                raise failure
            await within(min(RETRY_PAUSE_MS, left_ms) / 1000, leadership.wait())


async def propose_surely(
    propose: Callable[[CommandId], Awaitable[Proposed]],
    command_id: CommandId,
    retry_s: float,
    waits: str,
) -> Proposed:
    """The command is in the log once, however often it takes. For what nobody waits for: `waits` is
    what the node's log says meanwhile."""
    while True:
        try:
            return await propose(command_id)
        except (Unavailable, OutcomeUnknown) as error:
            _log.info("%s cause=%s", waits, error)
            await asyncio.sleep(retry_s)
