"""Record commands and timed events, and draw them as a picture of a terminal."""

import io
import re
from pathlib import Path

from rich.console import Console
from rich.text import Text


class Timeline:
    """A list of commands with their output, and of events. Consecutive events are sorted by time."""

    def __init__(self) -> None:
        self._lines: list[Text] = []
        self._events: list[tuple[float, str]] = []

    def add_event(self, after_s: float, text: str) -> None:
        self._events.append((after_s, text))

    def add_command(self, line: str, output: str) -> None:
        """Add the events so far, and then the command."""
        for after_s, text in sorted(self._events):
            self._lines.append(Text.assemble((f"{after_s:5.1f} s  ", "cyan"), (text, "yellow")))
        self._lines += [Text()] * bool(self._events)
        self._lines += [Text(f"$ {line}", "bold"), Text(output.rstrip()), Text()]
        self._events.clear()

    def __str__(self) -> str:
        return "\n".join(line.plain for line in self._lines)

    def save_svg(self, path: Path) -> None:
        width = max(map(len, str(self).splitlines()))
        console = Console(record=True, width=width, file=io.StringIO())
        console.print(*self._lines[:-1], sep="\n")
        svg = console.export_svg(title="A host loses power", unique_id="t")
        # A picture on GitHub cannot load fonts.
        path.write_text(re.sub(r"\s*@font-face \{.*?\}", "", svg, flags=re.DOTALL))
