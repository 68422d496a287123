"""Start, stop, finish and delete the runs of cron jobs, and of groups that have a schedule.

A run is started manually or by the leader's plan. `CronState.after_ms` ensures that each scheduled
time is handled only once. Each RunStep in a plan carries the value that it was based on, and is
ignored if that value has since changed.

A run is a batch Job that has a `parent` and is not in `job_names`. Its id is the parent's id plus a
number that is never reused. Stopping or deleting the parent also stops or deletes its runs.
"""

import msgspec

from cube.data.volumes.one_offs import one_off_spec
from cube.model import commands as c
from cube.model.cluster import MESSAGE_CHARS_MAX, Job, JobVersion
from cube.model.cron_runs import (
    LATE_MS,
    RUNS_ACTIVE_MAX,
    RUNS_KEPT,
    CronState,
    Run,
    RunStatus,
    run_id,
)
from cube.model.ids import TaskId
from cube.model.job import JobSpec, JobType, Overlap
from cube.model.lifecycle import Desired, TaskState
from cube.model.outcome import Outcome, Rejected, RejectReason, RunStarted
from cube.model.reasons import StopReason
from cube.model.units import format_duration, format_size
from cube.statemachine import specs
from cube.statemachine.draft import Draft
from cube.statemachine.handlers import apps, one_offs, stored
from cube.statemachine.handlers.removals import forget_run
from cube.statemachine.handlers.tasks import set_desired

# Starting runs


def trigger(draft: Draft, body: c.TriggerJob) -> Outcome:
    """Start an extra run now, without changing the schedule."""
    job = draft.job_named(body.job)
    if job is None:
        return Rejected(RejectReason.NOT_FOUND, f"there is no job {body.job}")
    found = [
        (cron, spec)
        for cron in job.crons
        if body.group in ("", cron.group) and (spec := job.spec.cron_of(cron.group))
    ]
    name = f"{job.name}/{body.group}" if body.group else job.name
    if not found:
        return Rejected(RejectReason.REFUSED, f"{name} has no schedule")
    cron, spec = found[0]
    if len(found) > 1:
        example = f"cube job trigger {name}/{cron.group}"
        return Rejected(RejectReason.REFUSED, f"{name} has several schedules; name one: {example}")
    if job.stopped:
        return Rejected(RejectReason.REFUSED, f"job {job.name} is stopped: cube start {job.name}")
    cron = _prune_for_next_run(draft, job, cron)
    refusal = overlap_refusal(cron, spec.overlap)
    if refusal:
        return Rejected(RejectReason.REFUSED, f"{name}: {refusal}")
    run = _start_run(draft, job, cron, draft.now_ms, by_hand=True)
    return RunStarted(run.job_id, job.name, run.run)


def overlap_refusal(cron: CronState, overlap: Overlap) -> str:
    """Return why no run may start now, or an empty string if a run may start."""
    active = cron.active
    if active and overlap is Overlap.FORBID:
        return f"run {active[0].run} is still active, and overlap is set to forbid"
    if len(active) >= RUNS_ACTIVE_MAX:
        return f"{len(active)} runs are still active, which is the limit"
    return ""


def step(draft: Draft, body: c.RunStep) -> None:
    """Start or skip a run that is due.

    Do nothing if the job has changed or the scheduled time was already handled.
    """
    job = draft.job(body.job_id)
    if (
        job is None
        or job.deleted
        or job.stopped
        or job.version != body.version
        or (spec := job.spec.cron_of(body.group)) is None
        or (cron := job.cron_of(body.group)) is None
        or cron.after_ms != body.after_ms
        or not body.after_ms < body.scheduled_at_ms <= draft.now_ms
    ):
        return
    cron = msgspec.structs.replace(cron, after_ms=body.scheduled_at_ms)
    cron = _prune_for_next_run(draft, job, cron)
    refusal = overlap_refusal(cron, spec.overlap) or _size_limit_refusal(draft, job)
    refusal = refusal or apps.revoked(draft, job.spec)
    if refusal or not body.starts:
        cron = _with_history_entry(
            cron, job.version, RunStatus.SKIPPED, body.scheduled_at_ms, body.missed + 1, refusal
        )
        _put(draft, job, cron, "run_skipped")
        return
    if body.missed:
        message = (
            "there was no leader when they were due"
            if body.missed > 1
            else "there was no leader when it was due"
        )
        cron = _with_history_entry(
            cron, job.version, RunStatus.MISSED, body.missed_at_ms, body.missed, message
        )
    _start_run(draft, job, cron, body.scheduled_at_ms, by_hand=False)


