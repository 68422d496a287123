"""Run a module in a child process, so that the agent never imports the libraries that it needs."""

import asyncio
import contextlib
import os
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator

from cube.model.errors import Unavailable

LINE_BYTES_MAX = 1 << 20  # a certificate chain takes a few KiB


class Child:
    """A process that exchanges lines with the agent."""

    def __init__(self, process: Process, purpose: str) -> None:
        self._process = process
        self._purpose = purpose

    async def send(self, line: bytes) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(line + b"\n")
        with contextlib.suppress(ConnectionError):  # it has exited, which `receive` will report
            await self._process.stdin.drain()

    async def receive(self) -> bytes:
        """Return the next line. Raise Unavailable if the process has exited."""
        assert self._process.stdout is not None
        line = await self._process.stdout.readline()
        if not line.endswith(b"\n"):
            code = await self._process.wait()
            raise Unavailable(f"the {self._purpose} process exited with code {code}")
        return line


@contextlib.asynccontextmanager
async def running(module: str, purpose: str, stderr: int | None = None) -> AsyncIterator[Child]:
    """Run `python -m module` until the `with` block exits. May raise Unavailable."""
    try:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-P", "-m", module),
            stdin=PIPE,
            stdout=PIPE,
            stderr=stderr,
            limit=LINE_BYTES_MAX,
            # Pass on the module search path, so that imports do not depend on the working directory.
            env={**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
            start_new_session=True,
        )
    except OSError as error:
        raise Unavailable(f"cannot run {sys.executable}: {error.strerror}") from error
    try:
        yield Child(process, purpose)
    finally:
        if process.returncode is None:
            process.kill()
        await asyncio.shield(process.wait())
