"""Tables, colours and times for people; bodies of the API for programs."""

from __future__ import annotations

import datetime
import re
import shutil
import sys
import textwrap
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import TYPE_CHECKING, TextIO, TypeVar

import click
import msgspec

from cube.cli.exits import CONTROL, clean
from cube.cli.options import Options
from cube.client.clustertime import now
from cube.model.units import format_duration

if TYPE_CHECKING:
    from cube.client.client import Client

T = TypeVar("T")

COLORS = {
    "green": "32", "yellow": "33", "red": "31", "grey": "90", "bold": "1", "cyan": "36",
    "blue": "34", "magenta": "35", "light green": "92", "light yellow": "93", "light blue": "94",
    "light magenta": "95", "light cyan": "96",
}  # fmt: skip
# For telling things apart: no colour that means something, and neighbours that differ.
PALETTE = (
    "cyan", "yellow", "magenta", "green", "blue",
    "light cyan", "light yellow", "light magenta", "light green", "light blue",
)  # fmt: skip
STATE_COLORS = {
    "running": "green", "healthy": "green", "ready": "green", "completed": "grey", "alive": "green",
    "pending": "yellow", "scheduled": "yellow", "preparing": "yellow", "starting": "yellow",
    "stopping": "yellow", "suspect": "yellow", "degraded": "yellow", "unknown": "grey",
    "stopped": "grey", "failed": "red", "rejected": "red", "lost": "red", "down": "red",
    "unhealthy": "red", "dead": "red", "left": "grey",
}  # fmt: skip
COLUMNS_DEFAULT = 80  # of a terminal that does not say
COLUMNS_MIN = 20  # below that, text under a row is wider than the terminal
UNDER_INDENT = 4  # of what stands under a row
_ANSI = re.compile(r"\x1b\[[0-9;]*m")
_DRIVING = re.compile(rf"({_ANSI.pattern}|\r\n)|{CONTROL.pattern}")


def out(text: str = "") -> None:
    """A line of data, at once: whoever follows a stream through a pipe waits for it."""
    sys.stdout.write(clean_but_colors(text) + "\n")
    sys.stdout.flush()


def note(text: str = "") -> None:
    """Print a line of progress or advice on standard error, so that data can be piped."""
    sys.stderr.write(clean_but_colors(text) + "\n")
    sys.stderr.flush()


def actor_name(name: str, actor: str) -> str:
    """`token:3fa9c1d2 (ana)`; `name` may be empty."""
    return f"{actor} ({name})" if name else actor


def clean_but_colors(text: str) -> str:
    """clean(), but colours stay: they hide text at worst."""
    return _DRIVING.sub(lambda found: found[1] or "?", text)


class Style:
    """Colours, or not. `stream`: where they go, if not to standard output."""

    def __init__(self, options: Options, stream: TextIO | None = None) -> None:
        self._on = options.colored(stream or sys.stdout)

    def paint(self, text: str, color: str) -> str:
        return f"\x1b[{COLORS[color]}m{text}\x1b[0m" if self._on and text else text

    def output(self, line: str) -> str:
        """What a task has printed: its colours end with the line, and go where none are wanted."""
        if not self._on:
            return clean(_ANSI.sub("", line))
        return clean_but_colors(line) + ("\x1b[0m" if _ANSI.search(line) else "")

    def state(self, word: str) -> str:
        color = STATE_COLORS.get(word)
        return self.paint(word, color) if color else word


def table(
    header: Sequence[str],
    rows: Iterable[Sequence[str]],
    *,
    idle: Mapping[str, str] = MappingProxyType({}),
    spare: Sequence[str] = (),
    below: str = "",
) -> None:
    """Columns as wide as their widest cell, two spaces between, nothing at line ends. Where it is cut to
    fit a terminal, see `fitted`; elsewhere, and with `-o wide`, all columns, a line for each row."""
    for line in fitted(header, [list(row) for row in rows], room(), idle, spare, below):
        out(line)


def out_beside(line: str, text: str) -> None:
    """The line, and the text after it, or under it where a terminal has no room for both."""
    width = room()
    if width is None or len(_plain(line)) + 2 + len(text) <= width or not text:
        out(f"{line}  {text}".rstrip())
        return
    out(line.rstrip())
    for part in _under(text, width):
        out(part)


