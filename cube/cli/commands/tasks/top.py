"""The `cube top` command, which shows the current resource usage of nodes and tasks.

Each sample takes one request per node. Rates are computed from two samples of the same task
attempt.
"""

import contextlib
import os
import select
import shutil
import sys
import termios
import time
import tty
from collections.abc import Callable, Iterator, Sequence

import click
import msgspec

from cube.cli.context import Settings, command
from cube.cli.exits import FAILED, clean
from cube.cli.output import Style, note, raw, table
from cube.client.client import Client
from cube.client.errors import ApiProblem, ClientError
from cube.model.units import format_size
from cube.model.views.nodes import NodeView
from cube.model.views.tasks import TaskStatsView

REFRESH_S = 2.0
SAMPLE_S = 1.0  # interval between the two usage samples from which a table is computed
# Maps each key press to a sort order. Names sort in ascending order, and all other columns in
# descending order.
_SORTS = {"c": "cpu", "m": "memory", "i": "io", "w": "network", "p": "pids", "n": "name"}


class Row(msgspec.Struct, frozen=True):
    """The resource usage of one task. Rates are per second, and None means unknown."""

    task: str
    id: str
    node: str
    cpu: float | None  # measured in CPU cores
    memory_bytes: int | None
    memory_limit_bytes: int | None
    pids: int | None
    read_rate: float | None = None
    written_rate: float | None = None
    received_rate: float | None = None
    sent_rate: float | None = None


class Sample(msgspec.Struct, frozen=True):
    nodes: tuple[NodeView, ...]
    tasks: dict[str, TaskStatsView]
    silent: tuple[str, ...]  # names of nodes that did not respond


@command("top")
@click.argument("job", required=False, metavar="[JOB]")
@click.option(
    "--sort",
    type=click.Choice(list(_SORTS.values())),
    default="cpu",
    help="Column to sort by (default: cpu).",
)
@click.option("--once", is_flag=True, help="Print once and exit.")
def top(settings: Settings, job: str | None, sort: str, once: bool) -> None:
    """Show the CPU, memory, I/O and process usage of nodes and tasks.

    On a terminal, the display updates continuously. Press q to quit, or sort by CPU (c), memory
    (m), I/O (i), network (w), processes (p) or name (n).
    """
    client = settings.client
    if job is not None:
        client.job(job)  # Report an error for an unknown job instead of printing an empty list.
    first = take_sample(client, job)
    is_live = sys.stdout.isatty() and sys.stdin.isatty() and not once and settings.output != "json"
    if not is_live:
        time.sleep(SAMPLE_S)
        second = take_sample(client, job)
        rows = sorted_rows(rates(first, second), sort)
        if settings.output == "json":
            raw(msgspec.json.encode({"nodes": second.nodes, "tasks": rows}))
        else:
            show(settings, second, rows)
        for name in second.silent:
            note(f"cube: node {name} is not responding; its tasks are not shown")
        if second.silent:
            raise click.exceptions.Exit(FAILED)
        return
    _live(settings, client, job, sort, first)


def take_sample(client: Client, job: str | None) -> Sample:
    """Collect a usage sample with one request to each node that is not down."""
    nodes = tuple(client.nodes())
    tasks: dict[str, TaskStatsView] = {}
    silent = []
    for node in nodes:
        if node.status in ("down", "left"):
            silent += [node.name] if node.status == "down" else []
            continue
        try:
            stats = client.node_stats(node.id)
        except ClientError as error:
            if isinstance(error, ApiProblem) and error.code == "forbidden":
                raise
            silent.append(node.name)
            continue
        if stats.failed and not stats.tasks:  # its driver is not responding
            silent.append(node.name)
        for item in stats.tasks:
            if job is None or item.name.partition(".")[0] == job:
                tasks[item.id] = item
    return Sample(nodes, tasks, tuple(silent))


def rates(before: Sample, now: Sample) -> list[Row]:
    """Return a row for each task in `now`, with its usage per second since `before`."""
    names = {node.id: node.name for node in now.nodes}
    rows = []
    for item in now.tasks.values():
        old = before.tasks.get(item.id)
        if old is not None and old.attempt != item.attempt:
            # the task has a new process or container, so its counters have restarted from zero
            old = None

        rate = _rate_of(old, item)
        rows.append(
            Row(
                item.name,
                item.id,
                names.get(item.node_id, item.node_id),
                cpu=rate("cpu_seconds"),
                memory_bytes=item.memory_bytes,
                memory_limit_bytes=item.memory_limit_bytes,
                pids=item.pids,
                read_rate=rate("read_bytes"),
                written_rate=rate("written_bytes"),
                received_rate=rate("received_bytes"),
                sent_rate=rate("sent_bytes"),
            )
        )
    return rows


