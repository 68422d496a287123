"""`cube ps` and `cube task`."""

from __future__ import annotations

from collections.abc import Sequence

import click

from cube.cli.context import Settings, command, group
from cube.cli.exits import clean
from cube.cli.job_state import ENDED
from cube.cli.output import Style, age, answer, listing, note, out, raw, room, table
from cube.model.parsing.addresses import join_address
from cube.model.views.jobs import JobView
from cube.model.views.tasks import TaskChanged, TaskView

LOOPBACK = "127.0.0.1"


@command("ps")
@click.argument("job", required=False, metavar="[JOB]")
@click.option("-a", "--all", "all_", is_flag=True, help="Include all finished tasks.")
@click.option("--node", metavar="NODE", default="", help="Only tasks on this node.")
@click.option("--state", metavar="STATE", default="", help="Only running, pending, failed … tasks.")
def ps(settings: Settings, job: str | None, all_: bool, node: str, state: str) -> None:
    """List running and pending tasks, and the last failure of each slot that has no newer task."""
    client = settings.client
    found = client.job(job) if job else None  # that it does not exist is an error, no empty list

    def read() -> list[TaskView]:
        tasks = client.tasks(job or "", "", node, state)
        return tasks if all_ or state else present(tasks)

    shown = listing(settings, client, "/v1/tasks", read, job=job or "", node=node, state=state)
    if shown is None:
        return
    print_tasks(settings, shown)
    if found is not None and found.type in ("batch", "cron"):
        note(_tally(found))
    elif not shown:
        note("no tasks. next: cube run FILE" if not job else f"no tasks. next: cube why {job}")


def _tally(job: JobView) -> str:
    """Of a job that ends: what became of its slots, and where the ended tasks are."""
    groups = job.groups.values()
    count, completed = sum(g.count for g in groups), sum(g.completed for g in groups)
    failed = sum(g.failed for g in groups)
    return f"{completed} of {count} completed, {failed} failed. next: cube ps -a {job.name}"


def present(tasks: Sequence[TaskView]) -> list[TaskView]:
    """Without the past: ended tasks are left out where the slot has a newer one, or is done."""
    newest: dict[str, str] = {}
    for task in tasks:
        newest[task.name] = max(newest.get(task.name, ""), task.created_at or "~")
    return [
        task
        for task in tasks
        if task.state not in ENDED
        or (task.state != "completed" and (task.created_at or "~") == newest[task.name])
    ]


def print_tasks(settings: Settings, tasks: Sequence[TaskView]) -> None:
    """A line per task."""
    if not tasks:
        return
    style = Style(settings)
    wide = settings.output == "wide"
    header = ["TASK", "NODE", "STATE", "HEALTH", "RESTARTS", "AGE", "RUNS", "PORTS"]
    header += ["VERSION", "ID", "HANDLE", "MESSAGE"] if wide else ["MESSAGE"]
    is_short = room() is not None
    hosts = {port.address or task.address for task in tasks for port in task.ports.values()}
    is_here = is_short and hosts == {LOOPBACK}  # which everybody knows
    rows = []
    for task in tasks:
        ports = " ".join(
            (
                str(port.host)
                if is_here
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
    """Why it is as it is. A task that was asked to stop and did so says why it was asked."""
    reason = task.reason.replace("_", " ")
    is_asked = task.state == "completed" and task.desired != "run"
    if is_asked and task.message in ("", "stopped", "killed by signal 15"):
        return clean(f"stopped ({reason})" if reason else "stopped")
    return clean(task.message or reason)


@group("task")
def task() -> None:
    """Manage single tasks."""


@command("show")
@click.argument("name", metavar="TASK")
def task_show(settings: Settings, name: str) -> None:
    """Show a task with its history."""
    client = settings.client
    found = client.task(name)
    if settings.output == "json":
        raw(client.read_raw(f"/v1/tasks/{found.id}"))
        return
    print_tasks(settings, [found])
    if found.image_digest:
        out(f"image {clean(found.image or '')} is {clean(found.image_digest)}")
    out()
    rows = [
        [age(item.at), item.state, str(item.attempt), clean(item.reason), clean(item.message)]
        for item in found.history
    ]
    table(["AGO", "STATE", "ATTEMPT", "REASON", "MESSAGE"], rows, below="MESSAGE")
    if found.checks:
        out()
        asked = [
            [clean(one.name), clean(one.target), age(one.at), clean(one.answer) or "–"]
            for one in found.checks
        ]
        table(["CHECK", "ASKS", "AGO", "ANSWER"], asked, below="ANSWER")


@command("stop")
@click.argument("name", metavar="TASK")
def task_stop(settings: Settings, name: str) -> None:
    """Stop a task. A service replaces it."""
    stopped = settings.client.stop_task(name)
    answer(settings, stopped)
    note(
        f"{stopped.name} is stopping" if stopped.changed else f"{stopped.name} has already finished"
    )


@command("restart")
@click.argument("name", metavar="TASK")
def task_restart(settings: Settings, name: str) -> None:
    """Restart a task in place, on its node."""
    answer(settings, restart_task(settings, name))


def restart_task(settings: Settings, name: str) -> TaskChanged:
    """By id or name."""
    restarted = settings.client.restart_task(name)
    note(
        f"restarting {restarted.name}. next: cube task show {restarted.name}"
        if restarted.changed
        else f"{restarted.name} is already starting"
    )
    return restarted


@command("signal")
@click.argument("name", metavar="TASK")
@click.argument("signal", metavar="[SIGNAL]", default="SIGHUP")
def task_signal(settings: Settings, name: str, signal: str) -> None:
    """Send a signal to one task, by name or number (default: SIGHUP). If the task exits, its restart policy
    applies."""
    told = settings.client.signal_task(name, signal)
    answer(settings, told)
    note(f"sent {told.signal} to {told.name}")


for item in (task_show, task_restart, task_stop, task_signal):
    task.add_command(item)
