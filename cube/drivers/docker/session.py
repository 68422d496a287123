"""The implementation of cube.ports.session.Session for containers."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator
from typing import Any

from cube.drivers.docker import containers
from cube.drivers.docker.engine.connection import (
    CONNECTION_ERRORS,
    SWITCHING_PROTOCOLS,
    Connection,
    connect,
)
from cube.drivers.docker.engine.engine import Client, Engine
from cube.drivers.docker.engine.failures import engine_down, explain
from cube.drivers.docker.engine.frames import Frames
from cube.drivers.docker.exec import ANSWER_S, DETACH_KEYS, Prepared, is_over, kill_exec
from cube.drivers.docker.labels import NodeLabels
from cube.drivers.input_guard import InputGuard
from cube.model.errors import DriverFailed
from cube.model.ids import TaskId
from cube.model.sessions import NOT_EXECUTABLE, NOT_FOUND, ExecOrder, ExecOutput
from cube.ports.session import CLOSE_GRACE_MS

# prefix of the engine's error message in the exec's output
COULD_NOT_START = b"OCI runtime exec failed"
# Number of times to poll for the exit code, at 50 ms intervals. The engine records the code shortly
# after the streams end.
EXIT_CODE_POLLS = 40
# Number of times to poll for the pid, at 50 ms intervals. A process may print output before the
# engine has recorded its pid.
PID_POLLS = 20
POLL_INTERVAL_MS = 50
# Number of times to try resizing the terminal, at 50 ms intervals. The terminal is created shortly
# after the engine responds.
RESIZE_TRIES = 20


async def open_session(
    engine: Engine, node_labels: NodeLabels, task_id: TaskId, attempt: int, order: ExecOrder
) -> DockerSession:
    """Start an interactive exec in the attempt's container. See Driver.open_exec."""

    def prepare(client: Client) -> tuple[Prepared, str]:
        inspected = containers.running(client, node_labels, task_id, attempt)
        created: Any = client.exec_create(
            inspected["Id"],
            list(order.argv),
            stdin=True,
            tty=order.tty,
            environment={"TERM": order.term} if order.tty and order.term else None,
            detach_keys=DETACH_KEYS,
        )
        engine.commands.add(created["Id"])
        return Prepared(inspected["Id"], created["Id"]), client.api_version

    prepared, version = await engine.call(prepare)
    connection = await connect(engine)
    try:
        async with asyncio.timeout(ANSWER_S):
            await connection.request(
                "POST",
                f"/v{version}/exec/{prepared.exec_id}/start",
                {"Connection": "Upgrade", "Upgrade": "tcp", "Content-Type": "application/json"},
                json.dumps({"Detach": False, "Tty": order.tty}).encode(),
            )
        if connection.status != SWITCHING_PROTOCOLS:
            raise await connection.problem()
    except (*CONNECTION_ERRORS, TimeoutError) as error:
        await _abort_exec(engine, prepared, connection)
        raise engine_down(
            f"the command could not be started: {str(error) or 'timed out'}"
        ) from None
    except asyncio.CancelledError:  # the caller has disconnected
        await _abort_exec(engine, prepared, connection)
        raise
    except DriverFailed:
        await connection.close()
        engine.commands.discard(prepared.exec_id)
        raise
    try:
        return DockerSession(engine, prepared, connection, order)
    except DriverFailed:
        await _abort_exec(engine, prepared, connection)
        raise


async def _abort_exec(engine: Engine, prepared: Prepared, connection: Connection) -> None:
    """Kill the exec, which may have started or may be about to start, and close the connection."""
    try:
        await kill_exec(engine, prepared)
    finally:
        await connection.close()
    engine.commands.discard(prepared.exec_id)


