"""A minimal terminal emulator that supports only the escape sequences that Cube prints."""

import codecs
import re

# an incomplete escape sequence at the end of the input
_INCOMPLETE = re.compile(r"\x1b(\[[?\d;]*)?$")
_PART = re.compile(r"\x1b\[([?\d;]*)([A-Za-z])|([\r\n])|([^\x1b\r\n])")


class Terminal:
    """An emulated screen.

    `lines` includes the scrollback. The cursor is always within the last `rows` lines.
    """

    def __init__(self, columns: int = 80, rows: int = 24) -> None:
        self.columns, self.rows = columns, rows
        self.lines = [""]
        self.colors = 0  # number of colour sequences received
        self._row = self._column = 0
        self._wraps = True
        self._decoder = codecs.getincrementaldecoder("utf-8")()
        self._pending = ""

    @property
    def text(self) -> list[str]:
        """Return the displayed lines, without trailing whitespace or trailing blank lines."""
        return "\n".join(line.rstrip() for line in self.lines).rstrip().split("\n")

    def feed(self, data: bytes) -> None:
        """Process a program's output. Raise AssertionError on an unsupported escape sequence."""
        text = self._pending + self._decoder.decode(data)
        cut = _INCOMPLETE.search(text)
        self._pending = "" if cut is None else cut[0]
        text = text.removesuffix(self._pending)
        at = 0
        while at < len(text):
            part = _PART.match(text, at)
            assert part is not None, repr(text[at : at + 20])
            at = part.end()
            number, command, control, character = part.groups()
            if command:
                self._apply_sequence(command, number)
            elif control == "\r":
                self._column = 0
            elif control == "\n":
                self._down()
            else:
                self._put(character)

    def _apply_sequence(self, command: str, number: str) -> None:
        match command:
            case "A":
                top = max(0, len(self.lines) - self.rows)
                self._row = max(top, self._row - int(number or 1))
            case "K":
                self.lines[self._row] = self.lines[self._row][: self._column]
            case "J":
                self.lines[self._row :] = [self.lines[self._row][: self._column]]
            case "m":
                self.colors += 1
            case "h" | "l":
                assert number == "?7"
                self._wraps = command == "h"
            case _:
                raise AssertionError(f"{number}{command}")

    def _down(self) -> None:
        self._row += 1
        if self._row == len(self.lines):
            self.lines.append("")

    def _put(self, character: str) -> None:
        if self._column == self.columns:
            if not self._wraps:
                return
            self._column = 0
            self._down()
        line = self.lines[self._row].ljust(self._column)
        self.lines[self._row] = line[: self._column] + character + line[self._column + 1 :]
        self._column += 1
