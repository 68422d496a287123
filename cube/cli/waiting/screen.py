"""Lines at the end of a terminal that are redrawn in place.

What is there is always whole: each picture is one write, which begins and ends with the cursor below the
last line. So whatever ends the program, Ctrl-C or kill, leaves a terminal that needs no repair.

If the terminal became narrower, a piece of the old picture stays: guessing what to clear could take away
lines of others.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from collections.abc import Iterator, Sequence

_SIZE_UNKNOWN = (80, 24)
# Without wrapping at the right edge: characters that take two columns are cut there, not continued.
_NO_WRAP, _WRAP = "\x1b[?7l", "\x1b[?7h"


class Screen:
    """Standard error, which is a terminal."""

    def __init__(self) -> None:
        self._lines: tuple[str, ...] = ()
        self._columns = 0
        with contextlib.suppress(ValueError):  # not the main thread
            signal.signal(signal.SIGCONT, self._forget)

    def _forget(self, *_: object) -> None:
        """After Ctrl-Z and `fg`: the shell has written below the lines, so new ones begin there."""
        self._lines = ()

    def draw(self, lines: Sequence[str]) -> None:
        """These lines stand where the last ones were. None may be as wide as the terminal."""
        if not _is_in_front():
            self._forget()
            return
        columns, _ = terminal_size()
        if (tuple(lines), columns) == (self._lines, self._columns):
            return
        # The rest of each line is cleared after its text, so nothing flickers.
        text = "".join(f"{line}\x1b[K\n" for line in lines)
        with _ctrl_c_later():
            self._write(f"{_NO_WRAP}{self._up()}{text}\x1b[J{_WRAP}")
            self._lines, self._columns = tuple(lines), columns

    def clear(self) -> None:
        """The lines are gone, and what is printed next takes their place."""
        with _ctrl_c_later():
            if self._lines:
                self._write(f"{self._up()}\x1b[J")
            self._lines = ()

    def _up(self) -> str:
        """To the first line. A terminal that became narrower may have broken lines in two, and then some of
        the old picture stays above. To count those rows would be a guess, and a wrong one takes away what
        others have printed: some terminals break no lines, and tmux tells of its new size late."""
        return f"\r\x1b[{len(self._lines)}A" if self._lines else "\r"

    @staticmethod
    def _write(text: str) -> None:
        sys.stderr.write(text)
        sys.stderr.flush()


@contextlib.contextmanager
def _ctrl_c_later() -> Iterator[None]:
    """What is known of the screen is what is on it, also for whoever clears it after Ctrl-C."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _is_in_front() -> bool:
    """Return False in the background of a shell: its user types where the lines would be drawn."""
    try:
        return os.tcgetpgrp(sys.stderr.fileno()) == os.getpgrp()
    except OSError:  # the terminal of another session
        return True


def terminal_size() -> tuple[int, int]:
    """Columns and rows of standard error. A terminal that says 0 does not know."""
    try:
        size = os.get_terminal_size(sys.stderr.fileno())
    except (OSError, ValueError):
        return _SIZE_UNKNOWN
    return (size.columns or _SIZE_UNKNOWN[0], size.lines or _SIZE_UNKNOWN[1])
