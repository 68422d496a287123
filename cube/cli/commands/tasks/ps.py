"""The `cube ps` command, and the table of tasks that other commands print too."""

from collections.abc import Sequence

import click

from cube.cli.context import Settings, command
from cube.cli.exits import clean
from cube.cli.job_state import ENDED
from cube.cli.next_runs import note_schedules
from cube.cli.output import (
    Style,
    age,
    listing,
    note,
    out,
    table,
    terminal_width,
)
from cube.client.client import Client
from cube.model.parsing.addresses import join_address
from cube.model.units import plural
from cube.model.views.jobs import JobView
from cube.model.views.tasks import TaskView

LOOPBACK = "127.0.0.1"
FAILURES_SHOWN_MAX = 20


@command("ps")
@click.argument("job", required=False, metavar="[JOB]")
@click.option(
    "-a", "--all", "all_", is_flag=True, help="Include finished tasks, and a job's failed attempts."
)
@click.option("--node", metavar="NODE", default="", help="Only tasks on this node.")
@click.option(
    "--state",
    metavar="STATE",
    default="",
    help="Filter by state, such as running, pending or failed.",
)
def ps(settings: Settings, job: str | None, all_: bool, node: str, state: str) -> None:
    """List running and pending tasks, and the last failure of each slot that has no newer task."""
    client = settings.client
    # Report an error for an unknown job instead of printing an empty list.
    job_view = client.job(job) if job else None

    def read() -> list[TaskView]:
        tasks = client.tasks(job or "", "", node, state, one_offs=True)
        return tasks if all_ or state else present(tasks)

    shown = listing(settings, client, "/v1/tasks", read, job=job or "", node=node, state=state)
    if shown is None:
        return
    print_tasks(settings, shown)
    if job_view is not None and job_view.type in ("batch", "cron"):
        note(_tally(job_view))
    elif job_view is not None and job_view.schedules:
        note_schedules(job_view)
    elif not shown:
        note("no tasks. next: cube run FILE" if not job else f"no tasks. next: cube why {job}")
    if job_view is not None and all_ and state in ("", "failed"):
        _print_failures(client, job_view.name, node)
    elif all_ and shown and not job:
        note("to list the failed attempts of a job too: cube ps JOB --all")


def _print_failures(client: Client, job: str, node: str) -> None:
    """Print the job's newest failed attempts, but of a crash loop only the first few."""
    found = client.failures(job)
    node = node and client.node(node).name
    items = [item for item in found.items if node in ("", item.node)]
    shown = [item for item in items if not item.repeat or item is items[-1]][-FAILURES_SHOWN_MAX:]
    rows = [
        [one.task, one.node, f"v{one.version}", str(one.attempt), age(one.at), clean(one.message)]
        for one in shown
    ]
    if rows:
        out()
        table(["FAILED", "NODE", "VERSION", "ATTEMPT", "AGO", "MESSAGE"], rows, below="MESSAGE")
        count = plural(found.total, "failed attempt")
        note(f"{count} recorded for {job}. next: cube logs {job} --failed")
    for name, why in found.missing.items():
        if node in ("", name):
            note(clean(f"note: {name}: {why}; failed attempts on that node are not shown"))


def _tally(job: JobView) -> str:
    """Return a summary of how many slots of a batch or cron job have completed or failed."""
    groups = job.groups.values()
    count, completed = sum(g.count for g in groups), sum(g.completed for g in groups)
    failed = sum(g.failed for g in groups)
    return f"{completed} of {count} completed, {failed} failed. next: cube ps -a {job.name}"


def present(tasks: Sequence[TaskView]) -> list[TaskView]:
    """Return the active tasks, plus any failed tasks that have not yet been replaced."""

    def place(task: TaskView) -> str:
        return f"{task.job}.{task.group}" if task.one_off else task.name

    newest: dict[str, str] = {}
    for task in tasks:
        newest[place(task)] = max(newest.get(place(task), ""), task.created_at or "~")
    return [
        task
        for task in tasks
        if task.state not in ENDED
        or (task.state != "completed" and (task.created_at or "~") == newest[place(task)])
    ]


def print_tasks(settings: Settings, tasks: Sequence[TaskView]) -> None:
    """Print a table with one row per task."""
    if not tasks:
        return
    style = Style(settings)
    wide = settings.output == "wide"
    header = ["TASK", "NODE", "STATE", "HEALTH", "RESTARTS", "AGE", "RUNS", "PORTS"]
    header += ["VERSION", "ID", "HANDLE", "MESSAGE"] if wide else ["MESSAGE"]
    is_short = terminal_width() is not None
    hosts = {port.address or task.address for task in tasks for port in task.ports.values()}
    # Omit the address if all ports are on the loopback address.
    is_loopback_only = is_short and hosts == {LOOPBACK}
    rows = []
    for task in tasks:
        ports = " ".join(
            (
                str(port.host)
                if is_loopback_only
                else join_address(port.address or task.address or "?", port.host)
            )
            + (f"→{port.target}" if port.host != port.target else "")
            for port in task.ports.values()
        )
        restarts = str(task.restarts)
        if is_short and task.restarts and task.started_at and task.state not in ENDED:
            restarts += f" ({age(task.started_at)} ago)"
        row = [
            task.name,
            task.node_name or "–",
            style.state(task.state),
            style.state(task.health) if task.health and task.state not in ENDED else "–",
            restarts,
            age(task.created_at),
            task.image or task.driver,
            ports or "–",
        ]
        row += [f"v{task.version}", task.id, (task.handle or "–")[:12]] if wide else []
        rows.append([*row, message_of(task)])
    table(header, rows, idle={"RESTARTS": "0"}, spare=("RUNS", "AGE"), below="MESSAGE")


def message_of(task: TaskView) -> str:
    """Return the text that explains a task's state.

    If the task was stopped on request, the text is the reason for that request.
    """
    reason = task.reason.replace("_", " ")
    stopped_on_request = task.state == "completed" and task.desired != "run"
    if stopped_on_request and not task.message:
        return clean(f"stopped ({reason})" if reason else "stopped")
    return clean(task.message or reason)