def _prune_for_next_run(draft: Draft, job: Job, cron: CronState) -> CronState:
    """Delete the oldest finished runs until the next run's spec fits within the size limit."""
    for run in [run for run in cron.runs if run.job_id and not run.active]:
        if not _size_limit_refusal(draft, job):
            break
        cron = msgspec.structs.replace(
            cron, runs=tuple(other for other in cron.runs if other != run)
        )
        forget_run(draft, run.job_id)
    return cron


def _size_limit_refusal(draft: Draft, job: Job) -> str:
    """Return why another run would exceed the total spec size limit, or an empty string."""
    limit = specs.BYTES_MAX
    if draft.specs_bytes + specs.size_of(job.spec) <= limit:
        return ""
    return f"the total size of all job specs has reached the limit of {format_size(limit)}"


def _version_of_run(draft: Draft, job: Job, spec: JobSpec) -> JobVersion:
    newest = job.versions[-1]
    return JobVersion(
        job.version,
        spec,
        draft.now_ms,
        newest.actor,
        uses=stored.uses_of(draft, spec),
        digests=newest.digests,
        pinned=newest.pinned,
        looked_up=newest.looked_up,
        platforms=newest.platforms,
        format=newest.format,
        checkout=newest.checkout,
    )


def _start_run(
    draft: Draft, job: Job, cron: CronState, scheduled_at_ms: int, *, by_hand: bool
) -> Run:
    """Start a run from the job's newest spec. With overlap = replace, stop the other runs."""
    schedule = job.spec.cron_of(cron.group)
    assert schedule is not None
    if schedule.overlap is Overlap.REPLACE:
        cron = _stop_active(draft, cron, "replaced by a newer run", StopReason.RUN_REPLACED)
    number = cron.next_run
    # this condition is never true unless a run id has been reused
    while draft.job(run_id(job.id, number, cron.group)) is not None:
        number += 1
    run = Run(
        run=number,
        job_id=run_id(job.id, number, cron.group),
        version=job.version,
        status=RunStatus.RUNNING,
        scheduled_at_ms=scheduled_at_ms,
        by_hand=by_hand,
    )
    if cron.group:
        spec = one_off_spec(job.spec, cron.group, (), ())
    else:
        spec = msgspec.structs.replace(job.spec, type=JobType.BATCH, cron=None)
        run = _started(draft, job, run)
    child = Job(
        id=run.job_id,
        name=job.name,
        versions=(_version_of_run(draft, job, spec),),
        created_at_ms=draft.now_ms,
        parent=job.id,
        run=run.run,
        scheduled_group=cron.group,
    )
    draft.put_job(child, "run_started")
    cron = msgspec.structs.replace(cron, next_run=number + 1, runs=(*cron.runs, run))
    _put(draft, job, cron, "")
    return run


def _started(draft: Draft, job: Job, run: Run) -> Run:
    late_ms = draft.now_ms - run.scheduled_at_ms
    late = f"started {format_duration(late_ms // 1000 * 1000)} late" if late_ms >= LATE_MS else ""
    return msgspec.structs.replace(
        run, version=job.version, started_at_ms=draft.now_ms, message=late
    )


def place(draft: Draft, body: c.RunPlacement, task_id: TaskId) -> None:
    """Give a group's waiting run its task, unless the job, the node or the volumes have changed."""
    child = draft.job(body.job_id)
    job = None if child is None or child.stopped else draft.job(child.parent)
    if child is None or job is None or job.version != body.version:
        return
    cron = job.cron_of(child.scheduled_group)
    run = None if cron is None else cron.active_run(child.id)
    if cron is None or run is None or run.started_at_ms or not job.spec.cron_of(cron.group):
        return
    if refusal := apps.revoked(draft, job.spec):
        end(draft, c.RunEnd(child.id, RunStatus.FAILED, 0, 0, refusal))
        return
    version = _version_of_run(draft, job, one_off_spec(job.spec, cron.group, (), ()))
    child = msgspec.structs.replace(child, versions=(version,))
    if one_offs.place_run(draft, job, child, body.node_id, task_id):
        _put(draft, job, cron.with_run(_started(draft, job, run)), "")


