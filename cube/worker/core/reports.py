"""Decide which task reports to send, by comparing local tasks with the cluster state.

One batch is in flight at a time, and waiting reports are merged. A task is reported at most 30
times a minute, except for its final state. A task in a crash loop waits up to a second, so that its
report can be batched with others.
"""

from collections.abc import Callable

import msgspec

from cube.model.backoff import doubling_ms
from cube.model.cluster import MESSAGE_CHARS_MAX
from cube.model.commands import REPORTS_MAX, TaskReport
from cube.model.ids import TaskId
from cube.model.lifecycle import ENDED, Desired, Health, TaskState, may_move
from cube.model.task import Task
from cube.worker.core.instructions import Report
from cube.worker.core.local_task import LocalTask
from cube.worker.core.settings import WorkerSettings

MINUTE_MS = 60_000
# number of in-place restarts within the restart policy's window at which a task is considered to be
# in a crash loop
LOOP_RESTARTS = 2
BATCH_CHARS_MAX = 100_000  # of messages, so that a batch fits in one log entry


class ReportQueue:
    """A queue of task reports. One batch is in flight at a time, and waiting reports are merged.

    If a task changes faster than the rate limit allows, only its latest status is sent.
    """

    def __init__(self, settings: WorkerSettings) -> None:
        # log index of the newest cluster state against which the tasks were compared
        self.state_index = 0
        self._settings = settings
        self._dirty: dict[TaskId, None] = {}  # ordered set of the tasks to check
        self._token = 0  # token of the batch of reports being sent, or 0 if there is none
        self._sent: tuple[TaskReport, ...] = ()
        self._failures = 0
        self._due_ms: int | None = None
        self._only_crash_loops = False  # whether all due reports are for tasks in crash loops

    def mark(self, task_id: TaskId) -> None:
        """Mark the task as possibly needing a report.

        Either its local status or its record in the cluster state may have changed.
        """
        self._dirty[task_id] = None

    def collect(
        self, locals_: dict[TaskId, LocalTask], now_ms: int, new_token: Callable[[], int]
    ) -> Report | None:
        """Return the next batch of reports if one is due.

        The caller must pass the result of sending the batch to on_reported() or on_failed().
        """
        if self._token or not self._dirty:
            return None
        if self._due_ms is None or self._only_crash_loops:
            due = self._due_reports(locals_, now_ms)
            if not due:
                self._due_ms = None
                self._only_crash_loops = False
                return None
            self._set_due(locals_, due, now_ms)
        if self._due_ms is not None and now_ms < self._due_ms:
            return None
        self._due_ms = None
        self._only_crash_loops = False
        reports = self._due_reports(locals_, now_ms)
        if not reports:
            return None
        self._token = new_token()
        self._sent = tuple(reports)
        return Report(self._token, self._sent)

    def _set_due(
        self, locals_: dict[TaskId, LocalTask], due: list[TaskReport], now_ms: int
    ) -> None:
        loops = all(_in_crash_loop(locals_[report.task_id], now_ms) for report in due)
        if loops and self._due_ms is not None:
            return  # the batching delay has already started
        wait_ms = self._settings.loop_delay_ms if loops else self._settings.report_delay_ms
        due_ms = now_ms + wait_ms
        self._due_ms = due_ms if self._due_ms is None else min(self._due_ms, due_ms)
        self._only_crash_loops = loops

    def _due_reports(self, locals_: dict[TaskId, LocalTask], now_ms: int) -> list[TaskReport]:
        """Return as many of the due reports as fit in one batch.

        Tasks that have nothing to report are removed from the set of tasks to check.
        """
        reports: list[TaskReport] = []
        chars = 0
        for task_id in list(self._dirty):
            local = locals_.get(task_id)
            if local is None or not _needs_report(local, self.state_index):
                del self._dirty[task_id]
            elif _earliest_send_ms(local, self._settings, now_ms) <= now_ms:
                report = local.report
                reports.append(report)
                chars += len(report.message) + len(report.cause)
                if len(reports) == REPORTS_MAX or chars >= BATCH_CHARS_MAX:
                    break
        return reports

    def next_due_ms(self, locals_: dict[TaskId, LocalTask], now_ms: int) -> int | None:
        if self._token or not self._dirty:
            return None
        if self._due_ms is not None:
            return self._due_ms
        waits = [
            _earliest_send_ms(local, self._settings, now_ms)
            for task_id in self._dirty
            if (local := locals_.get(task_id)) is not None
        ]
        return min(waits, default=None)

    def on_reported(
        self, locals_: dict[TaskId, LocalTask], token: int, index: int, now_ms: int
    ) -> None:
        if token != self._token:
            return
        self._token = self._failures = 0
        for report in self._sent:
            local = locals_.get(report.task_id)
            if local is None:
                continue
            local.acknowledged = report
            local.acknowledged_index = index
            local.again_tries += 1
            local.again_ms = now_ms + doubling_ms(
                local.again_tries,
                self._settings.report_again_ms,
                self._settings.report_again_ms_max,
            )
            local.reports_ms = [at for at in local.reports_ms if at > now_ms - MINUTE_MS]
            local.reports_ms.append(now_ms)
            self.mark(report.task_id)

    def on_failed(self, token: int, now_ms: int) -> None:
        if token != self._token:
            return
        self._token = 0
        self._failures += 1
        self._due_ms = now_ms + doubling_ms(
            self._failures, self._settings.report_retry_ms, self._settings.report_retry_ms_max
        )


