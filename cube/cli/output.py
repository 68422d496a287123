"""Helpers that print tables, colours and times for users, and raw API responses for scripts."""

import datetime
import re
import shutil
import sys
import textwrap
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import TYPE_CHECKING, TextIO

import click
import msgspec

from cube.cli.exits import CONTROL, clean
from cube.cli.options import Options
from cube.client.clustertime import now
from cube.model.units import format_duration

if TYPE_CHECKING:
    from cube.client.client import Client


COLORS = {
    "green": "32",
    "yellow": "33",
    "red": "31",
    "grey": "90",
    "bold": "1",
    "cyan": "36",
    "blue": "34",
    "magenta": "35",
    "light green": "92",
    "light yellow": "93",
    "light blue": "94",
    "light magenta": "95",
    "light cyan": "96",
}
# Colours for distinguishing items, ordered so that neighbours contrast. Red and grey are left out
# because they have special meanings.
PALETTE = (
    "cyan",
    "yellow",
    "magenta",
    "green",
    "blue",
    "light cyan",
    "light yellow",
    "light magenta",
    "light green",
    "light blue",
)
STATE_COLORS = {
    "running": "green",
    "protected": "green",
    "up": "green",
    "healthy": "green",
    "ready": "green",
    "completed": "grey",
    "alive": "green",
    "pending": "yellow",
    "late": "yellow",
    "second copy under way": "yellow",
    "up, deploying": "green",
    "down, deploying": "yellow",
    "on two hosts": "yellow",
    "failing over": "yellow",
    "not protected": "yellow",
    "unavailable": "red",
    "scheduled": "yellow",
    "preparing": "yellow",
    "starting": "yellow",
    "stopping": "yellow",
    "suspect": "yellow",
    "degraded": "yellow",
    "unknown": "grey",
    "stopped": "grey",
    "failed": "red",
    "failing": "red",
    "unreachable": "red",
    "rejected": "red",
    "lost": "red",
    "down": "red",
    "unhealthy": "red",
    "dead": "red",
    "left": "grey",
}
COLUMNS_DEFAULT = 80  # used if the terminal does not report its width
# Minimum wrap width for text below a table row. It applies even if the text then overflows the
# terminal.
COLUMNS_MIN = 20
UNDER_INDENT = 4  # indentation of text printed below a row
_ANSI = re.compile(r"\x1b\[[0-9;]*m")
_ESCAPES = re.compile(rf"({_ANSI.pattern}|\r\n)|{CONTROL.pattern}")


def out(text: str = "") -> None:
    """Print a line to stdout and flush it, so that piped output appears immediately."""
    sys.stdout.write(clean_but_colors(text) + "\n")
    sys.stdout.flush()


def note(text: str = "") -> None:
    """Print progress or advice to stderr, which keeps stdout free for data."""
    sys.stderr.write(clean_but_colors(text) + "\n")
    sys.stderr.flush()


def note_each(lines: Iterable[str]) -> None:
    """Print each different line once, as `note` does."""
    for line in dict.fromkeys(lines):
        note(line)


def actor_name(name: str, actor: str) -> str:
    """Format an actor such as `token:3fa9c1d2 (ana)`, omitting the name if it is empty."""
    return f"{actor} ({name})" if name else actor


def clean_but_colors(text: str) -> str:
    """Replace control characters as `clean` does, but keep colour codes.

    Colour codes are safe, because at worst they make text invisible.
    """
    return _ESCAPES.sub(lambda found: found[1] or "?", text)


class Style:
    """A text styler that adds colours only if they are enabled for `stream` (default: stdout)."""

    def __init__(self, options: Options, stream: TextIO | None = None) -> None:
        self._on = options.colored(stream or sys.stdout)

    def paint(self, text: str, color: str) -> str:
        return f"\x1b[{COLORS[color]}m{text}\x1b[0m" if self._on and text else text

    def output(self, line: str) -> str:
        """Sanitize a line of task output.

        Its colours are reset at the end of the line, or removed if colours are disabled.
        """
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
    """Print a table in which each column fits its widest cell, with two spaces between columns.

    On a terminal, the table is narrowed as described in `fitted`. Otherwise, or with `-o wide`, all
    columns are printed and each row takes one line.
    """
    lines = fitted(header, [list(row) for row in rows], terminal_width(), idle, spare, below)
    out("\n".join(map(clean_but_colors, lines)))