class DockerSession:
    """An interactive exec on its own connection. The exit code and pid are polled separately."""

    def __init__(
        self, engine: Engine, prepared: Prepared, connection: Connection, order: ExecOrder
    ) -> None:
        self._engine = engine
        self._prepared = prepared
        self._connection = connection
        self._is_terminal = order.tty
        self._code: int | None = None  # exit code to report if the command could not be started
        self._has_ended = self._is_closed = False
        self._is_input_over = False
        self._frames = Frames()
        self._guard = None if order.tty else InputGuard(connection.fileno())
        self._sizing: asyncio.Task[None] | None = None
        if order.tty:
            self._sizing = asyncio.create_task(self._resize(order.rows, order.columns))

    async def output(self) -> AsyncIterator[ExecOutput]:
        is_first = True
        try:
            async for stream, data in self._pieces():
                if is_first and data.startswith(COULD_NOT_START) and await self._never_started():
                    data = self._explain(data)
                    stream = "stdout" if self._is_terminal else "stderr"
                is_first = False
                yield ExecOutput(stream, data)
        except CONNECTION_ERRORS as error:
            if not self._is_closed:
                raise engine_down(f"lost the command's output: {error}") from None
        self._has_ended = True
        self._release_guard()

    async def _never_started(self) -> bool:
        """Return True if the command never started.

        Output that looks like an engine error may come from the command itself. A command can print
        before the engine knows its pid, so poll until the pid appears.
        """
        try:
            for _ in range(PID_POLLS):
                inspected_exec = await self._inspect()
                if inspected_exec.get("Pid") or not inspected_exec.get("Running"):
                    return not inspected_exec.get("Pid")
                await asyncio.sleep(POLL_INTERVAL_MS / 1000)
        except DriverFailed:
            pass
        return False

    async def _pieces(self) -> AsyncIterator[tuple[str, bytes]]:
        while data := await self._connection.read():
            for piece in [("stdout", data)] if self._is_terminal else self._frames.feed(data):
                yield piece

    def _explain(self, data: bytes) -> bytes:
        """Turn the engine's start error into a short message, and set the matching exit code."""
        text = " ".join(data.decode(errors="replace").split()).removesuffix(": unknown")
        known = explain(text)
        is_missing = known is not None and known[0] == "command_not_found"
        self._code = NOT_FOUND if is_missing else NOT_EXECUTABLE
        reason = text.rpartition("unable to start container process: ")[2]
        end = "\r\n" if self._is_terminal else "\n"
        return f"cube: {reason}{end}".encode()

    async def write(self, data: bytes) -> None:
        if not (self._has_ended or self._is_input_over):
            # the command has exited, which output() will report
            with contextlib.suppress(*CONNECTION_ERRORS):
                await self._connection.write(data)

    async def end_input(self) -> None:
        if self._is_terminal:
            await self.write(b"\x04")
        elif not self._is_input_over:
            self._is_input_over = True
            self._release_guard()
            with contextlib.suppress(*CONNECTION_ERRORS):
                self._connection.write_eof()

    def _release_guard(self) -> None:
        if self._guard is not None:
            self._guard.release()

    async def resize(self, rows: int, columns: int) -> None:
        if self._is_terminal:
            await self._stop_sizing()
            self._sizing = asyncio.create_task(self._resize(rows, columns))

    async def _resize(self, rows: int, columns: int) -> None:
        for _ in range(RESIZE_TRIES):
            with contextlib.suppress(DriverFailed):
                await self._engine.call(
                    lambda client: client.exec_resize(
                        self._prepared.exec_id, height=rows, width=columns
                    )
                )
                return
            await asyncio.sleep(POLL_INTERVAL_MS / 1000)

    async def _stop_sizing(self) -> None:
        if self._sizing is not None:
            self._sizing.cancel()
            await asyncio.wait({self._sizing})

    async def exit_code(self) -> int | None:
        if self._code is not None:
            return self._code
        for _ in range(EXIT_CODE_POLLS):
            try:
                inspected_exec = await self._inspect()
            except DriverFailed:
                return None  # the container is gone, and so is the engine's record of the exec
            if not inspected_exec["Running"]:
                code: int | None = inspected_exec["ExitCode"]
                return code
            await asyncio.sleep(POLL_INTERVAL_MS / 1000)
        return None

    async def _inspect(self) -> Any:
        return await self._engine.call(lambda client: client.exec_inspect(self._prepared.exec_id))

    async def close(self) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        await self._stop_sizing()
        try:
            if not self._has_ended:
                await self._end_command()
        finally:
            if self._guard is not None:
                self._guard.abandon()  # the command may have survived the attempt to kill it
            await self._connection.close()
        self._engine.commands.discard(self._prepared.exec_id)

    async def _end_command(self) -> None:
        if self._is_terminal:
            # The engine cannot hang up a terminal. Ctrl-C stops a program that is reading its
            # input, and Ctrl-D then ends a shell.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CLOSE_GRACE_MS / 1000):
                    await self.write(b"\x03\x04")
        elif not self._is_input_over:
            # Wait afterwards, because a kill from inside the container takes a moment.
            await kill_exec(self._engine, self._prepared)
        await self._wait_or_kill()

    async def _wait_or_kill(self) -> None:
        """Wait for the command to exit, and kill it if it does not."""
        try:
            for _ in range(CLOSE_GRACE_MS // POLL_INTERVAL_MS):
                if is_over(await self._inspect()):
                    return
                await asyncio.sleep(POLL_INTERVAL_MS / 1000)
        except DriverFailed:
            return
        await kill_exec(self._engine, self._prepared)
