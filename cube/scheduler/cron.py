"""Pure functions that decide when a cron job is due and what action to take.

The inputs are the schedule, the earlier decisions and the current time.

Schedules behave as in Debian's cron. A job with a fixed time of day runs once a day, even when
daylight saving time starts or ends. If its time is skipped, the job runs at the next valid minute;
if its time is repeated, the job runs only once. A job that runs every few minutes or every hour
follows elapsed time.
"""

import datetime
import zoneinfo
from collections.abc import Iterable, Iterator, Sequence
from typing import assert_never

import msgspec
from cronsim import CronSim

from cube.model.cluster import ClusterState, Job
from cube.model.commands import RunEnd, RunStep
from cube.model.cron_runs import DUE_COUNTED_MAX, RUNS_ACTIVE_MAX, Run, RunStatus, schedule_id
from cube.model.diagnostics.explain import Explanation, ExplanationKind, Reason
from cube.model.ids import JobId
from cube.model.job import CronSpec, Overlap
from cube.model.lifecycle import TaskState
from cube.model.reasons import TaskReason
from cube.model.task import Task
from cube.model.units import format_duration
from cube.scheduler import dependencies
from cube.scheduler.restart import Next, slot_history

# As in Vixie cron, a larger clock jump is treated as a time correction rather than a daylight
# saving change.
EARLY_MS_MAX = 3 * 3_600_000
FAILED_NAMED_MAX = 5  # maximum number of task exit codes listed in the record of a failed run
_MINUTE_MS = 60_000
_QUARTER_S = 900  # today's time zones all change their clocks on a quarter hour
_UTC = datetime.UTC


class Decision(msgspec.Struct, frozen=True):
    """The scheduling decision for a cron job.

    `step` is the action that is due now. `wake_at_ms` is None if the job will never be due again.
    `problem` is set if the schedule cannot be evaluated on this node.
    """

    step: RunStep | None = None
    wake_at_ms: int | None = None
    problem: str = ""


NOTHING_DUE = Decision()


def decide(job: Job, now_ms: int, group: str = "") -> Decision:
    """Return the action that is due for a cron job or a group, and the time of the next check."""
    spec, cron = job.spec.cron_of(group), job.cron_of(group)
    if spec is None or cron is None or job.stopped or job.deleted:
        return NOTHING_DUE
    try:
        due = due_since(spec, cron.after_ms, now_ms)
        if not due.count:
            return Decision(wake_at_ms=due.next_ms)
    except KeyError, ValueError, OSError:
        return Decision(problem=f"unknown time zone on this node: {spec.timezone}")
    active = len(cron.active)
    blocked = active >= (1 if spec.overlap is Overlap.FORBID else RUNS_ACTIVE_MAX)
    step = RunStep(
        job.id,
        job.version,
        cron.after_ms,
        due.last_ms,
        not blocked,
        due.count - 1,
        due.before_last_ms,
        group,
    )
    return Decision(step, due.next_ms)


class Due(msgspec.Struct, frozen=True):
    """A summary of a schedule's due times within an interval.

    `count` is capped at DUE_COUNTED_MAX, but the last two times are exact. `next_ms` is the first
    due time after the interval, or None if there is none.
    """

    count: int = 0
    last_ms: int = 0
    before_last_ms: int = 0
    next_ms: int | None = None


def due_since(spec: CronSpec, after_ms: int, now_ms: int) -> Due:
    """Summarise the due times after `after_ms`, up to and including `now_ms`.

    Raise KeyError, ValueError or OSError if the time zone is unknown.
    """
    count = 0
    last_ms = 0
    before_last_ms = 0
    for at_ms in times_after(spec, after_ms):
        if at_ms > now_ms:
            return Due(count, last_ms, before_last_ms, at_ms)
        count, last_ms, before_last_ms = count + 1, at_ms, last_ms
        if count == DUE_COUNTED_MAX:
            return _search_last_due_times(spec, last_ms, before_last_ms, now_ms)
    return Due(count, last_ms, before_last_ms)


def _search_last_due_times(spec: CronSpec, from_ms: int, before_ms: int, now_ms: int) -> Due:
    """Find the last two due times up to `now_ms` by searching backwards in growing intervals.

    This avoids iterating over every minute of a long gap. `from_ms` and `before_ms` are the last
    two due times known so far.
    """
    back_ms = 2 * _MINUTE_MS
    while True:
        since_ms = max(from_ms - 1, now_ms - back_ms)
        times: list[int] = []
        next_ms = None
        for at_ms in times_after(spec, since_ms):
            if at_ms > now_ms:
                next_ms = at_ms
                break
            times = [*times[-1:], at_ms]
        if len(times) == 2 or since_ms < from_ms:
            return Due(DUE_COUNTED_MAX, times[-1], [before_ms, *times][-2], next_ms)
        back_ms *= 2


