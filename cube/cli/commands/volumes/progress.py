"""Wait for a move, backup or restore, and then for its tasks to run again."""

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from http import HTTPStatus

import click

from cube.cli.context import Settings
from cube.cli.errors import to_command_error
from cube.cli.exits import FAILED, INTERRUPTED, NO_CLUSTER, TIMED_OUT, CommandError
from cube.cli.job_state import ENDED, serves, wants_task
from cube.cli.output import note
from cube.cli.waiting.progress import Display
from cube.cli.waiting.watching import display, retry_during_outages
from cube.client.errors import ApiProblem, ClientError, NoAgent
from cube.data.specs.project_files import main_volume
from cube.model.units import format_duration
from cube.model.views.tasks import TaskView
from cube.model.views.volumes import OperationView

LOCKED = (
    "the backup is waiting for a lock on the repository\n"
    "  why: a check or prune (possibly Cube's weekly one) is running or was killed; "
    "Cube removes its own abandoned locks in about a minute, and others after 30 minutes\n"
    "  try: restic unlock --remove-all    (only if no restic process is using the repository)"
)
POLL_S = 0.2
LISTING_S_MAX = 1_800.0  # without --timeout
RESTART_TIMEOUT_S = 300.0  # how long to wait for the tasks once their data is in place


def source_of(operation: OperationView) -> str:
    """Return the source node's name, prefixed with "the former" if the node has been removed."""
    return f"the former {operation.source}" if operation.source_removed else operation.source


@contextlib.contextmanager
def starting(kind: str, name: str) -> Iterator[None]:
    """Warn that the operation may have started if its request is interrupted or unanswered."""
    try:
        yield
    except (KeyboardInterrupt, NoAgent, ApiProblem) as error:
        if not isinstance(error, ApiProblem) or error.status == HTTPStatus.GATEWAY_TIMEOUT:
            note(f"the {kind} may have started; to find out: cube volume history {name}")
        raise


def wait_for(
    settings: Settings, operation: OperationView, tasks: Sequence[str] = (), *, expected: str = ""
) -> OperationView:
    """Show progress until the operation is done and the named tasks run on the target node.

    There is no default timeout for the operation, because the cluster aborts operations that stall.
    Raise CommandError if the wait times out, or if the operation fails with any code but `expected`.
    """
    _ = settings.report  # start the JSON report's timer
    shown = display(settings)
    retry_during_outages(settings, settings.client, shown.pause)
    deadline = None if settings.timeout_s is None else time.monotonic() + settings.timeout_s
    name = operation.project or main_volume(operation.volumes)
    try:
        operation = _until_done(settings, shown, operation, deadline, expected)
        _until_running(settings, shown, operation, tasks, deadline)
    except KeyboardInterrupt:
        shown.interrupted()
        if operation.is_active:
            note(f"stopped watching; the {operation.kind} continues")
            note(f"next: cube volume history {name}   cube volume cancel {name}")
        else:
            note(f"stopped watching; the {operation.kind} is done, and its tasks are starting")
        raise click.exceptions.Exit(INTERRUPTED) from None
    except ClientError as error:
        cause = to_command_error(error)
        if cause is None or cause.code != NO_CLUSTER:
            raise
        state = "may continue without this command" if operation.is_active else "is done"
        raise CommandError(
            NO_CLUSTER,
            f"lost contact with the cluster; the {operation.kind} {state}",
            ": ".join(filter(None, (cause.what, cause.why))),
            f"cube volume history {name}    (add --addr HOST:PORT to ask another node)",
        ) from None
    finally:
        shown.pause()
    return operation


def _until_done(
    settings: Settings,
    shown: Display,
    operation: OperationView,
    deadline: float | None,
    expected: str,
) -> OperationView:
    name = operation.project or main_volume(operation.volumes)
    is_lock_shown = False
    while True:
        parts = [settings.client.volume_operation(id_) for id_ in operation.parts] or [operation]
        operation = max(reversed(parts), key=_urgency)
        if any(part.awaits_lock for part in parts) and not is_lock_shown:
            is_lock_shown = True
            shown.pause()
            note(LOCKED)
        shown.set_operations(parts)
        shown.update(())
        if (failure := operation.failure) is not None and failure.code != expected:
            shown.pause()
            if operation.kind == "import" or operation.project:  # an import's volume may not exist
                note("nothing was changed")
            elif not operation.source_removed:
                note(f"volume {name} is unchanged on {operation.source}")
            raise CommandError(FAILED, failure.what, failure.why, failure.hint)
        if not operation.is_active:
            return operation
        if deadline is not None and time.monotonic() > deadline:
            raise CommandError(
                TIMED_OUT,
                f"timed out: the {operation.kind} of {subject(name, operation.project)} is still running",
                hint=f"cube volume history {name}\ncube volume cancel {name}",
            )
        time.sleep(POLL_S)
        operation = settings.client.volume_operation(operation.id)


def _urgency(part: OperationView) -> tuple[bool, bool, bool]:
    """Rank a part of a project operation. The highest-ranked part represents the operation."""
    failure = part.failure
    return part.is_active, bool(failure and failure.code != "other_part"), bool(failure)


def subject(name: str, project: str) -> str:
    return f"project {project}" if project else f"volume {name}"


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
        waiting = [name for name, task in sorted(tasks.items()) if not serves(task)]
        if missing := [name for name in names if name not in tasks]:
            # An undo may return to a version with fewer tasks, and a user may change the job too.
            current = settings.client.jobs()
            waiting += [name for name in missing if any(wants_task(job, name) for job in current)]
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


def once_listed[T](settings: Settings, ask: Callable[[], T]) -> T:
    """Repeat a request for as long as its node is still reading the list of backups."""
    began_s = time.monotonic()
    limit_s = settings.timeout_s or LISTING_S_MAX
    while True:
        try:
            return ask()
        except ApiProblem as problem:
            waited_s = time.monotonic() - began_s
            if problem.code != "repository_slow" or waited_s >= limit_s:
                raise
            note(f"{problem.detail} ({format_duration(round(waited_s) * 1000)})")
