"""A block of lines at the bottom of a terminal that is redrawn in place.

Each frame is a single write that starts and ends with the cursor below the last line. The terminal
is therefore left in a usable state no matter how the program exits. If the terminal becomes
narrower, part of the old frame remains, because guessing what to clear could erase other programs'
output.
"""

import contextlib
import os
import signal
import sys
from collections.abc import Iterator, Sequence

_SIZE_UNKNOWN = (80, 24)
# Disable line wrapping, so that lines with double-width characters are cut off at the right edge.
_NO_WRAP = "\x1b[?7l"
_WRAP = "\x1b[?7h"


class Screen:
    """The redrawable area on standard error, which must be a terminal."""

    def __init__(self) -> None:
        self._lines: tuple[str, ...] = ()
        self._columns = 0
        with contextlib.suppress(ValueError):  # signal handlers can be set only in the main thread
            signal.signal(signal.SIGCONT, self._forget)

    def _forget(self, *_: object) -> None:
        """Discard the record of drawn lines after the process is suspended and resumed.

        After Ctrl-Z and `fg`, the shell has printed its own output below those lines.
        """
        self._lines = ()

    def draw(self, lines: Sequence[str]) -> None:
        """Replace the previously drawn lines. Each line must be narrower than the terminal."""
        if not _is_foreground():
            self._forget()
            return
        columns, _ = terminal_size()
        if (tuple(lines), columns) == (self._lines, self._columns):
            return
        # Clear the rest of each line after writing its text, to avoid flicker.
        text = "".join(f"{line}\x1b[K\n" for line in lines)
        with _deferring_ctrl_c():
            self._write(f"{_NO_WRAP}{self._up()}{text}\x1b[J{_WRAP}")
            self._lines = tuple(lines)
            self._columns = columns

    def clear(self) -> None:
        """Erase the drawn lines, so that the next output takes their place."""
        with _deferring_ctrl_c():
            if self._lines:
                self._write(f"{self._up()}\x1b[J")
            self._lines = ()

    def _up(self) -> str:
        """Return the escape sequence that moves the cursor to the first drawn line.

        If the terminal became narrower and rewrapped the lines, part of the old frame stays above
        the cursor. The extra rows cannot be counted reliably, because some terminals do not rewrap
        and tmux reports size changes late. A wrong count could erase other output.
        """
        return f"\r\x1b[{len(self._lines)}A" if self._lines else "\r"

    @staticmethod
    def _write(text: str) -> None:
        sys.stderr.write(text)
        sys.stderr.flush()


@contextlib.contextmanager
def _deferring_ctrl_c() -> Iterator[None]:
    """Defer Ctrl-C, so that the record of drawn lines always matches what is on the screen.

    That record is needed to clear the screen correctly.
    """
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _is_foreground() -> bool:
    """Return False if the process is in the background, where drawing would disturb the shell."""
    try:
        return os.tcgetpgrp(sys.stderr.fileno()) == os.getpgrp()
    except OSError:  # the terminal belongs to another session
        return True


def terminal_size() -> tuple[int, int]:
    """Return the size of stderr's terminal as (columns, rows), or a default if it is unknown."""
    try:
        size = os.get_terminal_size(sys.stderr.fileno())
    except OSError, ValueError:
        return _SIZE_UNKNOWN
    return (size.columns or _SIZE_UNKNOWN[0], size.lines or _SIZE_UNKNOWN[1])
