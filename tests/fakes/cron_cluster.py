"""A cluster with a cron job, in which tests run the scheduler manually."""

from typing import Any

from cube.model.cluster import Job
from cube.model.cron_runs import Run
from cube.model.job import CronSpec, JobSpec, JobType, Overlap
from tests.fakes.scheduler_cluster import Cluster, one
from tests.support.builders import START_MS, job

MINUTE_MS = 60_000
HOUR_MS = 60 * MINUTE_MS


def nightly(
    schedule: str = "* * * * *",
    overlap: Overlap = Overlap.FORBID,
    zone: str = "UTC",
    **changes: Any,
) -> JobSpec:
    spec = CronSpec(schedule, zone, overlap)
    return job("nightly", one(**changes), type=JobType.CRON, cron=spec)


class Crontab(Cluster):
    """A fake cluster for testing cron jobs. Its clock starts at a whole hour."""

    def __init__(self, *nodes: str) -> None:
        super().__init__(*(nodes or ("a",)))
        self.now_ms = START_MS - START_MS % HOUR_MS + HOUR_MS

    @property
    def job(self) -> Job:
        found = self.state.job_named("nightly")
        assert found is not None
        return found

    @property
    def runs(self) -> tuple[Run, ...]:
        assert self.job.cron is not None
        return self.job.cron.runs

    def after(self, ms: int) -> None:
        self.now_ms += ms
        self.plan()

    def finish(self, run: int, exit_code: int = 0) -> None:
        """Make the unfinished tasks of cron run number `run` exit, then run the scheduler."""
        child = next(one for one in self.state.runs_of(self.job) if one.run == run)
        for task in self.state.tasks_of_job(child.id):
            if not task.ended:
                state = "failed" if exit_code else "completed"
                self.report(task.id, state, exit_code=exit_code, reason="exited", released=True)
        self.plan()

    def run_summaries(self) -> list[tuple[int, str, int]]:
        return [(run.run, run.status.value, run.count) for run in self.runs]
