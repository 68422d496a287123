"""The `cube logs` command, which prints and follows the output of tasks."""

from __future__ import annotations

import json
import sys
import time

import click
import msgspec

from cube.cli.commands.tasks.logs_merge import Line, Query, Sources
from cube.cli.commands.tasks.task import present
from cube.cli.context import Count, Settings, command
from cube.cli.exits import FAILED, NOT_FOUND, CommandError, clean
from cube.cli.job_state import ENDED, is_everywhere, version_number
from cube.cli.names import find_group, job_of, names_group
from cube.cli.output import PALETTE, Style, note
from cube.client.client import Client
from cube.client.errors import ApiProblem, ClientError
from cube.model.views.tasks import TaskView

# Maximum number of tasks read at once. Each needs a local thread and a connection on two nodes.
TASKS_MAX = 50
POLL_INTERVAL_S = 1.0  # how often to check for new tasks when following
FINAL_JOB_STATUSES = ("completed", "failed", "stopped")


class Wanted(msgspec.Struct, frozen=True):
    """A filter that selects the tasks whose output is shown.

    `task_id` selects exactly one task. Otherwise `group`, `slot` and `version` must match, and None
    matches anything. If a version is given, its finished tasks are included.
    """

    job: str
    group: str | None = None
    slot: int | None = None
    task_id: str | None = None
    version: int | None = None

    def takes(self, task: TaskView) -> bool:
        return (
            task.node_id is not None
            and self.task_id in (None, task.id)
            and self.group in (None, task.group)
            and self.slot in (None, task.slot)
            and self.version in (None, task.version)
        )


@command("logs")
@click.argument("name", metavar="JOB|JOB/GROUP|TASK")
@click.option(
    "-f", "--follow", is_flag=True, help="Follow new output, including that of replacement tasks."
)
@click.option(
    "-n",
    "--tail",
    type=Count(0),
    default=100,
    help="Number of past lines of each task (default: 100).",
)
@click.option("--all", "all_", is_flag=True, help="Print all stored lines.")
@click.option(
    "--version", metavar="N", help="Tasks of this version of the job, including finished ones."
)
@click.option("--since", metavar="TIME", default="", help="Only lines newer than this, e.g. 10m.")
@click.option("-t", "--timestamps", is_flag=True, help="Show when each line was printed.")
@click.option(
    "--stream", type=click.Choice(["stdout", "stderr"]), help="Only stdout or only stderr."
)
@click.option("--no-prefix", is_flag=True, help="Do not prefix lines with the task's name.")
@click.option(
    "--raw", is_flag=True, help="On a terminal, print control characters too, not only colours."
)
def logs(
    settings: Settings, name: str, follow: bool, tail: int, all_: bool, since: str,
    timestamps: bool, stream: str | None, no_prefix: bool, raw: bool, version: str | None,
) -> None:  # fmt: skip
    """Print the output of a task, or of all tasks of a job or group, merged by time."""
    client = settings.client
    selector = _parse_selector(client, name)
    if version is not None:
        number = version_number(version, selector.job)
        selector = msgspec.structs.replace(selector, version=number)
    tasks = _tasks_of(client, selector)
    if not tasks and selector.version is not None:
        what = f"no tasks of {selector.job} v{selector.version} are kept"
        raise CommandError(NOT_FOUND, what, hint=f"cube job versions {selector.job}")
    if not tasks and not follow:
        raise CommandError(
            NOT_FOUND, f"no output: no task of {name} has run yet", hint=f"cube why {selector.job}"
        )
    streams = (stream,) if stream else ()
    query = Query(streams, None if all_ else tail, since, follow)
    is_single_task = selector.task_id is not None or (selector.slot is not None and version is None)
    printer = _Printer(settings, timestamps, not (no_prefix or is_single_task), raw)
    if is_single_task and not follow and not printer.changes_lines:
        _copy(client, tasks[0], query)  # No merging or formatting is needed, so copy at full speed.
        return
    if len(tasks) > TASKS_MAX:
        note(f"cube: only {TASKS_MAX} of {len(tasks)} tasks are shown; name a group or a task")
    sources = Sources(settings.another_client, query)
    for task in tasks[:TASKS_MAX]:
        sources.add(task)
    poller = _NewTaskPoller(settings.another_client(), selector, sources)
    for item in sources.lines(poller.is_over if follow else lambda: True):
        if item is None:
            sys.stdout.flush()
        else:
            printer.show(*item)
        if follow:
            poller.look()
    sys.stdout.flush()
    if sources.unread:  # the errors were already printed when they occurred
        raise click.exceptions.Exit(FAILED)


def _parse_selector(client: Client, name: str) -> Wanted:
    if names_group(name):
        found, group = find_group(client, name)
        return Wanted(found.name, group)
    job, task_id = job_of(client, name)
    if task_id is None:
        return Wanted(job)
    task = client.task(task_id)
    if task.name == name:  # A task name refers to the slot, including future tasks in it.
        return Wanted(job, task.group, task.slot)
    return Wanted(job, task_id=task.id)


