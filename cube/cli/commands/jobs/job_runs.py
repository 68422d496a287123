"""Commands that list the runs of a cron job and trigger a run manually."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime

import click

from cube.cli.context import Settings, command
from cube.cli.exits import FAILED, CommandError, clean
from cube.cli.output import Style, age, note, print_json_result, raw, table, until
from cube.model.views.jobs import JobView, RunView


@command("runs")
@click.argument("job_name", metavar="JOB")
def job_runs(settings: Settings, job_name: str) -> None:
    """List a cron job's recent runs, newest first."""
    if settings.output == "json":
        raw(settings.client.read_raw(f"/v1/jobs/{job_name}/runs"))
        return
    view = settings.client.job(job_name)
    if view.type != "cron":
        raise CommandError(
            FAILED,
            f"{job_name} is of type {view.type}; only cron jobs have runs",
            hint=f"cube ps -a {job_name}",
        )
    print_runs(settings, view.runs)
    note(next_run(view))


def print_runs(settings: Settings, runs: Sequence[RunView]) -> None:
    """Print a table with one row per run."""
    style = Style(settings)
    rows = []
    for run in runs:
        repeat_suffix = f" ×{run.count}" if run.count > 1 else ""
        took = "–"
        if run.started_at is not None:
            ended = None if run.finished_at is None else datetime.fromisoformat(run.finished_at)
            took = age(run.started_at, ended)
        tasks = f"{run.completed} completed, {run.failed} failed" if run.finished_at else "–"
        trigger = "manual" if run.trigger == "hand" else ""
        rows.append(
            [
                str(run.run or "–"),
                style.state(run.status) + repeat_suffix,
                f"{age(run.scheduled_at)} ago",
                took,
                tasks,
                f"v{run.version}",
                clean(", ".join(filter(None, [trigger, run.message]))),
            ]
        )
    if rows:
        table(["RUN", "STATUS", "DUE", "TOOK", "TASKS", "VERSION", "MESSAGE"], rows)


def next_run(job: JobView) -> str:
    """Return a message that says when the next run is due and suggests a command."""
    if job.status in ("stopped", "stopping"):
        return f"{job.name} is stopped, so no runs are scheduled. next: cube start {job.name}"
    if job.next_run_at is None:
        return f"{job.name} has no scheduled runs. next: cube job trigger {job.name}"
    at = job.next_run_at[:16].replace("T", " ")
    return (
        f"the next run of {job.name} is due in {until(job.next_run_at)}, at {at} UTC. "
        f"next: cube job trigger {job.name}   cube logs {job.name}"
    )


@command("trigger")
@click.argument("job_name", metavar="JOB")
def job_trigger(settings: Settings, job_name: str) -> None:
    """Start a run of a cron job now. Its schedule does not change."""
    started = settings.client.trigger(job_name)
    print_json_result(settings, started)
    note(f"started run {started.run} of {job_name}. next: cube job runs {job_name}")