def _under(text: str, width: int) -> list[str]:
    """On lines of their own, under a row."""
    indent = " " * UNDER_INDENT
    width = max(width, COLUMNS_MIN)
    return textwrap.wrap(text, width, initial_indent=indent, subsequent_indent=indent)


def room() -> int | None:
    """Columns of the terminal that tables have to fit; None: a program reads them, or `-o wide`."""
    context = click.get_current_context(silent=True)
    options = None if context is None else context.find_object(Options)
    if not sys.stdout.isatty() or (options is not None and options.output == "wide"):
        return None
    return shutil.get_terminal_size((COLUMNS_DEFAULT, 24)).columns


def fitted(
    header: Sequence[str],
    rows: Sequence[Sequence[str]],
    width: int | None,
    idle: Mapping[str, str],
    spare: Sequence[str],
    below: str,
) -> list[str]:
    """The table's lines. With a width, columns that say nothing are left out: all cells are empty, `–` or
    what `idle` has for that column. If lines are still too long, the column `below` goes under its rows,
    then those of `spare` are left out, the ones that are all the same first."""
    lines = [list(header), *rows]
    widths = [max(len(_plain(line[i])) for line in lines) for i in range(len(header))]
    shown = list(range(len(header)))
    if width is not None and rows:
        silent = [{"", "–", idle.get(name, "")} for name in header]
        shown = [i for i in shown if not i or any(_plain(row[i]) not in silent[i] for row in rows)]

    def is_too_long() -> bool:
        return width is not None and sum(widths[i] + 2 for i in shown) - 2 > width

    under = next((i for i in shown if header[i] == below), None) if is_too_long() else None
    if under is not None:
        shown.remove(under)
    may_go = [i for name in spare for i in shown if header[i] == name]
    for i in sorted(may_go, key=lambda i: len({row[i] for row in rows}) > 1):
        if is_too_long():
            shown.remove(i)
    return list(_lines(lines, shown, widths, under, width or 0))


def _lines(
    lines: Sequence[Sequence[str]],
    shown: Sequence[int],
    widths: Sequence[int],
    under: int | None,
    width: int,
) -> Iterator[str]:
    """`shown`: columns. `under`: the one whose text follows each row but the first, indented."""
    for number, line in enumerate(lines):
        cells = (line[i] + " " * (widths[i] - len(_plain(line[i]))) for i in shown)
        yield "  ".join(cells).rstrip()
        if under is not None and number and _plain(line[under]) not in ("", "–"):
            yield from _under(line[under], width)


def _plain(cell: str) -> str:
    return _ANSI.sub("", cell)


def age(at: str | None, until: datetime.datetime | None = None) -> str:
    """`5m` since an RFC 3339 time; `–` for none."""
    if at is None:
        return "–"
    then = datetime.datetime.fromisoformat(at)
    seconds = max(0, int(((until or now()) - then).total_seconds()))
    return format_duration(seconds * 1000) if seconds else "0s"


def until(at: str) -> str:
    """`5m` from now to an RFC 3339 time; `0s` when it has passed."""
    left_s = (datetime.datetime.fromisoformat(at) - now()).total_seconds()
    return format_duration(max(0, int(left_s)) * 1000) if left_s >= 1 else "0s"


def write(data: bytes) -> None:
    """Byte for byte; on a terminal without what could drive it."""
    if sys.stdout.isatty():
        data = clean_but_colors(data.decode(errors="replace")).encode()
    sys.stdout.buffer.write(data)
    sys.stdout.flush()


def raw(body: bytes) -> None:
    """The API's answer, unmodified, with a line end."""
    write(body if body.endswith(b"\n") else body + b"\n")


def listing(
    options: Options, client: Client, path: str, read: Callable[[], list[T]], key: str = "name",
    **query: str,
) -> list[T] | None:  # fmt: skip
    """What `read` finds, for a table. None: with `-o json` or `-o name` it is printed here, as the API has
    it at `path`, or by its `key`."""
    if options.output == "json":
        raw(client.read_raw(path, limit="1000", **query))
        return None
    found = read()
    if options.output != "name":
        return found
    for one in found:
        out(getattr(one, key))
    return None


def answer(options: Options, value: msgspec.Struct) -> None:
    """With `-o json`, what the API answered to a write, on standard output."""
    if options.output == "json":
        raw(msgspec.json.encode(value))