def _tasks_of(client: Client, selector: Wanted) -> list[TaskView]:
    """Return the tasks whose output should be shown.

    These are the tasks that run or should run. For a finished job, they are the last task of each
    slot.
    """
    if selector.task_id is not None:
        return [client.task(selector.task_id)]
    tasks = [task for task in client.tasks(selector.job) if selector.takes(task)]
    if selector.version is not None:
        return sorted(tasks, key=lambda task: (task.created_at or "", task.group, task.slot))
    newest = {task.name: task for task in sorted(tasks, key=lambda task: task.created_at or "")}
    shown = sorted(newest.values(), key=lambda task: (task.group, task.slot))
    return shown if selector.slot is not None else present(tasks) or shown


def _copy(client: Client, task: TaskView, query: Query) -> None:
    pieces = client.logs(task.id, streams=query.streams, tail=query.tail, since=query.since)
    for piece in pieces:
        sys.stdout.buffer.write(piece)
    sys.stdout.buffer.flush()


class _NewTaskPoller:
    """A poller that finds replacement and additional tasks while logs are being followed."""

    def __init__(self, client: Client, wanted: Wanted, sources: Sources) -> None:
        self._client, self._selector, self._sources = client, wanted, sources
        self._known = set(sources.tasks)
        self._is_first = True
        self._next = time.monotonic()
        self._has_warned = False

    def look(self) -> None:
        if self._selector.task_id is not None or time.monotonic() < self._next:
            return
        self._next = time.monotonic() + POLL_INTERVAL_S
        try:
            tasks = [
                task
                for task in self._client.tasks(self._selector.job)
                if self._selector.takes(task)
            ]
        except ClientError:
            return  # No agent responds right now. The reader threads report that.
        for task in tasks:
            if task.id in self._known:
                continue
            self._known.add(task.id)
            if self._is_first and task.state in ENDED:
                continue  # Tasks that had already finished were handled by the initial listing.
            self._join(task)
        self._is_first = False

    def _join(self, task: TaskView) -> None:
        if len(self._sources.tasks) >= 4 * TASKS_MAX:
            if not self._has_warned:
                note("cube: too many tasks have come and gone: run the command again")
            self._has_warned = True
            return
        self._sources.add(task, is_new=True)

    def is_over(self) -> bool:
        """Return True if the selected tasks can produce no more output."""
        selector = self._selector
        if selector.task_id is not None:
            return True
        self._next = 0.0
        self.look()
        try:
            job = self._client.job(selector.job)
            tasks = self._client.tasks(selector.job)
        except ApiProblem as problem:
            return problem.status == 404
        except ClientError:
            return False
        if any(task.state not in ENDED for task in tasks if selector.takes(task)):
            return False
        if selector.version not in (None, job.version):
            return True
        group = None if selector.group is None else job.groups.get(selector.group)
        is_gone = selector.group is not None and (
            group is None
            or (
                selector.slot is not None
                and selector.slot >= group.count
                and not is_everywhere(job, selector.group)
            )
        )
        return is_gone or job.status in FINAL_JOB_STATUSES


class _Printer:
    """A printer that prefixes each line with its task's name, in one colour per task.

    Control characters are neutralized on a terminal. Otherwise the bytes are written unchanged.
    """

    def __init__(self, settings: Settings, timestamps: bool, prefixed: bool, raw: bool) -> None:
        self._style = Style(settings)
        self._sanitizes = sys.stdout.isatty() and not raw
        self._json = settings.output == "json"
        self._timestamps = timestamps
        self._prefixed = prefixed
        self._colors: dict[str, str] = {}
        self._width = 0

    @property
    def changes_lines(self) -> bool:
        return self._sanitizes or self._json or self._timestamps or self._prefixed

    def show(self, task: TaskView, line: Line) -> None:
        write, data = sys.stdout.buffer.write, line.text
        if self._json:
            write(self._as_json(task, line).encode())
            return
        if self._sanitizes:
            data = self._sanitize(data.decode(errors="replace")).encode()
        start = self._prefix(task) + (f"{line.at or '-'} ".encode() if self._timestamps else b"")
        write(start + data.replace(b"\n", b"\n" + start) + b"\n")

    def _as_json(self, task: TaskView, line: Line) -> str:
        fields = {"task": task.name, "id": task.id, "node": task.node_name, "line": ""}
        fields |= {"at": line.at} if self._timestamps else {}
        head, _, tail = json.dumps(fields).partition('"line": ""')
        lines = line.text.decode(errors="replace").split("\n")
        return "".join([f'{head}"line": {json.dumps(text)}{tail}\n' for text in lines])

    def _sanitize(self, text: str) -> str:
        if clean(text) == text:
            return text
        # Tasks with a terminal end their lines with CRLF.
        lines = (line.removesuffix("\r") for line in text.split("\n"))
        return "\n".join(map(self._style.output, lines))

    def _prefix(self, task: TaskView) -> bytes:
        if not self._prefixed:
            return b""
        label = f"{task.name}@{task.node_name}"
        self._width = max(self._width, len(label))
        color = self._colors.setdefault(task.id, PALETTE[len(self._colors) % len(PALETTE)])
        return (self._style.paint(label.ljust(self._width), color) + " ").encode()
