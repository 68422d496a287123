"""Wait for a move, backup or restore, and then for its tasks to run again."""

from __future__ import annotations

import time
from collections.abc import Sequence

import click

from cube.cli.context import Settings
from cube.cli.exits import FAILED, INTERRUPTED, TIMED_OUT, CommandError
from cube.cli.job_state import ENDED, serves
from cube.cli.output import note
from cube.cli.waiting.progress import Display
from cube.cli.waiting.watching import display, retry_during_outages
from cube.model.views.tasks import TaskView
from cube.model.views.volumes import OperationView

POLL_S = 0.2
RESTART_TIMEOUT_S = 300.0  # how long to wait for the tasks once their data is in place


def wait_for(settings: Settings, operation: OperationView, tasks: Sequence[str] = ()) -> None:
    """Show progress until the operation is done and the named tasks are running on its target.

    Only --timeout limits the wait for the operation, because its node ends it if it stalls. Raise
    CommandError if it fails or the time runs out.
    """
    _ = settings.report  # the JSON report measures the time from its first use
    shown = display(settings)
    retry_during_outages(settings, settings.client, shown.pause)
    deadline = None if settings.timeout_s is None else time.monotonic() + settings.timeout_s
    try:
        operation = _until_done(settings, shown, operation, deadline)
        _until_running(settings, shown, operation, tasks, deadline)
    except KeyboardInterrupt:
        shown.interrupted()
        if operation.is_active:
            note(f"stopped watching; the {operation.kind} continues")
            note(f"to cancel it: cube volume cancel {operation.volumes[0]}")
        else:
            note(f"stopped watching; the {operation.kind} is done, and its tasks are starting")
        raise click.exceptions.Exit(INTERRUPTED) from None
    finally:
        shown.pause()


def _until_done(
    settings: Settings, shown: Display, operation: OperationView, deadline: float | None
) -> OperationView:
    name = operation.volumes[0]
    while True:
        shown.set_operations([operation])
        shown.update(())
        if (failure := operation.failure) is not None:
            shown.pause()
            note(f"volume {name} is unchanged on {operation.source}")
            raise CommandError(FAILED, failure.what, failure.why, failure.hint)
        if not operation.is_active:
            return operation
        if deadline is not None and time.monotonic() > deadline:
            raise CommandError(
                TIMED_OUT,
                f"timed out: the {operation.kind} of volume {name} is still running",
                hint=f"cube volume history {name}\ncube volume cancel {name}",
            )
        time.sleep(POLL_S)
        operation = settings.client.volume_operation(operation.id)


def _until_running(
    settings: Settings,
    shown: Display,
    operation: OperationView,
    names: Sequence[str],
    deadline: float | None,
) -> None:
    deadline = deadline or time.monotonic() + RESTART_TIMEOUT_S
    jobs = sorted({name.partition(".")[0] for name in names})
    while names:
        tasks: dict[str, TaskView] = {
            task.name: task
            for job in jobs
            for task in settings.client.tasks(job)
            if task.name in names and task.desired == "run" and task.state not in ENDED
        }
        shown.update([tasks[name] for name in sorted(tasks)])
        waiting = [name for name in names if name not in tasks or not serves(tasks[name])]
        if not waiting:
            return
        if time.monotonic() > deadline:
            raise CommandError(
                TIMED_OUT,
                f"timed out: {waiting[0]} is not running yet",
                f"the {operation.kind} is done, and the data is on {operation.target}",
                f"cube why {waiting[0].partition('.')[0]}",
            )
        time.sleep(POLL_S)