def _needs_report(local: LocalTask, state_index: int) -> bool:
    """Return True if the task's status differs from the cluster state and a report would be accepted."""
    task = local.task
    if task is None or task.released:
        return False
    _shorten(local)
    if is_reflected(task, local.report):
        local.again_tries = 0
        if local.report == local.acknowledged:
            return False
    return _is_valid_transition(task, local, state_index)


def _shorten(local: LocalTask) -> None:
    if len(local.view.message) > MESSAGE_CHARS_MAX:
        message = local.view.message[: MESSAGE_CHARS_MAX - 1] + "…"
        cause = local.view.cause[:MESSAGE_CHARS_MAX]
        local.view = msgspec.structs.replace(local.view, message=message, cause=cause)


def is_reflected(task: Task, view: TaskReport) -> bool:
    """Return True if the cluster state already reflects the significant fields of the report.

    Reason and message are not compared here; the caller compares them with the last report.
    """
    if (task.state, task.attempt) != (view.state, view.attempt):
        return False
    if task.state in ENDED:
        return task.released or not view.released
    if view.image_digest and task.image_digest != view.image_digest:
        return False
    has_checks = task.health is not Health.NONE or view.image_checked
    if has_checks and task.health is not view.health:
        return False
    is_same = task.handle == view.handle and task.closed_port == view.closed_port
    return task.state is not TaskState.RUNNING or is_same


def _is_valid_transition(task: Task, local: LocalTask, state_index: int) -> bool:
    """Return True if the task's report is a valid state transition.

    The starting point is the task's record in the cluster state, or the last report if the record
    does not reflect it yet. If it is too late to reject the task, the rejection is changed into a
    failure.
    """
    state = task.state
    attempt = task.attempt
    last_report = local.acknowledged
    is_ahead = state_index < local.acknowledged_index
    if is_ahead and may_move(state, attempt, last_report.state, last_report.attempt):
        state = last_report.state
        attempt = last_report.attempt
    view = local.report
    if (state, attempt) == (view.state, view.attempt):
        return True
    if may_move(state, attempt, view.state, view.attempt):
        return not _revives_replaced_task(task, view)
    if view.state is TaskState.REJECTED and may_move(
        state, attempt, TaskState.FAILED, view.attempt
    ):
        local.end = TaskState.FAILED
        local.view = msgspec.structs.replace(local.view, state=TaskState.FAILED)
        local.override = local.override and msgspec.structs.replace(view, state=TaskState.FAILED)
        return True
    return False


def _revives_replaced_task(task: Task, report: TaskReport) -> bool:
    """Return True if the report would revive a lost task that has since been replaced."""
    return (
        task.state is TaskState.LOST
        and task.desired is not Desired.RUN
        and not _is_real_end(report.state)
    )


def _is_real_end(state: TaskState) -> bool:
    return state in ENDED and state is not TaskState.LOST


def _in_crash_loop(local: LocalTask, now_ms: int) -> bool:
    """Return True if the task is in a crash loop. Reports for such tasks are delayed and batched.

    The first failures are reported immediately. A task that has run for a minute without changes is
    not in a crash loop.
    """
    if local.task is None or not local.is_wanted or local.view.state is TaskState.COMPLETED:
        return False
    if not local.reports_ms or local.reports_ms[-1] <= now_ms - MINUTE_MS:
        return False
    return local.task.reschedules > 0 or len(local.restarts_ms) >= LOOP_RESTARTS


def _earliest_send_ms(local: LocalTask, settings: WorkerSettings, now_ms: int) -> int:
    """Return the earliest time at which the task's report may be sent.

    A report may be sent immediately, unless it repeats the previous report or the task has reached
    its rate limit.
    """
    if local.report == local.acknowledged:
        return local.again_ms
    if local.report.state in ENDED or len(local.reports_ms) < settings.reports_per_minute_max:
        return now_ms
    return local.reports_ms[-settings.reports_per_minute_max] + MINUTE_MS
