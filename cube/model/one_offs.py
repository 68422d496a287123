"""One-off commands, which run once in a new task that is modelled on one of a job's groups.

Like a cron run, a one-off is a batch Job with `parent` set, so rollouts and the parent's status
never see it. It has exactly one task, which is placed when the job is created and is never
replaced. The job is dropped together with that task.

The run of a group with a schedule has the same spec and task, but is created, recorded and deleted
like a cron run (see Job.scheduled_group). Its task is placed later, from the newest version.
"""

from collections.abc import Iterable

from cube.model.cluster import Job
from cube.model.ids import JobId

ONE_OFFS_ACTIVE_MAX = 10  # per job
# The output of finished detached commands is kept this long, for this many commands per job.
ONE_OFFS_KEPT = 10
ONE_OFF_KEPT_MS = 24 * 3_600_000
# An application's token chooses its group's stop_timeout, and could use it to outlast its removal.
APP_STOP_TIMEOUT_MS_MAX = 60_000


def one_off_id(parent: JobId, number: int) -> JobId:
    return JobId(f"{parent}.run{number}")


def one_offs_of(jobs: Iterable[Job], parent: JobId) -> list[Job]:
    """Return the job's one-offs that have not been deleted, oldest first."""
    found = [job for job in jobs if job.one_off and job.parent == parent and not job.deleted]
    return sorted(found, key=lambda job: job.run)
