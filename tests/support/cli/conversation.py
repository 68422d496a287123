"""Helpers for unit/client/test_conversation.py, which other tests use too."""

import contextlib
import os
import pty
import select
import signal
import subprocess
import termios
import time
from collections.abc import Callable, Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
TIMEOUT_S = 30


def _restore_sigint() -> None:
    """Restore the default SIGINT handler, because SIGINT is ignored when tests run in the background."""
    signal.signal(signal.SIGINT, signal.default_int_handler)


class Terminal:
    """A program that runs on its own pseudo-terminal."""

    def __init__(self, arguments: list[str]) -> None:
        self.fd, inner = pty.openpty()
        self._inner = inner
        self.before = termios.tcgetattr(inner)
        self.program = subprocess.Popen(
            arguments,
            stdin=inner,
            stdout=inner,
            stderr=inner,
            cwd=ROOT,
            start_new_session=True,
            env={**os.environ, "TERM": "xterm"},
            preexec_fn=_restore_sigint,
        )
        self.seen = b""

    @property
    def is_as_before(self) -> bool:
        return termios.tcgetattr(self._inner) == self.before

    def until(self, wanted: Callable[[], bool]) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while not wanted():
            assert time.monotonic() < deadline, self.seen
            if select.select([self.fd], [], [], 0.05)[0]:
                self.seen += os.read(self.fd, 4096)

    def close(self) -> None:
        self.program.kill()
        self.program.wait()
        os.close(self.fd)
        os.close(self._inner)


@contextlib.contextmanager
def terminal(arguments: list[str]) -> Iterator[Terminal]:
    tty = Terminal(arguments)
    try:
        yield tty
    finally:
        tty.close()