def next_due_ms(spec: CronSpec, after_ms: int) -> int | None:
    """Return the first due time after `after_ms`, or None if there is none within 50 years.

    Raises the same errors as due_since().
    """
    return next(times_after(spec, after_ms), None)


def next_run_ms(job: Job, group: str = "") -> int:
    """Return the time of the next run, or 0 if there is none or it cannot be computed.

    The result is in the past if the scheduler has not yet processed a run that is due.
    """
    spec, cron = job.spec.cron_of(group), job.cron_of(group)
    if spec is None or cron is None or job.stopped or job.deleted:
        return 0
    try:
        return next_due_ms(spec, cron.after_ms) or 0
    except KeyError, ValueError, OSError:
        return 0


class _ForwardCronSim(CronSim):
    """An iterator over a schedule's due times that cannot get stuck when the clocks change.

    cronsim 2.8 rounds local times down, and loops forever if that crosses a change of the clocks,
    as it does in Pacific/Chatham.
    """

    _reached_s = 0.0

    def advance_hour(self) -> bool:
        if self.dt.hour in self.hours:
            return False
        self.tick(_QUARTER_S - (self.dt.minute * 60 + self.dt.second) % _QUARTER_S)
        return True

    def tick(self, seconds: int = 1) -> None:
        super().tick(seconds)
        if self.dt.tzinfo is not None:
            while self.dt.timestamp() <= self._reached_s:
                super().tick(60)
            self._reached_s = self.dt.timestamp()


