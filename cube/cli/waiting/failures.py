"""Explain why a job version failed, using its tasks' states and output."""

from collections.abc import Sequence

from cube.cli.exits import clean
from cube.cli.job_state import ENDED, display_state, exits_cleanly, serves
from cube.cli.output import note
from cube.client.client import Client
from cube.client.errors import ClientError
from cube.model.views.jobs import DeploymentView, JobChanged
from cube.model.views.tasks import TaskView

LINES_MAX = 10  # number of final output lines shown for a task
# Truncate long lines, such as a stack trace logged as JSON, so that they do not fill the screen.
LINE_CHARS_MAX = 300
_TROUBLES_MAX = 10


def describe_failures(tasks: Sequence[TaskView]) -> str:
    """Return a descriptive line for each task that is not serving and has not completed."""
    lines = [
        _describe_task(task) for task in tasks if not serves(task) and task.state != "completed"
    ]
    return "\n".join(lines[:_TROUBLES_MAX])


def _describe_task(task: TaskView) -> str:
    """Return a line such as `crunch.work.1: failed, exited with code 3`."""
    state = display_state(task) + (f", {clean(task.message)}" if task.message else "")
    return f"{task.name}: {state}"


def why_failed(client: Client, deployment: DeploymentView, tasks: Sequence[TaskView]) -> str:
    """Return a deployment's message and the last output of its failed task.

    `tasks` must contain all tasks of the job.
    """
    output = last_output(client, tasks, deployment.version)
    return "\n".join(part for part in (clean(deployment.message), output) if part)


def last_output(client: Client, tasks: Sequence[TaskView], version: int) -> str:
    """Return the name and last output lines of the version's most recently failed task.

    If no task has failed, fall back to a task that is not serving. Return "" if there is no output.
    """
    task = _culprit([task for task in tasks if task.version == version])
    if task is None:
        return ""
    try:
        output = client.quote(task.id)
    except ClientError:
        # The node is unresponsive or has deleted the task's output. The error message is still
        # useful without that output.
        return ""
    lines = output.decode(errors="replace").removesuffix("\n").split("\n")[-LINES_MAX:]
    if lines == [""]:
        return ""
    shown = [f"  {clean(line)[:LINE_CHARS_MAX]}" for line in lines]
    return "\n".join([f"last output of {task.name}:", *shown])


def _culprit(tasks: Sequence[TaskView]) -> TaskView | None:
    has_run = [task for task in tasks if task.node_id is not None and task.state != "rejected"]
    failed = [task for task in has_run if task.state == "failed"]
    if failed:
        return max(failed, key=lambda task: (task.finished_at or "", task.id))
    # A task that keeps crashing may be between two crashes, or already stopped by the rollback.
    waiting = [
        task
        for task in has_run
        if (task.restarts or not (task.state in ENDED or serves(task))) and not exits_cleanly(task)
    ]
    return max(waiting, key=lambda task: (task.restarts, task.id), default=None)


def note_data_advice(rollback: DeploymentView | JobChanged) -> None:
    if rollback.data_advice:
        note("note: " + clean(rollback.data_advice).replace("\n", "\n  "))


def logs_command(job: str, version: int) -> str:
    return f"cube logs {job} --version {version}"


def failure_hints(job: str, version: int, tasks: Sequence[TaskView]) -> list[str]:
    """Return the commands that explain a failed version, the most useful first."""
    has_tasks = any(task.version == version and task.node_id for task in tasks)
    why = f"cube why {job}"
    return [logs_command(job, version), why] if has_tasks else [why]