def _with_history_entry(
    cron: CronState, version: int, status: RunStatus, at_ms: int, count: int, message: str
) -> CronState:
    """Record skipped or missed runs in the history. Consecutive runs with one status share an entry."""
    last = cron.runs[-1] if cron.runs else None
    runs = cron.runs
    if last is not None and last.status is status:
        runs = runs[:-1]
        count = count + last.count
    note = Run(
        version=version,
        status=status,
        scheduled_at_ms=at_ms,
        count=count,
        message=message[:MESSAGE_CHARS_MAX],
    )
    return msgspec.structs.replace(cron, runs=(*runs, note))


# Ending runs


def stop_all(draft: Draft, job: Job) -> Job:
    """Stop all active runs, and return the updated job for the caller to store."""
    for cron in job.crons:
        stopped = _stop_active(draft, cron, "the job was stopped", StopReason.JOB_STOPPED)
        job = job.with_cron(stopped)
    return job


def _stop_active(draft: Draft, cron: CronState, message: str, reason: str) -> CronState:
    runs = []
    for run in cron.runs:
        if run.status is RunStatus.RUNNING:
            child = draft.job(run.job_id)
            if child is not None:
                _stop_run(draft, child, "run_stopping", reason)
            run = msgspec.structs.replace(run, status=RunStatus.STOPPED, message=message)
        runs.append(run)
    return msgspec.structs.replace(cron, runs=tuple(runs))


def _stop_run(draft: Draft, child: Job, kind: str, reason: str) -> None:
    """Stop the run's unfinished tasks. This includes lost tasks, because they may come back."""
    draft.put_job(msgspec.structs.replace(child, stopped=True), kind)
    for task in draft.tasks_of_job(child.id):
        if not task.ended or task.state is TaskState.LOST:
            set_desired(draft, task, Desired.STOP, reason)


def end(draft: Draft, body: c.RunEnd) -> None:
    """Record the run's result in the history, and delete old runs beyond RUNS_KEPT."""
    child = draft.job(body.job_id)
    parent = None if child is None else draft.job(child.parent)
    if child is None or parent is None or (cron := parent.cron_of(child.scheduled_group)) is None:
        return
    if body.status not in (RunStatus.COMPLETED, RunStatus.FAILED, RunStatus.STOPPED):
        return  # Any other status would leave the run both finished and active.
    if any(not task.ended for task in draft.tasks_of_job(child.id)):
        return
    if (run := cron.active_run(child.id)) is None:
        return
    was_stopped = run.status is RunStatus.STOPPED
    status = RunStatus.STOPPED if was_stopped else body.status
    message = "" if was_stopped else body.message[:MESSAGE_CHARS_MAX]
    run = msgspec.structs.replace(
        run,
        status=status,
        finished_at_ms=draft.now_ms,
        completed=body.completed,
        failed=body.failed,
        message="; ".join(part for part in (run.message, message) if part),
    )
    _stop_run(draft, child, f"run_{status}", StopReason.RUN_OVER)
    _put(draft, parent, cron.with_run(run), "")


def _put(draft: Draft, job: Job, cron: CronState, kind: str) -> None:
    """Store the job with the given cron state, after trimming its run history."""
    surplus = _surplus(cron)
    cron = msgspec.structs.replace(
        cron, runs=tuple([run for run in cron.runs if run not in surplus])
    )
    draft.put_job(job.with_cron(cron), kind)
    for run in surplus:
        forget_run(draft, run.job_id)


def _surplus(cron: CronState) -> list[Run]:
    """Return the history entries to drop.

    The newest RUNS_KEPT finished runs are kept, along with up to RUNS_KEPT entries for skipped or
    missed runs.
    """
    finished = [run for run in cron.runs if not run.active]
    runs = [at for at, run in enumerate(finished) if run.job_id]
    first = runs[-RUNS_KEPT] if len(runs) > RUNS_KEPT else 0
    notes = [run for run in finished[first:] if not run.job_id]
    return finished[:first] + notes[:-RUNS_KEPT]


def forget_all(draft: Draft, job: Job) -> None:
    """Delete all runs of a deleted job."""
    for cron in job.crons:
        for run in cron.runs:
            forget_run(draft, run.job_id)
