"""The global options that control a command's output and timeout."""

import contextlib
import os
from typing import TextIO

from cube.cli.exits import USAGE, CommandError

FORMATS = ("table", "wide", "json", "name")


class Options:
    """The output and timeout options. If an option is given twice, the later value wins."""

    def __init__(self) -> None:
        self.output = "table"
        self.no_color = False
        self.timeout: str | None = None

    @property
    def timeout_s(self) -> float | None:
        """Return the timeout in seconds, or None to wait indefinitely."""
        if self.timeout is None:
            return None
        from cube.model.units import parse_duration_ms

        text: str | float = self.timeout
        with contextlib.suppress(ValueError):
            text = float(self.timeout)  # a plain number means seconds
        try:
            return parse_duration_ms(text) / 1000
        except ValueError as error:
            raise CommandError(USAGE, f"--timeout: {error}") from None

    def colored(self, stream: TextIO) -> bool:
        """Return True if `stream` is a terminal and colours are not disabled."""
        return (
            not self.no_color
            and not os.environ.get("NO_COLOR")
            and not os.environ.get("CUBE_NO_COLOR")
            and os.environ.get("TERM") != "dumb"
            and stream.isatty()
        )
