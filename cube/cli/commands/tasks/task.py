"""The `cube task` commands, which manage individual tasks."""

import click

from cube.cli.commands.tasks.one_off import task_run
from cube.cli.commands.tasks.ps import print_tasks
from cube.cli.context import Settings, command, group
from cube.cli.exits import clean
from cube.cli.output import (
    age,
    note,
    out,
    print_json_result,
    raw,
    table,
)
from cube.model.views.tasks import TaskChanged


@group("task")
def task() -> None:
    """Manage individual tasks."""


@command("show")
@click.argument("name", metavar="TASK")
def task_show(settings: Settings, name: str) -> None:
    """Show a task with its history."""
    client = settings.client
    view = client.task(name)
    if settings.output == "json":
        raw(client.read_raw(f"/v1/tasks/{view.id}"))
        return
    print_tasks(settings, [view])
    if view.image_digest:
        out(f"image {clean(view.image or '')} is {clean(view.image_digest)}")
    out()
    rows = [
        [age(item.at), item.state, str(item.attempt), clean(item.reason), clean(item.message)]
        for item in view.history
    ]
    table(["AGO", "STATE", "ATTEMPT", "REASON", "MESSAGE"], rows, below="MESSAGE")
    if view.checks:
        out()
        check_rows = [
            [clean(check.name), clean(check.target), age(check.at), clean(check.answer) or "–"]
            for check in view.checks
        ]
        table(["CHECK", "TARGET", "AGO", "RESULT"], check_rows, below="RESULT")


@command("stop")
@click.argument("name", metavar="TASK")
def task_stop(settings: Settings, name: str) -> None:
    """Stop a task.

    If the task belongs to a service, a replacement is started.
    """
    stopped = settings.client.stop_task(name)
    print_json_result(settings, stopped)
    note(
        f"{stopped.name} is stopping" if stopped.changed else f"{stopped.name} has already finished"
    )


@command("restart")
@click.argument("name", metavar="TASK")
def task_restart(settings: Settings, name: str) -> None:
    """Restart a task in place, on its node."""
    print_json_result(settings, restart_task(settings, name))


def restart_task(settings: Settings, name: str) -> TaskChanged:
    """Restart the task with the given id or name and report the result."""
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
    result = settings.client.signal_task(name, signal)
    print_json_result(settings, result)
    note(f"sent {result.signal} to {result.name}")


for item in (task_run, task_show, task_restart, task_stop, task_signal):
    task.add_command(item)
