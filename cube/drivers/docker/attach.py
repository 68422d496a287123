"""Connect a session to a container's main command, as `docker run --interactive` does."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from urllib.parse import quote

from cube.drivers.docker.engine.connection import (
    CONNECTION_ERRORS,
    SWITCHING_PROTOCOLS,
    Connection,
    connect,
)
from cube.drivers.docker.engine.engine import Engine
from cube.drivers.docker.engine.failures import engine_down
from cube.drivers.docker.engine.frames import Frames
from cube.drivers.docker.exec import ANSWER_S, DETACH_KEYS
from cube.drivers.docker.labels import Raw
from cube.drivers.input_guard import InputGuard
from cube.model.errors import DriverFailed
from cube.model.launch import Observation
from cube.model.sessions import ExecOrder, ExecOutput
from cube.ports.session import Session


async def start_attached(
    engine: Engine, order: ExecOrder, start: Callable[[AttachedSession], Awaitable[Observation]]
) -> tuple[Observation, Session]:
    """Call `start` with a new session, which it must connect before starting the container."""
    session = AttachedSession(engine, order)
    try:
        seen = await start(session)
        await session.resize(order.rows, order.columns)
    except BaseException:
        await session.close()
        raise
    return seen, session


class AttachedSession:
    """A session with one connection for the container's streams, and one for its exit code.

    The exit code is requested before the start, because the worker may remove the container before
    a slow client has read all of the output.
    """

    def __init__(self, engine: Engine, order: ExecOrder) -> None:
        self._engine = engine
        self._order = order
        self._loop = asyncio.get_running_loop()
        self._container_id = ""
        self._connections: list[Connection] = []  # the streams, then the exit code
        self._frames = Frames()
        self._guard: InputGuard | None = None
        self._is_input_over = self._is_closed = False

    def configured(self, config: Raw) -> Raw:
        """Return the container's configuration, changed for a client."""
        order = self._order
        term = [f"TERM={order.term}"] if order.tty and order.term else []
        host = {
            # Viewers can read logs, and a terminal echoes what the user types.
            "LogConfig": {"Type": "none"},
            "ConsoleSize": [order.rows, order.columns] if order.tty else [0, 0],
        }
        streams = ("AttachStdin", "AttachStdout", "AttachStderr", "OpenStdin", "StdinOnce")
        return {
            **config,
            **dict.fromkeys(streams, True),
            "Tty": order.tty,
            "Env": [*term, *config["Env"]],
            "HostConfig": config["HostConfig"] | host,
        }

    def connect(self, container_id: str, api_version: str) -> None:
        """Connect to a container that has not started. Call this from an engine thread."""
        self._container_id = container_id
        connecting = self._connect(f"/v{api_version}/containers/{container_id}")
        asyncio.run_coroutine_threadsafe(connecting, self._loop).result(ANSWER_S)

    async def _connect(self, path: str) -> None:
        attach = f"attach?stream=1&stdin=1&stdout=1&stderr=1&detachKeys={quote(DETACH_KEYS)}"
        requests = {
            attach: {"Connection": "Upgrade", "Upgrade": "tcp"},
            "wait?condition=next-exit": {},
        }
        await self._disconnect()  # a start that found its network missing is repeated
        try:
            async with asyncio.timeout(ANSWER_S):
                for target, headers in requests.items():
                    connection = await connect(self._engine)
                    self._connections.append(connection)
                    await connection.request("POST", f"{path}/{target}", headers)
                    if not connection.is_ok and connection.status != SWITCHING_PROTOCOLS:
                        raise await connection.problem()
            if not self._order.tty:
                self._guard = InputGuard(self._connections[0].fileno())
        except (*CONNECTION_ERRORS, TimeoutError) as error:
            raise engine_down(f"cannot attach: {str(error) or 'timed out'}") from None
        finally:
            if self._is_closed:  # the start has timed out in the meantime
                await self._disconnect()

    async def output(self) -> AsyncIterator[ExecOutput]:
        frames = self._frames
        streams = self._connections[0]
        try:
            while data := await streams.read():
                for stream, piece in [("stdout", data)] if self._order.tty else frames.feed(data):
                    yield ExecOutput(stream, piece)
        except ConnectionResetError:
            pass  # the command exited without reading all of its input
        except CONNECTION_ERRORS as error:
            if not self._is_closed:
                raise engine_down(f"lost the command's output: {error}") from None
        self._release_guard()

    async def write(self, data: bytes) -> None:
        if not self._is_input_over:
            with contextlib.suppress(*CONNECTION_ERRORS):
                await self._connections[0].write(data)

    async def end_input(self) -> None:
        if self._order.tty:
            await self.write(b"\x04")
        elif not self._is_input_over:
            self._is_input_over = True
            self._release_guard()
            with contextlib.suppress(*CONNECTION_ERRORS):
                self._connections[0].write_eof()

    def _release_guard(self) -> None:
        if self._guard is not None:
            self._guard.release()

    async def resize(self, rows: int, columns: int) -> None:
        if self._order.tty:
            with contextlib.suppress(DriverFailed):  # the command may have exited
                await self._engine.call(
                    lambda client: client.resize(self._container_id, height=rows, width=columns)
                )

    async def exit_code(self) -> int | None:
        try:
            body = b"".join([piece async for piece in self._connections[1].body()])
            return int(json.loads(body)["StatusCode"])
        except (*CONNECTION_ERRORS, ValueError, KeyError):
            return None

    async def close(self) -> None:
        self._is_closed = self._is_input_over = True
        await self._disconnect()

    async def _disconnect(self) -> None:
        if self._guard is not None:
            self._guard.abandon()  # the container may have survived the attempt to stop it
        while self._connections:
            await self._connections.pop().close()
