"""Spawn the fork server, guards and exec commands, always without a shell."""

import contextlib
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import cube
from cube.drivers.process.command import STDIN_FD

# Resolved at import, so that upgrading the package does not change the code that a running agent
# spawns.
PACKAGE_ROOT = str(Path(cube.__file__).parent.parent)
# Tasks must not inherit ignored signals. For example, `cube agent &` in a shell ignores SIGINT and
# SIGQUIT.
SIGNALS_TO_RESET = tuple(sorted(signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}))


def spawn(code: str, order: bytes, out: int, err: int, label: str, stdin: int | None = None) -> int:
    """Run the Python `code` of a helper process in a new POSIX session, and return its pid.

    The caller must reap the child with a ProcessWatch. The child inherits only four descriptors:
    the launch order (0), `out` (1), `err` (2) and `stdin` (3). `label` appears in the host's
    process list.
    """
    stdin_actions = [] if stdin is None else [(os.POSIX_SPAWN_DUP2, stdin, STDIN_FD)]
    with order_file(order) as order_fd:
        return os.posix_spawn(
            sys.executable,
            [sys.executable, "-I", "-S", "-c", code, PACKAGE_ROOT, label],
            {},
            file_actions=[
                (os.POSIX_SPAWN_DUP2, order_fd, 0),
                (os.POSIX_SPAWN_DUP2, out, 1),
                (os.POSIX_SPAWN_DUP2, err, 2),
                # Set up stdin last, because doing so may overwrite a descriptor that is duplicated
                # above.
                *stdin_actions,
            ],
            setsid=True,
            setsigmask=(),
            setsigdef=SIGNALS_TO_RESET,
        )


@contextlib.contextmanager
def order_file(order: bytes) -> Iterator[int]:
    """Yield the descriptor of a file in memory that contains the launch order."""
    fd = os.memfd_create("cube-order")
    try:
        view = memoryview(order)
        while view:
            view = view[os.write(fd, view) :]
        yield fd
    finally:
        os.close(fd)
