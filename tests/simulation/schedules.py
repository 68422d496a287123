"""Checks that every scheduled run of a cron job is handled exactly once."""

from collections.abc import Callable

from cube.model.cluster import ClusterState, Job
from cube.model.commands import ApplyPlan, CorrectTime, Entry, StartJob, SubmitJob
from cube.model.ids import JobId
from tests.simulation.jobs import INTERVAL_MINUTES

MINUTE_MS = 60_000
LATE_MS = 5_000  # maximum delay before a due run is handled, as long as there is a leader


class Schedules:
    """A checker that compares every log entry with independently computed cron schedules.

    The interval of every simulated schedule is a whole number of minutes.
    """

    def __init__(self, fail: Callable[[str], None]) -> None:
        self.runs = 0  # number of runs started by a schedule
        self._fail = fail
        self._last_ms: dict[JobId, int] = {}  # for each job, the scheduled time of its latest run

    def on_entry(self, before: ClusterState, entry: Entry, after: ClusterState) -> None:
        for job in after.jobs.values():
            known = before.jobs.get(job.id)
            if job.cron is None or known is None or known.cron is None:
                continue
            was_ms, now_ms = known.cron.after_ms, job.cron.after_ms
            if was_ms == now_ms:
                continue
            match entry.command.body:
                case ApplyPlan() as plan:
                    self._check_decision(job, plan, was_ms, now_ms)
                # After the cluster time is set back, a run may be repeated if its scheduled time is
                # now more than one period in the future.
                case CorrectTime():
                    if self._last_ms.get(job.id, 0) - after.now_ms > period_ms(job):
                        del self._last_ms[job.id]
                case SubmitJob() | StartJob() if known.stopped:
                    self._last_ms.pop(job.id, None)
                case other:
                    self._fail(f"{job.name} forgets its schedule because of {type(other).__name__}")

    def _check_decision(self, job: Job, plan: ApplyPlan, was_ms: int, now_ms: int) -> None:
        assert job.cron is not None
        due = now_ms // period_ms(job) - was_ms // period_ms(job)
        (step,) = (step for step in plan.run_steps if step.job_id == job.id)
        if due != step.missed + 1 or now_ms % period_ms(job):
            self._fail(f"{job.name} was due {due} times, and {step.missed + 1} were decided")
        if not any(one.run and one.scheduled_at_ms == now_ms for one in job.cron.runs):
            return
        self.runs += 1
        if now_ms <= self._last_ms.get(job.id, 0):
            self._fail(f"{job.name} has a second run for {now_ms}")
        self._last_ms[job.id] = now_ms


def period_ms(job: Job) -> int:
    assert job.spec.cron is not None
    return INTERVAL_MINUTES[job.spec.cron.schedule] * MINUTE_MS


def is_overdue(job: Job, now_ms: int) -> bool:
    """Return True if a run of this cron job is overdue and has not been handled."""
    return job.cron is not None and now_ms - job.cron.after_ms > period_ms(job) + LATE_MS
