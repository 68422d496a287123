"""The `cube logs` command, which prints and follows the output of tasks."""

import json
import sys
from collections import deque
from collections.abc import Iterator
from typing import cast

import click
import msgspec

from cube.cli.context import Count, Settings, command
from cube.cli.exits import FAILED, NOT_FOUND, USAGE, CommandError, clean
from cube.cli.job_state import version_number
from cube.cli.names import find_group, job_of, names_group
from cube.cli.output import PALETTE, Style, note
from cube.client.client import Client
from cube.client.errors import ClientError
from cube.client.logs import is_refusal
from cube.model.network.ingress import INGRESS_JOB
from cube.model.views.tasks import LogLine, TaskView

TAIL_DEFAULT = 100
AGENT_TAIL_MAX = 500  # an agent may have no memory to select more requests than this
PREFIXES_MAX = 10_000  # maximum number of tasks whose colour is remembered


class Wanted(msgspec.Struct, frozen=True):
    """A filter that selects the tasks whose output is shown.

    If `task_id` is set, it selects exactly one task. Otherwise a task must match `group`, `slot`
    and `version`, where None matches anything. If a version is given, finished tasks of that
    version are included.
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
    help=f"Number of past lines per task, or of past requests (default: {TAIL_DEFAULT}; all "
    "with --since or "
    "--failed).",
)
@click.option(
    "--all", "all_", is_flag=True, help="Print all stored lines, including those of replaced tasks."
)
@click.option(
    "--version", metavar="N", help="Only tasks of this job version, including finished ones."
)
@click.option(
    "--since",
    metavar="TIME",
    default="",
    help="Only lines newer than this, e.g. 24h, including those of replaced tasks and failed attempts.",
)
@click.option(
    "--failed", is_flag=True, help="Only failed attempts, including those of earlier versions."
)
@click.option(
    "--requests",
    is_flag=True,
    help="Print the requests to the job's sites instead, from all nodes.",
)
@click.option("-t", "--timestamps", is_flag=True, help="Show when each line was printed.")
@click.option(
    "--stream", type=click.Choice(["stdout", "stderr"]), help="Only stdout or only stderr."
)
@click.option("--no-prefix", is_flag=True, help="Do not prefix lines with the task's name.")
@click.option(
    "--raw", is_flag=True, help="On a terminal, print control characters too, not only colours."
)
def logs(
    settings: Settings,
    name: str,
    follow: bool,
    tail: int | None,
    all_: bool,
    since: str,
    failed: bool,
    requests: bool,
    timestamps: bool,
    stream: str | None,
    no_prefix: bool,
    raw: bool,
    version: str | None,
) -> None:
    """Print the output of a task, or of all tasks of a job or group, merged by time."""
    if requests:
        _check_request_options(name, failed=failed, stream=stream, version=version)
        count = TAIL_DEFAULT if tail is None and not since else tail
        printer = _Printer(settings, timestamps=True, prefixed=not no_prefix, raw=raw)
        _show_requests(settings.client, name, printer, None if all_ else count, since, follow)
        return
    if failed and follow:
        raise CommandError(
            USAGE, "--failed cannot be used with --follow", hint=f"cube logs {name} --failed"
        )
    with_replaced = all_ or bool(since)
    if tail is None:
        tail = TAIL_DEFAULT
        all_ = all_ or failed or bool(since)
    client = settings.client
    selector = _parse_selector(client, name)
    if version is not None:
        number = version_number(version, selector.job)
        selector = msgspec.structs.replace(selector, version=number)
    tasks = _tasks_of(client, selector)
    if not tasks and not failed and not since:
        _check_may_have_no_tasks(name, selector, follow)
    is_single_task = selector.task_id is not None or (selector.slot is not None and version is None)
    printer = _Printer(settings, timestamps, not (no_prefix or is_single_task), raw)
    has_failures = failed or (bool(since) and selector.task_id is None)
    is_merged = has_failures or (with_replaced and selector.task_id is None and len(tasks) > 1)
    if is_single_task and not (follow or is_merged or printer.changes_lines):
        # The output needs no merging or formatting, so copy it directly, which is faster.
        newest = max(reversed(tasks), key=lambda task: task.created_at or "")
        streams = (stream,) if stream else ()
        for piece in client.logs(
            newest.id, streams=streams, tail=None if all_ else tail, since=since
        ):
            sys.stdout.buffer.write(piece)
        sys.stdout.buffer.flush()
        return
    filters = {"stream": stream or "", "since": since}
    if selector.task_id is not None and not failed:
        filters["tail"] = "all" if all_ else str(tail)
        batches = client.task_log_lines(selector.task_id, follow=follow, **filters)
    else:
        filters |= {"tail": "all", "task_tail": "" if all_ else str(tail)}
        filters |= _task_filters(selector, [] if with_replaced else tasks)
        filters |= {"failed": "only", "failure": selector.task_id or ""} if failed else {}
        batches = client.job_log_lines(selector.job, follow=follow, **filters)
    _print(batches, printer, follow)
    if failed and not printer.has_printed:
        note(f"no failed attempts of {name} were found")


def _check_request_options(name: str, **given: object) -> None:
    for option, value in given.items():
        if value:
            what = f"--{option} cannot be used with --requests"
            raise CommandError(USAGE, what, hint=f"cube logs {name} --requests")


def _show_requests(
    client: Client, name: str, printer: _Printer, tail: int | None, since: str, follow: bool
) -> None:
    """Print the access log of a job or group. `tail` counts the requests of all nodes together."""
    selector = _parse_selector(client, name)
    job = selector.job
    group = selector.group
    if selector.slot is not None or selector.task_id is not None:
        what = f"{name} is a task, but requests are logged for a job or a group"
        raise CommandError(USAGE, what, hint=f"cube logs {job} --requests")
    groups = cast("dict[str, dict[str, object]]", client.job(job).spec["groups"])
    has_sites = any(spec.get("ingress") for one, spec in groups.items() if group in (None, one))
    has_sites |= job == INGRESS_JOB  # it has the dashboard's site
    follow = follow and has_sites
    is_long = tail is not None and tail > AGENT_TAIL_MAX
    filters = {"tail": "all", "since": since, "group": group or ""}
    if tail is not None:
        filters["task_tail" if is_long else "tail"] = str(tail)
    batches = client.request_lines(job, follow=follow, **filters)
    _print(_last(batches, tail) if is_long and not follow else batches, printer, follow)
    if not (printer.has_printed or has_sites):
        hint = f"cube logs {name}    for the output of its tasks"
        raise CommandError(NOT_FOUND, f"no requests: {name} has no site", hint=hint)


def _last(batches: Iterator[list[LogLine]], count: int | None) -> Iterator[list[LogLine]]:
    """Yield the notices about nodes, and then the last `count` other lines."""
    last: deque[LogLine] = deque(maxlen=count)
    for lines in batches:
        last += (line for line in lines if line.task)
        yield [line for line in lines if not line.task]
    yield list(last)


def _check_may_have_no_tasks(name: str, selector: Wanted, follow: bool) -> None:
    job = selector.job
    version = selector.version
    if version is not None:
        hint = f"cube job versions {job}\ncube logs {name} --version {version} --failed"
        raise CommandError(NOT_FOUND, f"there are no stored tasks of {job} v{version}", hint=hint)
    if not follow:
        what = f"no output: no task of {name} has run yet"
        raise CommandError(NOT_FOUND, what, hint=f"cube why {job}")


def _parse_selector(client: Client, name: str) -> Wanted:
    if names_group(name):
        found, group = find_group(client, name)
        return Wanted(found.name, group)
    job, task_id = job_of(client, name)
    if task_id is None:
        return Wanted(job)
    task = client.task(task_id)
    # A task name identifies a slot, so it also selects future tasks in that slot.
    if task.name == name and not task.one_off:
        return Wanted(job, task.group, task.slot)
    return Wanted(job, task_id=task.id)


def _tasks_of(client: Client, selector: Wanted) -> list[TaskView]:
    if selector.task_id is not None:
        return [client.task(selector.task_id)]
    tasks = [task for task in client.tasks(selector.job, one_offs=True) if selector.takes(task)]
    scheduled = client.job(selector.job).schedules if any(task.one_off for task in tasks) else {}
    return [task for task in tasks if not task.one_off or task.group in scheduled]


def _task_filters(selector: Wanted, tasks: list[TaskView]) -> dict[str, str]:
    """Return the query parameters that select the same tasks again after a reconnect.

    Without `tasks`, replaced tasks are selected too.
    """
    filters = {"group": selector.group or ""}
    if selector.slot is not None:
        filters["slot"] = str(selector.slot)
    if selector.version is not None:
        return filters | {"version": str(selector.version)}
    # Select the current tasks by the timestamp of their latest change rather than by the local
    # time, which may differ from the cluster's time.
    times = (at or "" for task in tasks for at in (task.created_at, task.finished_at))
    return filters | {"current_at": max(times, default="")}


def _print(batches: Iterator[list[LogLine]], printer: _Printer, follow: bool) -> None:
    """Print task output to stdout and notices about nodes to stderr.

    Exit with code FAILED if any output is missing that a later request might return. In follow
    mode, the agent is responsible for retrying requests to a failing node.
    """
    is_incomplete = False
    try:
        for lines in batches:
            printer.show([line for line in lines if line.task])
            for notice in (line for line in lines if not line.task):
                note(clean(": ".join(filter(None, ("cube", notice.node, notice.text)))))
                is_incomplete |= not (follow or notice.expired)
    except ClientError as error:
        if is_refusal(error):
            raise
        note(f"cube: {clean(str(error))}")
        is_incomplete = True
    if is_incomplete:
        raise click.exceptions.Exit(FAILED)


class _Printer:
    """A printer that prefixes each line with its task's name, in a different colour per task.

    Control characters are sanitized if the output is a terminal. Otherwise the bytes are written
    unchanged.
    """

    def __init__(self, settings: Settings, timestamps: bool, prefixed: bool, raw: bool) -> None:
        self._style = Style(settings)
        self._sanitizes = sys.stdout.isatty() and not raw
        self._json = settings.output == "json"
        self._timestamps = timestamps
        self._prefixed = prefixed
        self._colors: dict[str, str] = {}
        self._width = 0
        self.has_printed = False

    @property
    def changes_lines(self) -> bool:
        return self._sanitizes or self._json or self._timestamps or self._prefixed

    def show(self, lines: list[LogLine]) -> None:
        pieces: list[bytes] = []  # written at once, in case stdout is unbuffered
        task_id = None
        prefix = b""
        self.has_printed |= bool(lines)
        for line in lines:
            text = f"-- cube: {line.text} --" if line.stream == "cube" else line.text
            if self._json:
                pieces.append(self._as_json(line, text).encode())
                continue
            if task_id != line.task_id:
                task_id = line.task_id
                prefix = self._prefix(line)
            stamp = f"{line.at or '-'} ".encode() if self._timestamps else b""
            data = self._sanitize(text).encode() if self._sanitizes else line.raw or text.encode()
            pieces += (prefix, stamp, data, b"\n")
        sys.stdout.buffer.write(b"".join(pieces))
        sys.stdout.buffer.flush()

    def _as_json(self, line: LogLine, text: str) -> str:
        if line.request is not None:
            request = msgspec.structs.asdict(line.request)
            return json.dumps({"at": line.at, "node": line.node} | request) + "\n"
        fields = {"task": line.task, "id": line.task_id, "node": line.node, "line": text}
        fields |= {"at": line.at or ""} if self._timestamps else {}
        return json.dumps(fields) + "\n"

    def _sanitize(self, text: str) -> str:
        if clean(text) == text:
            return text
        # Tasks with a terminal end their lines with CRLF.
        return self._style.output(text.removesuffix("\r"))

    def _prefix(self, line: LogLine) -> bytes:
        if not self._prefixed:
            return b""
        label = f"{line.task}@{line.node}"
        self._width = max(self._width, len(label))
        if len(self._colors) > PREFIXES_MAX:
            self._colors.clear()
        color = self._colors.setdefault(line.task_id, PALETTE[len(self._colors) % len(PALETTE)])
        return (self._style.paint(label.ljust(self._width), color) + " ").encode()
