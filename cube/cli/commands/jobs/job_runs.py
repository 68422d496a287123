"""Commands that list the runs of a schedule and trigger a run manually."""

from collections.abc import Sequence
from datetime import datetime

import click

from cube.cli.context import Settings, command
from cube.cli.exits import FAILED, CommandError, clean
from cube.cli.names import find_group, names_group
from cube.cli.next_runs import next_run, note_schedules
from cube.cli.output import Style, age, note, print_json_result, raw, table
from cube.model.views.jobs import RunView


@command("runs")
@click.argument("name", metavar="JOB[/GROUP]")
def job_runs(settings: Settings, name: str) -> None:
    """List the recent runs of a cron job or of services with a schedule, newest first."""
    job_name, group = _job_and_group(settings, name)
    if settings.output == "json":
        query = {"group": group} if group else {}
        raw(settings.client.read_raw(f"/v1/jobs/{job_name}/runs", **query))
        return
    view = settings.client.job(job_name)
    has_schedule = group in view.schedules if group else view.type == "cron" or view.schedules
    runs = [run for run in view.runs if group in ("", run.group)]
    if not (has_schedule or runs):
        raise CommandError(FAILED, f"{name} has no schedule", hint=f"cube ps -a {job_name}")
    print_runs(settings, runs)
    if view.type == "cron":
        note(next_run(view))
    note_schedules(view)


def _job_and_group(settings: Settings, name: str) -> tuple[str, str]:
    if not names_group(name):
        return name, ""
    view, group = find_group(settings.client, name)
    return view.name, group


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
                f"{run.group} {run.run or '–'}".strip(),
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


@command("trigger")
@click.argument("name", metavar="JOB[/GROUP]")
def job_trigger(settings: Settings, name: str) -> None:
    """Start a run of a cron job or of a service now. Its schedule does not change."""
    started = settings.client.trigger(*_job_and_group(settings, name))
    print_json_result(settings, started)
    note(f"started run {started.run} of {name}. next: cube job runs {name}")
