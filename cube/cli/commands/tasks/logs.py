"""`cube logs`."""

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

TASKS_MAX = 50  # at once: each holds a connection at two nodes, and a thread here
LOOK_S = 1.0  # for tasks that have come, when following
JOB_OVER = ("completed", "failed", "stopped")


class Wanted(msgspec.Struct, frozen=True):
    """Whose output. `task_id`: this one and no other; else of these group, slot and version, None: any.
    With a version: of all its tasks, finished ones too."""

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
    wanted = _what(client, name)
    if version is not None:
        number = version_number(version, wanted.job)
        wanted = msgspec.structs.replace(wanted, version=number)
    tasks = _tasks_of(client, wanted)
    if not tasks and wanted.version is not None:
        what = f"no tasks of {wanted.job} v{wanted.version} are kept"
        raise CommandError(NOT_FOUND, what, hint=f"cube job versions {wanted.job}")
    if not tasks and not follow:
        raise CommandError(
            NOT_FOUND, f"no output: no task of {name} has run yet", hint=f"cube why {wanted.job}"
        )
    streams = (stream,) if stream else ()
    query = Query(streams, None if all_ else tail, since, follow)
    is_one = wanted.task_id is not None or (wanted.slot is not None and version is None)
    printer = _Printer(settings, timestamps, not (no_prefix or is_one), raw)
    if is_one and not follow and not printer.changes_lines:
        _copy(client, tasks[0], query)  # as fast as it comes
        return
    if len(tasks) > TASKS_MAX:
        note(f"cube: only {TASKS_MAX} of {len(tasks)} tasks are shown; name a group or a task")
    sources = Sources(settings.another_client, query)
    for task in tasks[:TASKS_MAX]:
        sources.add(task)
    looks = _Looks(settings.another_client(), wanted, sources)
    for item in sources.lines(looks.is_over if follow else lambda: True):
        if item is None:
            sys.stdout.flush()
        else:
            printer.show(*item)
        if follow:
            looks.look()
    sys.stdout.flush()
    if sources.unread:  # told where it happened
        raise click.exceptions.Exit(FAILED)


def _what(client: Client, name: str) -> Wanted:
    if names_group(name):
        found, group = find_group(client, name)
        return Wanted(found.name, group)
    job, task_id = job_of(client, name)
    if task_id is None:
        return Wanted(job)
    task = client.task(task_id)
    if task.name == name:  # a slot has a name, whoever is in it
        return Wanted(job, task.group, task.slot)
    return Wanted(job, task_id=task.id)


def _tasks_of(client: Client, wanted: Wanted) -> list[TaskView]:
    """Those that run or should; of a job that has ended, the last one of each slot."""
    if wanted.task_id is not None:
        return [client.task(wanted.task_id)]
    tasks = [task for task in client.tasks(wanted.job) if wanted.takes(task)]
    if wanted.version is not None:
        return sorted(tasks, key=lambda task: (task.created_at or "", task.group, task.slot))
    newest = {task.name: task for task in sorted(tasks, key=lambda task: task.created_at or "")}
    shown = sorted(newest.values(), key=lambda task: (task.group, task.slot))
    return shown if wanted.slot is not None else present(tasks) or shown


def _copy(client: Client, task: TaskView, query: Query) -> None:
    pieces = client.logs(task.id, streams=query.streams, tail=query.tail, since=query.since)
    for piece in pieces:
        sys.stdout.buffer.write(piece)
    sys.stdout.buffer.flush()


class _Looks:
    """Finds tasks that have come since: replacements, and more of them."""

    def __init__(self, client: Client, wanted: Wanted, sources: Sources) -> None:
        self._client, self._wanted, self._sources = client, wanted, sources
        self._known = set(sources.tasks)
        self._is_first = True
        self._next = time.monotonic()
        self._told = False

    def look(self) -> None:
        if self._wanted.task_id is not None or time.monotonic() < self._next:
            return
        self._next = time.monotonic() + LOOK_S
        try:
            tasks = [
                task for task in self._client.tasks(self._wanted.job) if self._wanted.takes(task)
            ]
        except ClientError:
            return  # no agent answers now: the readers say so
        for task in tasks:
            if task.id in self._known:
                continue
            self._known.add(task.id)
            if self._is_first and task.state in ENDED:
                continue  # of the past, which was looked at already
            self._join(task)
        self._is_first = False

    def _join(self, task: TaskView) -> None:
        if len(self._sources.tasks) >= 4 * TASKS_MAX:
            if not self._told:
                note("cube: too many tasks have come and gone: run the command again")
            self._told = True
            return
        self._sources.add(task, is_new=True)

    def is_over(self) -> bool:
        """Nothing more can come of what is wanted."""
        wanted = self._wanted
        if wanted.task_id is not None:
            return True
        self._next = 0.0
        self.look()
        try:
            job = self._client.job(wanted.job)
            tasks = self._client.tasks(wanted.job)
        except ApiProblem as problem:
            return problem.status == 404
        except ClientError:
            return False
        if any(task.state not in ENDED for task in tasks if wanted.takes(task)):
            return False
        if wanted.version not in (None, job.version):
            return True
        group = None if wanted.group is None else job.groups.get(wanted.group)
        is_gone = wanted.group is not None and (
            group is None
            or (
                wanted.slot is not None
                and wanted.slot >= group.count
                and not is_everywhere(job, wanted.group)
            )
        )
        return is_gone or job.status in JOB_OVER


class _Printer:
    """Lines with the name of their task, a colour for each; control characters made harmless on a
    terminal, bytes as they are otherwise."""

    def __init__(self, settings: Settings, timestamps: bool, prefixed: bool, raw: bool) -> None:
        self._style = Style(settings)
        self._is_tamed = sys.stdout.isatty() and not raw
        self._json = settings.output == "json"
        self._timestamps = timestamps
        self._prefixed = prefixed
        self._colors: dict[str, str] = {}
        self._width = 0

    @property
    def changes_lines(self) -> bool:
        return self._is_tamed or self._json or self._timestamps or self._prefixed

    def show(self, task: TaskView, line: Line) -> None:
        write, data = sys.stdout.buffer.write, line.text
        if self._json:
            write(self._as_json(task, line).encode())
            return
        if self._is_tamed:
            data = self._tamed(data.decode(errors="replace")).encode()
        start = self._prefix(task) + (f"{line.at or '-'} ".encode() if self._timestamps else b"")
        write(start + data.replace(b"\n", b"\n" + start) + b"\n")

    def _as_json(self, task: TaskView, line: Line) -> str:
        told = {"task": task.name, "id": task.id, "node": task.node_name, "line": ""}
        told |= {"at": line.at} if self._timestamps else {}
        head, _, tail = json.dumps(told).partition('"line": ""')
        lines = line.text.decode(errors="replace").split("\n")
        return "".join([f'{head}"line": {json.dumps(text)}{tail}\n' for text in lines])

    def _tamed(self, text: str) -> str:
        if clean(text) == text:
            return text
        lines = (one.removesuffix("\r") for one in text.split("\n"))  # of a task with a terminal
        return "\n".join(map(self._style.output, lines))

    def _prefix(self, task: TaskView) -> bytes:
        if not self._prefixed:
            return b""
        label = f"{task.name}@{task.node_name}"
        self._width = max(self._width, len(label))
        color = self._colors.setdefault(task.id, PALETTE[len(self._colors) % len(PALETTE)])
        return (self._style.paint(label.ljust(self._width), color) + " ").encode()
