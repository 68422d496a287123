"""Write an audit record to the replicated log for each exec command run in this node's tasks.

A record identifies the caller and the command. Records are written in the background and never
delay the command.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable

import msgspec

from cube.asyncutil.timeouts import within
from cube.cluster.proposer import ProposeWithId, propose_until_committed
from cube.model.commands import NoteExec
from cube.model.ids import CommandId, TaskId
from cube.model.outcome import Rejected
from cube.model.sessions import CALLER_CHARS_MAX, ExecCaller, ExecOrder, one_line, program_of
from cube.model.task import Task
from cube.ports.clock import Clock

WINDOW_MS = 60_000
# number of exec commands recorded individually for each task in one time window; any further
# commands are only counted
NOTES_PER_TASK_MAX = 6
# maximum number of audit records per time window for the whole node, in case a script runs exec in
# many tasks
NOTES_MAX = 60
# maximum number of audit records to queue while there is no quorum; further exec commands are only
# counted
WAITING_MAX = 256
TASKS_MAX = 1_000  # maximum number of tasks with exec counters; a node rarely runs this many
# how often to check whether any counts of unrecorded exec commands are due to be written
FLUSH_INTERVAL_S = 5.0
RETRY_S = 1.0  # This delay can be short, because propose() has already waited for a leader.

_log = logging.getLogger(__name__)


class _Window(msgspec.Struct):
    """The time window used to rate-limit the audit records of one task.

    `counted` is the number of exec commands that have gone unrecorded since the task's last audit
    record.
    """

    since_ms: int
    about: NoteExec
    actor: str
    written: int = 0
    counted: int = 0


class ExecNote(msgspec.Struct, frozen=True):
    body: NoteExec
    actor: str


class ExecTally:
    """A rate limiter that decides which exec commands are audited and which are only counted.

    All times come from the monotonic clock.
    """

    def __init__(self) -> None:
        self._windows: dict[TaskId, _Window] = {}
        self._since_ms = 0
        self._written = 0

    def take(self, note: ExecNote, now_ms: int, *, has_capacity: bool) -> ExecNote | None:
        """Return the audit record to write now, or None if the exec command was only counted."""
        self._roll_window(now_ms)
        body = note.body
        window = self._windows.get(body.task_id)
        if window is None:
            window = _Window(now_ms, body, note.actor)
            self._windows[body.task_id] = window
            if len(self._windows) > TASKS_MAX:
                self._drop_oldest_window()
        if now_ms - window.since_ms >= WINDOW_MS:
            window.since_ms = now_ms
            window.written = 0
        window.about = body
        window.actor = note.actor
        if window.written >= NOTES_PER_TASK_MAX or self._written >= NOTES_MAX or not has_capacity:
            window.counted += 1
            return None
        window.written += 1
        self._written += 1
        more, window.counted = window.counted, 0
        return ExecNote(msgspec.structs.replace(body, more=more), note.actor)

    def due(self, now_ms: int) -> list[ExecNote]:
        """Close expired rate-limit windows, and return audit records for the suppressed commands.

        Each record counts the exec commands that were not logged for one task. Without it, the
        count would be lost if the task never ran another command.
        """
        self._roll_window(now_ms)
        notes: list[ExecNote] = []
        for task_id, window in list(self._windows.items()):
            if now_ms - window.since_ms < WINDOW_MS:
                continue
            if window.counted:
                if self._written >= NOTES_MAX:
                    continue  # try again in the next rate-limit window
                self._written += 1
                notes.append(_count_note(window))
            del self._windows[task_id]
        return notes

    def _roll_window(self, now_ms: int) -> None:
        if now_ms - self._since_ms >= WINDOW_MS:
            self._since_ms = now_ms
            self._written = 0

    def _drop_oldest_window(self) -> None:
        """Drop the oldest rate-limit window.

        Its count of unrecorded exec commands is written only to the node's local log.
        """
        task_id = next(iter(self._windows))
        window = self._windows.pop(task_id)
        if window.counted:
            _log.warning("exec_notes_dropped task_id=%s counted=%d", task_id, window.counted)


def _count_note(window: _Window) -> ExecNote:
    """Return an audit record that contains only the number of a task's unrecorded exec commands.

    The record does not identify a caller, because there may have been several callers.
    """
    about = msgspec.structs.replace(
        window.about,
        role="",
        name="",
        remote="",
        through="",
        program="",
        arguments=0,
        tty=False,
        more=window.counted,
    )
    return ExecNote(about, "")


class ExecAudit:
    """A queue that writes audit records of exec commands to the replicated log.

    The queue must be used only from the event loop.
    """

    def __init__(self, clock: Clock, new_id: Callable[[], str]) -> None:
        self._clock = clock
        self._new_id = new_id
        self._tally = ExecTally()
        self._waiting: deque[ExecNote] = deque()
        self._wake = asyncio.Event()

    def note(self, task: Task, order: ExecOrder, caller: ExecCaller) -> None:
        """Queue an audit record for an exec command.

        The record is written to the replicated log as soon as possible.
        """
        body = NoteExec(
            task_id=task.id,
            task=task.name,
            job=task.job,
            node_id=task.node_id,
            attempt=task.attempt,
            role=one_line(caller.role, CALLER_CHARS_MAX),
            name=one_line(caller.name, CALLER_CHARS_MAX),
            remote=one_line(caller.remote, CALLER_CHARS_MAX),
            through=one_line(caller.through, CALLER_CHARS_MAX),
            program=program_of(order),
            arguments=len(order.argv[1:]),
            tty=order.tty,
            begun_at_ms=self._clock.now_ms(),
        )
        has_capacity = len(self._waiting) < WAITING_MAX
        note = self._tally.take(
            ExecNote(body, caller.actor), self._clock.monotonic_ms(), has_capacity=has_capacity
        )
        if note is not None:
            self._waiting.append(note)
            self._wake.set()

    async def run(self, propose: ProposeWithId) -> None:
        """Write queued audit records until cancelled, then log how many were left unwritten."""
        try:
            while True:
                while self._waiting:
                    await self._propose_note(self._waiting[0], propose)
                    self._waiting.popleft()
                self._wake.clear()
                if not await within(FLUSH_INTERVAL_S, self._wake.wait()):
                    self._waiting.extend(self._tally.due(self._clock.monotonic_ms()))
        finally:
            if self._waiting:
                _log.warning("exec_notes_untold count=%d", len(self._waiting))

    async def _propose_note(self, note: ExecNote, propose: ProposeWithId) -> None:
        done = await propose_until_committed(
            lambda command_id: propose(note.body, actor=note.actor, command_id=command_id),
            CommandId(self._new_id()),
            RETRY_S,
            f"exec_note_waits task={note.body.task}",
        )
        if isinstance(done.outcome, Rejected):
            _log.error("exec_note_refused task=%s why=%s", note.body.task, done.outcome.message)
