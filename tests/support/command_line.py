"""Runs the `cube` command as a script would: without a terminal or colours, and in UTC.

Commands run in the test process, which is a hundred times cheaper than starting a new process.
Tests that need a real terminal or signals must start a real process.
"""

import asyncio
import contextlib
import functools
import io
import os
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from cube.cli.root import run
from tests.fakes.served import Served

ROOT = Path(__file__).resolve().parents[2]


class TerminalInput(io.StringIO):
    """A fake terminal that supplies the given text as keyboard input."""

    def isatty(self) -> bool:
        return True


class Done(NamedTuple):
    code: int
    out: str
    err: str


async def cube(
    api: Served,
    *args: str | Path,
    stdin: str | bytes | TerminalInput = b"",
    cwd: Path = ROOT,
    **env: str,
) -> Done:
    """Run a `cube` command against the API server `api`.

    `cube(api, "node ls")` is short for `cube(api, "node", "ls")`.
    """
    if len(args) == 1:
        args = tuple(str(args[0]).split())
    address_args = ("--addr", f"http://{api.address}")
    return await asyncio.to_thread(
        functools.partial(cube_alone, *address_args, *args, stdin=stdin, cwd=cwd, **env)
    )


def cube_alone(
    *args: str | Path, stdin: str | bytes | TerminalInput = b"", cwd: Path = ROOT, **env: str
) -> Done:
    """Run a `cube` command with no cluster address, unless the arguments or `env` provide one."""
    with contextlib.ExitStack() as stack:
        # Use real files instead of StringIO, because some commands pass them to subprocesses.
        stdin_file, out, err = (
            stack.enter_context(tempfile.TemporaryFile("w+", encoding="utf-8")) for _ in range(3)
        )
        if isinstance(stdin, TerminalInput):
            stack.enter_context(mock.patch.object(sys, "stdin", stdin))
        else:
            stdin_file.buffer.write(stdin if isinstance(stdin, bytes) else stdin.encode())
            stdin_file.seek(0)
            stack.enter_context(mock.patch.object(sys, "stdin", stdin_file))
        stack.enter_context(contextlib.redirect_stdout(out))
        stack.enter_context(contextlib.redirect_stderr(err))
        arguments = [str(arg) for arg in args]
        stack.enter_context(mock.patch.object(sys, "argv", [sys.argv[0], *arguments]))
        stack.callback(time.tzset)
        stack.enter_context(mock.patch.dict(os.environ, {"NO_COLOR": "1", "TZ": "UTC", **env}))
        time.tzset()
        stack.enter_context(contextlib.chdir(cwd))
        code = run(arguments)
        out.seek(0)
        err.seek(0)
        return Done(code, out.read(), err.read())
