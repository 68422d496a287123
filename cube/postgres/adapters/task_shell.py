"""Run shell scripts in a task's container."""

import asyncio
import contextlib
import re
from collections.abc import AsyncIterator, Awaitable, Callable

from cube.model.errors import DriverFailed, VolumeFailed
from cube.model.launch import PAUSED, Observation
from cube.model.sessions import ExecOrder, one_line
from cube.model.storage.operations import DETAIL_CHARS_MAX, FailureCode
from cube.model.task import Task
from cube.ports.driver import Driver
from cube.ports.session import Session

OUTPUT_BYTES_MAX = 1 << 20
ERROR_BYTES_MAX = 4 << 10
TIMEOUT_S = 60.0
THAW_POLL_S = 0.2
THAW_POLLS_MAX = 10
_CAUSE = re.compile(r"^.*(?i:error:).*|(FATAL|PANIC):.*")

OnError = Callable[[bytes], Awaitable[None]]  # gets each piece of a script's standard error
Hide = Callable[[str], str]  # redacts a task's secrets and variables, because viewers see failures


class Script:
    """A running script. `errors` has the end of its standard error."""

    def __init__(self, session: Session, hide: Hide) -> None:
        self._hide = hide
        self.session = session
        self.errors = b""

    async def chunks(self, on_error: OnError | None = None) -> AsyncIterator[bytes]:
        """Yield the standard output until the script exits."""
        async for piece in self.session.output():
            if piece.stream == "stdout":
                yield piece.data
                continue
            self.errors = (self.errors + piece.data)[-ERROR_BYTES_MAX:]
            if on_error is not None:
                await on_error(piece.data)

    async def finish(
        self, stdin: str = "", timeout_s: float = TIMEOUT_S, on_error: OnError | None = None
    ) -> tuple[int | None, str]:
        """Return the exit code and the output, and close the session. May raise VolumeFailed."""
        output = b""
        try:
            async with limited(timeout_s):
                await self.session.write(stdin.encode())
                async for chunk in self.chunks(on_error):
                    output += chunk
                    if len(output) > OUTPUT_BYTES_MAX:
                        raise VolumeFailed(FailureCode.REPLICATION, "a command printed too much")
                return await self.session.exit_code(), output.decode(errors="replace").strip()
        finally:
            await self.session.close()

    def failure(self, code: FailureCode = FailureCode.REPLICATION) -> VolumeFailed:
        """Return the error for a script that has failed."""
        if b"No space left on device" in self.errors:
            return VolumeFailed(FailureCode.NO_SPACE)
        return VolumeFailed(code, _cause(self.errors.decode(errors="replace"), self._hide))


def _cause(output: str, hide: Hide) -> str:
    lines = output.splitlines()
    # A server's log line begins with a time, which would make each failure look new.
    told = [found[0] for line in lines if (found := _CAUSE.search(line))]
    text = told[0] if told else " ".join(lines[-2:]) or "a command failed"
    return one_line(" ".join(hide(text).split()), DETAIL_CHARS_MAX)


@contextlib.asynccontextmanager
async def limited(timeout_s: float | None) -> AsyncIterator[None]:
    """Turn the driver's errors into VolumeFailed, and raise that too after the timeout."""
    try:
        async with asyncio.timeout(timeout_s):
            yield
    except DriverFailed as error:
        raise VolumeFailed(FailureCode.ENGINE, error.message) from error
    except TimeoutError:
        raise VolumeFailed(FailureCode.REPLICATION, "a command timed out") from None


class TaskShell:
    """The shell of one attempt of a task. All methods raise only VolumeFailed."""

    def __init__(self, driver: Driver, task: Task, hide: Hide) -> None:
        self._hide = hide
        self._driver = driver
        self._task = task

    def cause(self, output: str) -> str:
        """Return the line of a program's output that explains its failure, without any secrets."""
        return _cause(output, self._hide)

    async def inspect(self) -> Observation:
        async with limited(TIMEOUT_S):
            return await self._driver.inspect(self._task.id, self._task.attempt)

    async def start(self, text: str, *arguments: str) -> Script:
        """Start a script, whose session the caller must close."""
        order = ExecOrder(argv=("sh", "-c", text, "sh", *arguments))
        async with limited(TIMEOUT_S):
            return Script(await self._open(order), self._hide)

    async def _open(self, order: ExecOrder) -> Session:
        """Wait for a short freeze to end, such as that of a round of the server's other volumes."""
        for _ in range(THAW_POLLS_MAX):
            try:
                return await self._driver.open_exec(self._task.id, self._task.attempt, order)
            except DriverFailed as error:
                if error.code != PAUSED:
                    raise
            await asyncio.sleep(THAW_POLL_S)
        return await self._driver.open_exec(self._task.id, self._task.attempt, order)

    async def run(
        self,
        text: str,
        *arguments: str,
        stdin: str = "",
        timeout_s: float = TIMEOUT_S,
        on_error: OnError | None = None,
    ) -> str:
        """Run a script that must succeed, and return its output. Cancellation kills it."""
        script = await self.start(text, *arguments)
        code, output = await script.finish(stdin, timeout_s, on_error)
        if code != 0:
            raise script.failure()
        return output
