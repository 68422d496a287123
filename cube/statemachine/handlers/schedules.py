"""Keep a job's run histories in step with the schedules in its newest version."""

import msgspec

from cube.model.cluster import Job
from cube.model.cron_runs import CronState
from cube.statemachine.draft import Draft
from cube.statemachine.handlers.removals import forget_run


def sync_schedules(draft: Draft, before: Job | None, job: Job) -> Job:
    """Return `job`, restarting each schedule that is new, was stopped or has new timing.

    `before` is the job being replaced. No runs are started for scheduled times in the past. The
    history of a removed schedule is deleted by the first change that finds no run active.
    """
    for group in ("", *sorted(job.spec.groups)):
        if job.spec.cron_of(group) is None:
            continue
        cron = job.cron_of(group) or CronState(after_ms=draft.now_ms, group=group)
        if before is None or before.stopped or _timing(before, group) != _timing(job, group):
            cron = msgspec.structs.replace(cron, after_ms=draft.now_ms)
        job = job.with_cron(cron)
    kept = []
    for cron in job.schedules:
        if cron.active or job.spec.cron_of(cron.group):
            kept.append(cron)
            continue
        for run in cron.runs:
            forget_run(draft, run.job_id)
    return msgspec.structs.replace(job, schedules=tuple(kept))


def _timing(job: Job, group: str) -> tuple[str, str]:
    spec = job.spec.cron_of(group)
    return ("", "") if spec is None else (spec.schedule, spec.timezone)
