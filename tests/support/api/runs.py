"""Helpers for unit/api/jobs/test_api_runs.py, which other tests use too."""

from cube.model.job import ReschedulePolicy
from tests.fakes.cron_cluster import HOUR_MS, Crontab, nightly


def two_runs() -> Crontab:
    """Return a cluster with a cron job. The first run has failed and the second is in progress."""
    cluster = Crontab("n1", "n2")
    cluster.submit(nightly("0 * * * *", reschedule=ReschedulePolicy(attempts=1, delay_ms=100)))
    cluster.after(HOUR_MS)
    cluster.settle()
    cluster.fail(cluster.state.tasks_under(cluster.job)[-1], exit_code=3)
    cluster.now_ms += 1_000
    cluster.settle()
    task = cluster.state.tasks_under(cluster.job)[-1]
    cluster.fail(task, exit_code=3)
    cluster.plan()
    cluster.after(HOUR_MS)
    cluster.settle()
    return cluster