def out_with_comment(line: str, text: str) -> None:
    """Print `line` followed by `text`, on separate lines if the terminal is too narrow for both."""
    width = terminal_width()
    if width is None or len(_plain(line)) + 2 + len(text) <= width or not text:
        out(f"{line}  {text}".rstrip())
        return
    out(line.rstrip())
    for part in _wrap_below_row(text, width):
        out(part)


def _wrap_below_row(text: str, width: int) -> list[str]:
    """Wrap text into indented lines for printing below a table row."""
    indent = " " * UNDER_INDENT
    width = max(width, COLUMNS_MIN)
    return textwrap.wrap(text, width, initial_indent=indent, subsequent_indent=indent)


def terminal_width() -> int | None:
    """Return the terminal width available to tables, or None for pipes and `-o wide`."""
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
    """Return the lines of a table, narrowed to fit `width` if it is given.

    First, a column is dropped if each of its cells is empty, is `–`, or equals the column's entry
    in `idle`. If the lines are still too long, the column named by `below` is moved under each row.
    Finally, the columns listed in `spare` are dropped, starting with those whose cells are all
    equal.
    """
    lines = [list(header), *rows]
    widths = [max(len(_plain(line[i])) for line in lines) for i in range(len(header))]
    shown = list(range(len(header)))
    if width is not None and rows:
        empty_values = [{"", "–", idle.get(name, "")} for name in header]
        shown = [
            i for i in shown if not i or any(_plain(row[i]) not in empty_values[i] for row in rows)
        ]

    def is_too_long() -> bool:
        return width is not None and sum(widths[i] + 2 for i in shown) - 2 > width

    under = next((i for i in shown if header[i] == below), None) if is_too_long() else None
    if under is not None:
        shown.remove(under)
    droppable = [i for name in spare for i in shown if header[i] == name]
    for i in sorted(droppable, key=lambda i: len({row[i] for row in rows}) > 1):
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
    """Yield the lines of a table, including only the columns whose indexes are in `shown`.

    The text in the column `under` is indented and printed below each row except the header.
    """
    for number, line in enumerate(lines):
        cells = (line[i] + " " * (widths[i] - len(_plain(line[i]))) for i in shown)
        yield "  ".join(cells).rstrip()
        if under is not None and number and _plain(line[under]) not in ("", "–"):
            yield from _wrap_below_row(line[under], width)


def _plain(cell: str) -> str:
    return _ANSI.sub("", cell) if "\x1b" in cell else cell


def age(at: str | None, until: datetime.datetime | None = None) -> str:
    """Return the time elapsed since an RFC 3339 timestamp, in a short form such as `5m`.

    Return `–` if the timestamp is None.
    """
    if at is None:
        return "–"
    moment = datetime.datetime.fromisoformat(at)
    seconds = max(0, int(((until or now()) - moment).total_seconds()))
    return format_duration(seconds * 1000) if seconds else "0s"


def until(at: str) -> str:
    """Return the time remaining until an RFC 3339 timestamp, in a short form such as `5m`.

    Return `0s` if the timestamp is in the past.
    """
    left_s = (datetime.datetime.fromisoformat(at) - now()).total_seconds()
    return format_duration(max(0, int(left_s)) * 1000) if left_s >= 1 else "0s"


def write(data: bytes) -> None:
    """Write bytes to stdout unchanged, except that control characters are replaced on a terminal."""
    if sys.stdout.isatty():
        data = clean_but_colors(data.decode(errors="replace")).encode()
    sys.stdout.buffer.write(data)
    sys.stdout.flush()


def raw(body: bytes) -> None:
    """Print an API response body unmodified, ending with a newline."""
    write(body if body.endswith(b"\n") else body + b"\n")


def listing[T](
    options: Options,
    client: Client,
    path: str,
    read: Callable[[], list[T]],
    key: str = "name",
    **query: str,
) -> list[T] | None:
    """Return the items from `read` for display in a table, or None for other output formats.

    With `-o json`, print the API response for `path` instead. With `-o name`, print each item's
    `key` attribute instead.
    """
    if options.output == "json":
        raw(client.read_raw(path, limit="1000", **query))
        return None
    found = read()
    if options.output != "name":
        return found
    for item in found:
        out(getattr(item, key))
    return None


def print_json_result(options: Options, value: msgspec.Struct) -> None:
    """Print the API's response to a write request if `-o json` was given."""
    if options.output == "json":
        raw(msgspec.json.encode(value))
