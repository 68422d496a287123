"""`cube`, the command line, as a script calls it: no terminal, no colours, times in UTC.

It runs in this process, which costs a hundredth of one for each command. What needs a terminal, or is
ended by signals, has to be started as a process.
"""

from __future__ import annotations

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


class Typed(io.StringIO):
    """A terminal at which somebody types this."""

    def isatty(self) -> bool:
        return True


class Done(NamedTuple):
    code: int
    out: str
    err: str


async def cube(
    api: Served, *words: str | Path, stdin: str | bytes = b"", cwd: Path = ROOT, **env: str
) -> Done:
    """Somebody who uses this node. `cube(api, "node ls")` is short for `cube(api, "node", "ls")`."""
    if len(words) == 1:
        words = tuple(str(words[0]).split())
    at = ("--addr", f"http://{api.address}")
    return await asyncio.to_thread(
        functools.partial(cube_alone, *at, *words, stdin=stdin, cwd=cwd, **env)
    )


def cube_alone(*words: str | Path, stdin: str | bytes = b"", cwd: Path = ROOT, **env: str) -> Done:
    """Without a cluster, unless the words or `env` name one."""
    with contextlib.ExitStack() as stack:
        # Files, not StringIO: some commands hand them on to programs.
        given, out, err = (
            stack.enter_context(tempfile.TemporaryFile("w+", encoding="utf-8")) for _ in range(3)
        )
        given.buffer.write(stdin if isinstance(stdin, bytes) else stdin.encode())
        given.seek(0)
        stack.enter_context(mock.patch.object(sys, "stdin", given))
        stack.enter_context(contextlib.redirect_stdout(out))
        stack.enter_context(contextlib.redirect_stderr(err))
        arguments = [str(word) for word in words]
        stack.enter_context(mock.patch.object(sys, "argv", [sys.argv[0], *arguments]))
        stack.callback(time.tzset)
        stack.enter_context(mock.patch.dict(os.environ, {"NO_COLOR": "1", "TZ": "UTC", **env}))
        time.tzset()
        stack.enter_context(contextlib.chdir(cwd))
        code = run(arguments)
        out.seek(0)
        err.seek(0)
        return Done(code, out.read(), err.read())
