"""The interface of an interactive command that runs in a task."""

from collections.abc import AsyncIterator
from typing import Protocol

from cube.model.sessions import ExecOutput

CLOSE_GRACE_MS = 2_000  # time allowed for a command to exit on its own after its caller disconnects


class Session(Protocol):
    """An exec session, which lasts from Driver.open_exec until close().

    A session supports one reader and one writer. Buffers are small, so the command blocks if its
    output is not read, and write() blocks if the command does not read its input. Methods raise
    only DriverFailed.
    """

    def output(self) -> AsyncIterator[ExecOutput]:
        """Stream the command's output until the command exits.

        Background processes may keep the streams open, but are not waited for. If the reader is
        cancelled, another call continues the output.
        """
        ...

    async def write(self, data: bytes) -> None:
        """Send input to the command, or drop the input if the command has stopped reading."""
        ...

    async def end_input(self) -> None:
        """Signal the end of input to the command. On a terminal, this sends Ctrl-D."""
        ...

    async def resize(self, rows: int, columns: int) -> None:
        """Resize the terminal and notify the command. Do nothing if there is no terminal."""
        ...

    async def exit_code(self) -> int | None:
        """Return the exit code after output() has ended, or None if it is unknown.

        The code is 128 + N if the command was killed by signal N. It is 126 or 127 if the command
        could not be executed or found, in which case the output contains an explanation.
        """
        ...

    async def close(self) -> None:
        """Disconnect from the command and release the session.

        A command whose input was not ended never takes this for the end of its input: it is killed
        first, or interrupted if it has a terminal. Any other command is killed if it is still
        running after CLOSE_GRACE_MS. This is idempotent.
        """
        ...


class SessionWrapper:
    """A base class for sessions that change some of another session's behaviour."""

    def __init__(self, session: Session) -> None:
        self._session = session

    def output(self) -> AsyncIterator[ExecOutput]:
        return self._session.output()

    async def write(self, data: bytes) -> None:
        await self._session.write(data)

    async def end_input(self) -> None:
        await self._session.end_input()

    async def resize(self, rows: int, columns: int) -> None:
        await self._session.resize(rows, columns)

    async def exit_code(self) -> int | None:
        return await self._session.exit_code()

    async def close(self) -> None:
        await self._session.close()
