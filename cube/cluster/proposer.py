"""Propose typed commands to the log and return their outcomes."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Protocol

from cube.asyncutil.timeouts import within
from cube.cluster.state_feed import AppliedEntry
from cube.model.commands import Body, Command, SubmitJob
from cube.model.encoding.codec import compress_command, encode_command
from cube.model.errors import OutcomeUnknown, Unavailable
from cube.model.ids import CommandId
from cube.model.job import PLAIN_JOB_BYTES_MAX
from cube.model.outcome import Rejected, RejectReason
from cube.model.security.audit import AuditNote
from cube.ports.clock import Clock
from cube.ports.cluster import Proposed
from cube.ports.log import ENTRY_BYTES_MAX, Log, LogStatus, LogStopped

# Maximum number of proposals in flight from this node. This limit bounds memory use when the log
# cannot make progress.
PROPOSALS_MAX = 1_024
RETRY_PAUSE_MS = 50  # pause between retries, which ends early if the leader changes
ATTEMPT_MS_MIN = 100  # do not retry if too little time is left for a round trip

_log = logging.getLogger(__name__)


class Propose(Protocol):
    """The subset of Proposer.propose's signature that most callers need."""

    async def __call__(self, body: Body, *, actor: str = "") -> Proposed: ...


class ProposeWithId(Protocol):
    """A variant of Propose for callers that retry a command until its outcome is known."""

    async def __call__(
        self,
        body: Body,
        *,
        actor: str = "",
        command_id: CommandId | None = None,
        notes: tuple[AuditNote, ...] = (),
    ) -> Proposed: ...


class Proposer:
    """A client of the log that proposes commands and retries them across leader changes.

    A command is retried with the same command_id as soon as a leader is known, for up to
    `write_timeout_ms`. Losing a leader delays the caller but never applies a command twice.
    """

    def __init__(
        self,
        *,
        log: Log,
        clock: Clock,
        write_timeout_ms: int,
        new_command_id: Callable[[], str],
        usable: Callable[[Body], Body | str] = lambda body: body,
        on_committed: Callable[[float], None] = lambda _seconds: None,
    ) -> None:
        """Create the proposer.

        `usable` adapts a command to the cluster's feature level (see model.levels). `on_committed`
        receives the duration of each proposal in seconds.
        """
        self._on_committed = on_committed
        self._usable = usable
        self._log = log
        self._clock = clock
        self._write_timeout_ms = write_timeout_ms
        self._new_command_id = new_command_id
        self._in_flight = 0
        self._leadership = asyncio.Event()

    def on_log_status(self, _status: LogStatus) -> None:
        """Wake waiting proposals so that they retry immediately after a leadership change."""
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
        """Propose a command and return its outcome. See ports.cluster.Cluster.propose."""
        usable = self._usable(body)
        if isinstance(usable, str):
            return Proposed(Rejected(RejectReason.REFUSED, usable), 0)
        id_ = command_id or CommandId(self._new_command_id())
        data = encode_command(Command(id_, usable, actor, digest, notes))
        if isinstance(usable, SubmitJob) and len(data) > 2 * PLAIN_JOB_BYTES_MAX:
            data = await asyncio.to_thread(compress_command, data)
        if len(data) > ENTRY_BYTES_MAX:
            rejection = Rejected(
                RejectReason.LIMIT,
                f"{len(data)} bytes exceeds the limit of {ENTRY_BYTES_MAX} for a log entry",
            )
            return Proposed(rejection, 0)
        if self._in_flight >= PROPOSALS_MAX:
            raise Unavailable(f"this node already has {PROPOSALS_MAX} pending writes; try again")
        self._in_flight += 1
        loop = asyncio.get_running_loop()
        started_s = loop.time()
        try:
            deadline_ms = self._clock.monotonic_ms() + (timeout_ms or self._write_timeout_ms)
            done = await self._propose_until(deadline_ms, data)
            self._on_committed(loop.time() - started_s)
            return done
        finally:
            self._in_flight -= 1

    async def _propose_until(self, deadline_ms: int, data: bytes) -> Proposed:
        unknown: OutcomeUnknown | None = None
        while True:
            leadership = self._leadership
            left_ms = deadline_ms - self._clock.monotonic_ms()
            try:
                committed = await self._log.propose(data, max(left_ms, ATTEMPT_MS_MIN))
            except LogStopped as error:  # fail fast so that the caller can try another node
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


async def propose_until_committed(
    propose: Callable[[CommandId], Awaitable[Proposed]],
    command_id: CommandId,
    retry_s: float,
    log_event: str,
) -> Proposed:
    """Retry a proposal indefinitely until it is committed.

    Retries never cause the command to be committed twice. Use this for background work that has no
    waiting caller. `log_event` is the event name that is logged after each failed attempt.
    """
    while True:
        try:
            return await propose(command_id)
        except (Unavailable, OutcomeUnknown) as error:
            _log.info("%s cause=%s", log_event, error)
            await asyncio.sleep(retry_s)