def times_after(spec: CronSpec, after_ms: int) -> Iterator[int]:
    """Yield the due times after `after_ms` in ascending order, without duplicates."""
    last_ms = after_ms
    start = datetime.datetime.fromtimestamp(after_ms // 1000, _UTC)
    for at in _ForwardCronSim(spec.schedule, start.astimezone(_zone(spec.timezone))):
        at_ms = int(at.timestamp()) * 1000
        # When the clocks go back, one hour occurs twice, and the cronsim library starts with times
        # from the first occurrence of that hour.
        if at_ms > last_ms:
            last_ms = at_ms
            yield at_ms


def local_time(spec: CronSpec, at_ms: int) -> str:
    """Format a time in the schedule's time zone, such as `2026-03-29 03:00 CEST`."""
    try:
        zone = _zone(spec.timezone)
    except KeyError, ValueError, OSError:
        zone = _UTC
    at = datetime.datetime.fromtimestamp(at_ms // 1000, _UTC).astimezone(zone)
    return at.strftime("%Y-%m-%d %H:%M %Z")


def _zone(name: str) -> datetime.tzinfo:
    return _UTC if name == "UTC" else zoneinfo.ZoneInfo(name)


def explain_schedule(job: Job, now_ms: int) -> Explanation:
    """Explain when the next run is due and, if the last run failed, why it failed."""
    groups = sorted(job.spec.groups)
    spec, cron = job.spec.cron, job.cron
    if spec is None or cron is None:
        return Explanation(
            job.name, groups[0], (), ExplanationKind.WAITING, "the job has no schedule"
        )
    decision = decide(job, now_ms)
    if decision.problem:
        summary = f"no run can start: {decision.problem}"
    elif decision.step is not None:
        summary = "a run is due now"
    elif decision.wake_at_ms is None:
        summary = f"{spec.schedule} will never match again"
    else:
        remaining = format_duration(max(0, decision.wake_at_ms - now_ms))
        summary = f"the next run is due in {remaining}, at {local_time(spec, decision.wake_at_ms)}"
    active = cron.active
    if active and spec.overlap is Overlap.FORBID:
        summary += f"; it will be skipped if run {active[0].run} is still active (overlap: forbid)"
    reasons = []
    last = next((run for run in reversed(cron.runs) if run.job_id and not run.active), None)
    if last is not None and last.status is RunStatus.FAILED:
        ago = format_duration(max(0, now_ms - last.finished_at_ms))
        reasons.append(
            Reason(
                "run_failed",
                f"run {last.run} failed {ago} ago: {last.message or 'no task ran'}",
            )
        )
    latest_run = cron.runs[-1] if cron.runs else None
    if latest_run is not None and not latest_run.job_id:
        subject = (
            f"{latest_run.count} scheduled runs were"
            if latest_run.count > 1
            else "the last scheduled run was"
        )
        reasons.append(
            Reason(
                f"run_{latest_run.status}",
                f"{subject} {latest_run.status}: {latest_run.message}",
            )
        )
    return Explanation(job.name, groups[0], (), ExplanationKind.WAITING, summary, tuple(reasons))


def jobs_that_ran_early(jobs: Iterable[Job], now_ms: int) -> tuple[JobId, ...]:
    """Return the schedules that must not repeat their last run when the clock goes back to `now_ms`.

    As in Vixie cron, a run that happened up to a few hours early still counts. However, the run
    does not count if it was early by more than the job's interval, because the job would otherwise
    pause for too long.
    """
    early_jobs = []
    schedules = [(job, cron) for job in jobs for cron in job.crons]
    for job, cron in schedules:
        spec = job.spec.cron_of(cron.group)
        if spec is None or job.deleted or cron.after_ms <= now_ms:
            continue
        if not any(run.run and run.scheduled_at_ms == cron.after_ms for run in cron.runs):
            continue
        try:
            next_ms = next_due_ms(spec, cron.after_ms)
        except KeyError, ValueError, OSError:
            continue
        early_ms = cron.after_ms - now_ms
        if early_ms <= EARLY_MS_MAX and (next_ms is None or early_ms <= next_ms - cron.after_ms):
            early_jobs.append(schedule_id(job.id, cron.group))
    return tuple(early_jobs)


# Runs of cron jobs


def waits_for(state: ClusterState, run: Job) -> str:
    """Return the reason why the cron run's tasks cannot be placed yet, or "" if they can.

    A run waits while an earlier run is still stopping, including a run of a removed job with the
    same name.
    """
    parent = state.jobs.get(run.parent)
    if parent is None or (cron := parent.cron_of(run.scheduled_group)) is None:
        return ""
    for earlier in cron.runs:
        if earlier.active and earlier.run < run.run and earlier.status is RunStatus.STOPPED:
            ids = state.ids_of_job(earlier.job_id)
            if any(not state.tasks[task_id].ended for task_id in ids):
                return f"run {earlier.run} is still stopping"
    spec = parent.spec.cron_of(cron.group)
    if spec is None or spec.overlap is Overlap.ALLOW:
        return ""
    for job_id in state.removed.get(run.name, ()):
        if state.jobs[job_id].parent and any(
            not state.tasks[task_id].ended for task_id in state.ids_of_job(job_id)
        ):
            return f"run {state.jobs[job_id].run} of the removed job is still stopping"
    return ""


def record_of(state: ClusterState, run: Job) -> Run | None:
    """Return the run's entry in its parent's history, or None if the run is over."""
    parent = None if run.deleted else state.jobs.get(run.parent)
    cron = None if parent is None else parent.cron_of(run.scheduled_group)
    return None if cron is None else cron.active_run(run.id)


def end_of(state: ClusterState, run: Job, tasks: Sequence[Task], now_ms: int) -> RunEnd | None:
    """Return the result to record for a finished run, given all of its tasks.

    Return None if the run is not finished or its result is already recorded.
    """
    if record_of(state, run) is None or any(not task.ended for task in tasks):
        return None
    completed = failed = 0
    lines: list[str] = []
    given_up: set[str] = set()
    remaining: set[str] = set()
    for name, group in sorted(run.spec.groups.items()):
        slots: dict[int, list[Task]] = {}
        for task in tasks:
            if task.group == name:
                slots.setdefault(task.slot, []).append(task)
        for slot in range(group.count):
            past = slot_history(run, group, slots.get(slot, ()), state, now_ms)
            match past.verdict:
                case Next.DONE:
                    completed += 1
                case Next.OVER:
                    failed += 1
                    given_up.add(name)
                    if past.last is not None:
                        lines.append(describe_failure(past.last))
                case Next.PLACE | Next.WAIT:
                    remaining.add(name)
                case _:
                    assert_never(past.verdict)
    started = {task.group for task in tasks}
    if not run.stopped and remaining - (dependencies.blocked_groups(run.spec, given_up) - started):
        return None
    more = len(lines) - FAILED_NAMED_MAX
    details = lines[:FAILED_NAMED_MAX] + ([f"and {more} more"] if more > 0 else [])
    details += [f"{name}: never started" for name in sorted(remaining - started) if given_up]
    status = RunStatus.FAILED if failed else RunStatus.COMPLETED
    return RunEnd(run.id, status, completed, failed, ", ".join(details))


def describe_failure(task: Task) -> str:
    if task.state is TaskState.COMPLETED and task.desired_reason:
        return f"{task.name}: stopped ({task.desired_reason.replace('_', ' ')})"
    if task.state is not TaskState.FAILED:
        return f"{task.name}: {task.state}"
    if task.exit_code is None or task.reason == TaskReason.TIME_LIMIT:
        return f"{task.name}: {task.message or task.reason or 'failed'}"
    return f"{task.name}: exit code {task.exit_code}"
