"""Write long-lived responses incrementally, and end them when either side disconnects.

aiohttp reports a disconnected client only on the next write, and a quiet stream may not write for
hours. Every wait in this module is therefore short, and is followed by a check of the connection.
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator

from aiohttp import web

from cube.api.call import Call
from cube.api.errors import Problem
from cube.model.errors import CubeError

log = logging.getLogger(__name__)

AHEAD_BYTES_MAX = 64 * 1024  # read-ahead limit; the source pauses until the client catches up
# overhead counted for each chunk, so that the buffer limit also applies to many short lines
PIECE_COST_BYTES = 64


class ClientGone(Exception):
    """Raised when the client has disconnected, has stopped reading or is no longer authorised."""


def client_is_gone(call: Call) -> bool:
    transport = call.request.transport
    return transport is None or transport.is_closing()


def is_still_authorised(call: Call) -> bool:
    """Return True if the caller's credentials are still valid.

    This is checked before each write and after each wait, so that a stream cannot outlive its
    token.
    """
    return access_problem(call) is None


def access_problem(call: Call) -> Problem | None:
    """Return the Problem that a new request from the caller would raise, or None if there is none."""
    try:
        call.recheck_access()
    except Problem as problem:
        return problem
    return None


def cut_off(call: Call) -> None:
    """Abort a stream whose token is no longer valid."""
    log.info("stream_ended path=%s actor=%s reason=token_gone", call.route.path, call.actor)
    abort(call)


async def write(call: Call, response: web.StreamResponse, data: bytes) -> None:
    """Write to the stream, or raise ClientGone.

    The client is disconnected if it reads nothing for stream_write_ms or is no longer authorised.
    """
    if not is_still_authorised(call):
        cut_off(call)
        raise ClientGone
    try:
        async with asyncio.timeout(call.api.settings.stream_write_ms / 1000):
            await response.write(data)
    except TimeoutError:
        log.warning("stream_dropped path=%s reason=slow_client", call.route.path)
        abort(call)
        raise ClientGone from None
    except ConnectionError:
        raise ClientGone from None


def abort(call: Call) -> None:
    """Abort the connection, so that the client sees a broken stream instead of a complete one."""
    transport = call.request.transport
    if transport is not None:
        transport.abort()


async def relay(
    call: Call,
    response: web.StreamResponse,
    source: AsyncIterator[bytes],
    *,
    follow: bool,
    heartbeat: bytes = b"",
) -> web.StreamResponse:
    """Stream everything from `source` into `response`.

    If a CubeError occurs before the response has started, it is re-raised. A later CubeError aborts
    the stream. `heartbeat` is sent whenever the source has been idle for a while.
    """
    poll_s = call.api.settings.stream_poll_ms / 1000
    chunks = _Chunks(source)
    try:
        await chunks.wait(call.api.settings.first_chunk_ms / 1000 if follow else None)
        chunks.raise_if_failed()
        await response.prepare(call.request)
        while True:
            silent_ms = 0
            while not await chunks.wait(poll_s):
                if client_is_gone(call):
                    return response
                if not is_still_authorised(call):
                    cut_off(call)
                    return response
                silent_ms += call.api.settings.stream_poll_ms
                if heartbeat and silent_ms >= call.api.settings.heartbeat_ms:
                    await write(call, response, heartbeat)
                    silent_ms = 0
            data = chunks.take()
            if not data:
                break
            await write(call, response, data)
        await response.write_eof()
    except ClientGone:
        pass
    except CubeError as error:
        if not response.prepared:
            raise
        log.warning("stream_broken path=%s reason=%r", call.route.path, str(error))
        abort(call)
    finally:
        await chunks.close()
    return response


class _Chunks:
    """A buffer that reads ahead from an iterator in a background task and yields batches.

    Handling lines one at a time would need an asyncio task and a write per line, which cost about
    100 times as much as producing the line.
    """

    def __init__(self, source: AsyncIterator[bytes]) -> None:
        self._source = source
        self._pieces: list[bytes] = []
        self._ahead_bytes = 0
        self._is_ready = asyncio.Event()
        self._has_capacity = asyncio.Event()
        self._reading = asyncio.get_running_loop().create_task(self._read())
        self._reading.add_done_callback(lambda _: self._is_ready.set())

    async def _read(self) -> None:
        async for piece in self._source:
            if not piece:
                continue
            self._pieces.append(piece)
            self._ahead_bytes += len(piece) + PIECE_COST_BYTES
            self._is_ready.set()
            if self._ahead_bytes >= AHEAD_BYTES_MAX:
                self._has_capacity.clear()
                await self._has_capacity.wait()

    async def wait(self, timeout_s: float | None) -> bool:
        """Wait for data, the end of the source or an error. Return False on timeout."""
        try:
            async with asyncio.timeout(timeout_s):
                return await self._is_ready.wait()
        except TimeoutError:
            return False

    def raise_if_failed(self) -> None:
        if not self._pieces and self._reading.done():
            self._reading.result()

    def take(self) -> bytes:
        """Return all buffered data, or b"" at the end of the source.

        An exception from the source is re-raised after all earlier data has been returned.
        """
        self.raise_if_failed()
        data = b"".join(self._pieces)
        self._pieces = []
        self._ahead_bytes = 0
        self._has_capacity.set()
        if not self._reading.done():
            self._is_ready.clear()
        return data

    async def close(self) -> None:
        self._reading.cancel()
        await asyncio.wait({self._reading})
        if not self._reading.cancelled():
            # mark the exception as retrieved; it was handled or no longer matters
            self._reading.exception()
        close = getattr(self._source, "aclose", None)
        if close is not None:
            with contextlib.suppress(CubeError):
                await close()
