"""The run history of a cron job, or of a group that has a schedule.

Each run is a separate batch Job with `parent` set, so the code that places and restarts batch tasks
needs no knowledge of schedules. The history is stored with the parent.

A group's run is a one-off instead (cube.model.one_offs), and waits until its task can be placed.
"""

import enum

import msgspec

from cube.model.ids import JobId
from cube.model.prose import Prose

# number of finished runs that are retained, along with their task records and output
RUNS_KEPT = 10
RUNS_ACTIVE_MAX = 10  # limit on unfinished runs per job, so that hung runs cannot fill the cluster
# missed or skipped runs are counted up to this limit; larger counts are shown as "many"
DUE_COUNTED_MAX = 1_000
LATE_MS = 60_000  # a run is reported as late if its start is delayed by more than this


class RunStatus(enum.StrEnum):
    RUNNING = "running"
    COMPLETED = "completed"
    FAILED = "failed"
    # an earlier run was still active, and the `overlap` policy did not allow a second run
    SKIPPED = "skipped"
    # the cluster had no leader at the scheduled time, and a later run replaced this one
    MISSED = "missed"
    # the run was stopped by a user or replaced; its tasks may still be shutting down
    STOPPED = "stopped"


class Run(msgspec.Struct, frozen=True, kw_only=True):
    """A history entry for one cron run, or for consecutive scheduled times that had no run.

    In the second case, `run` is 0 and `job_id` is empty. `count` is then the number of scheduled
    times, and `scheduled_at_ms` is the latest of them.
    """

    run: int = 0
    job_id: JobId = JobId("")
    version: int
    status: RunStatus
    scheduled_at_ms: int  # the scheduled time, or the time of the request for a manual run
    started_at_ms: int = 0  # 0 while a group's run waits for its task
    finished_at_ms: int = 0  # finish time, or 0 until the run finishes
    by_hand: bool = False
    count: int = 1
    completed: int = 0  # number of completed tasks, counted when the run finishes
    failed: int = 0
    message: Prose = ""

    @property
    def active(self) -> bool:
        """Return True if the run has started and not finished, even if it is being stopped."""
        return bool(self.job_id) and not self.finished_at_ms


class CronState(msgspec.Struct, frozen=True, kw_only=True):
    """The scheduling state of a cron job or of a `group`, with its `runs` ordered oldest first.

    Only scheduled times later than `after_ms` are considered. `after_ms` never decreases, so no
    scheduled time is handled twice.
    """

    after_ms: int
    next_run: int = 1
    runs: tuple[Run, ...] = ()
    group: str = ""

    @property
    def active(self) -> tuple[Run, ...]:
        return tuple([run for run in self.runs if run.active])

    def active_run(self, job_id: JobId) -> Run | None:
        return next((run for run in self.active if run.job_id == job_id), None)

    def with_run(self, run: Run) -> CronState:
        """Return the state with `run` in place of the entry that has its job id."""
        runs = (run if other.job_id == run.job_id else other for other in self.runs)
        return msgspec.structs.replace(self, runs=tuple(runs))


def schedule_id(job_id: JobId, group: str) -> JobId:
    """Return the id of a group's schedule, or of the job's own if `group` is empty."""
    return JobId(f"{job_id}.{group}") if group else job_id


def run_id(parent: JobId, run: int, group: str = "") -> JobId:
    """Return the job id of a cron run. The ids sort in run order."""
    return JobId(f"{schedule_id(parent, group)}.{run:06d}")