def _rate_of(old: TaskStatsView | None, item: TaskStatsView) -> Callable[[str], float | None]:
    def rate(name: str) -> float | None:
        if old is None or item.at_ms <= old.at_ms:
            return None
        value, earlier = getattr(item, name), getattr(old, name)
        if value is None or earlier is None or value < earlier:
            return None
        return float((value - earlier) * 1000 / (item.at_ms - old.at_ms))

    return rate


def sorted_rows(rows: Sequence[Row], by: str) -> list[Row]:
    def size(row: Row) -> float:
        match by:
            case "cpu":
                return row.cpu or 0
            case "memory":
                return row.memory_bytes or 0
            case "io":
                return (row.read_rate or 0) + (row.written_rate or 0)
            case "network":
                return (row.received_rate or 0) + (row.sent_rate or 0)
            case "pids":
                return row.pids or 0
            case _:
                return 0

    return sorted(rows, key=lambda row: (-size(row), row.task, row.id))


def show(settings: Settings, sample: Sample, rows: Sequence[Row]) -> None:
    """Print each node's usage and capacity, followed by each task's usage and limits."""
    style = Style(settings)
    table(
        ["NODE", "STATUS", "CPU", "OF", "MEMORY", "OF", "TASKS"],
        [
            [
                node.name,
                style.state(node.status),
                *_host_cells(node),
                str(node.tasks),
            ]
            for node in sample.nodes
        ],
    )
    sys.stdout.write("\n")
    table(
        ["TASK", "NODE", "CPU", "MEMORY", "LIMIT", "PIDS", "READ/S", "WRITTEN/S", "IN/S", "OUT/S"],
        [
            [
                clean(row.task),
                row.node,
                _number(row.cpu),
                _size(row.memory_bytes),
                _size(row.memory_limit_bytes),
                "–" if row.pids is None else str(row.pids),
                *(
                    _size(rate)
                    for rate in (
                        row.read_rate,
                        row.written_rate,
                        row.received_rate,
                        row.sent_rate,
                    )
                ),
            ]
            for row in rows
        ],
    )


def _host_cells(node: NodeView) -> list[str]:
    """Return the table cells for a node's used cores, total cores, used memory and total memory."""
    used = node.used
    host = node.host
    if used is None:
        return ["–"] * 4
    cores, memory = ("–", "–") if host is None else (f"{host.cpu:g}", format_size(host.memory))
    return [f"{used.cpu:.2f}", cores, format_size(used.memory), memory]


def _number(value: float | None) -> str:
    return "–" if value is None else f"{value:.2f}"


def _size(value: float | None) -> str:
    return "–" if value is None else format_size(round(value))


def _live(settings: Settings, client: Client, job: str | None, sort: str, first: Sample) -> None:
    before = first
    now = first
    notice = ""
    with _alternate_screen():
        while True:
            rows = sorted_rows(rates(before, now), sort)
            height = shutil.get_terminal_size((80, 24)).lines - len(now.nodes) - 5
            sys.stdout.write("\x1b[H\x1b[J")
            show(settings, now, rows[: max(1, height)])
            silent = "no quorum: may be out of date; " if client.has_quorum is False else ""
            silent += f"not responding: {', '.join(now.silent)}; " if now.silent else ""
            sys.stdout.write(f"\n{notice or silent}by {sort}; quit: q, sort: c m i w p n")
            sys.stdout.flush()
            key = _read_key()
            if key in ("q", "Q", "\x03", "\x04"):
                return
            if key in _SORTS:
                sort = _SORTS[key]
                continue
            if key:
                continue
            try:
                before, now, notice = now, take_sample(client, job), ""
            except ClientError as error:
                notice = f"{error}; "[: shutil.get_terminal_size((80, 24)).columns - 40]


def _read_key() -> str:
    """Wait for a key press until the next refresh is due. Return the key, or "" if none was pressed."""
    fd = sys.stdin.fileno()
    if not select.select([fd], [], [], REFRESH_S)[0]:
        return ""
    return os.read(fd, 1).decode(errors="replace") or "q"  # quit at end of input


@contextlib.contextmanager
def _alternate_screen() -> Iterator[None]:
    """Switch to the terminal's alternate screen in cbreak mode, and restore it on exit."""
    fd = sys.stdin.fileno()
    before = termios.tcgetattr(fd)
    try:
        tty.setcbreak(fd)
        sys.stdout.write("\x1b[?1049h\x1b[?25l")
        yield
    except KeyboardInterrupt:
        pass
    finally:
        sys.stdout.write("\x1b[?25h\x1b[?1049l")
        sys.stdout.flush()
        termios.tcsetattr(fd, termios.TCSADRAIN, before)
