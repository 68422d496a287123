"""An ordered, bounded channel from a blocking reader thread to a coroutine.

Either end can close it.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from collections.abc import AsyncIterator
from typing import Any, Generic, TypeVar

import requests

from cube.drivers.docker.engine.engine import soon
from cube.model.errors import DriverFailed

T = TypeVar("T")

BUFFER_BYTES_MAX = 256 * 1024  # buffer limit; beyond it, the engine gets backpressure
BATCH_INTERVAL_S = 0.005  # pause between batches; waking for each line costs more than handling it


class Channel(Generic[T]):
    """A channel with one producer thread and one consumer coroutine.

    Closing it wakes the thread if it is blocked in a read.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._changed = threading.Condition()
        self._wake = asyncio.Event()
        self._items: list[T] = []
        self._waiting_bytes = 0
        self._is_done = False
        self._error: DriverFailed | None = None
        self._response: requests.Response | None = None
        self.is_closed = False

    # -- producer thread ---------------------------------------------------------------------------

    def attach(self, response: requests.Response) -> None:
        """Register the response that the thread will read, so that close() can abort it."""
        with self._changed:
            self._response = response
            if self.is_closed:
                abort(response)

    def put(self, item: T, size_bytes: int) -> bool:
        """Add an item, blocking while the buffer is full. Return False if the channel is closed."""
        with self._changed:
            while self._waiting_bytes >= BUFFER_BYTES_MAX and not self.is_closed:
                self._changed.wait()
            if self.is_closed:
                return False
            self._items.append(item)
            self._waiting_bytes += size_bytes
            is_first = len(self._items) == 1
        if is_first:
            soon(self._loop, self._wake.set)
        return True

    def finish(self, error: DriverFailed | None = None) -> None:
        """Mark the end of the stream. This must be the thread's last call on the channel."""
        with self._changed:
            self._is_done, self._error = True, error
        soon(self._loop, self._wake.set)

    # -- consumer coroutine ------------------------------------------------------------------------

    async def batches(self) -> AsyncIterator[list[T]]:
        """Yield the items in batches until the thread finishes, then raise its error, if any."""
        next_s = 0.0
        while True:
            if (pause_s := next_s - self._loop.time()) > 0:
                await asyncio.sleep(pause_s)
            self._wake.clear()
            with self._changed:
                items, self._items = self._items, []
                self._waiting_bytes = 0
                is_done, error = self._is_done, self._error
                self._changed.notify()
            if items:
                yield items
                next_s = self._loop.time() + BATCH_INTERVAL_S
            elif not is_done:
                await self._wake.wait()
            elif error is not None:
                raise error
            else:
                return

    def close(self) -> None:
        """Abort the thread's read and make put() return False, so that it exits. Idempotent."""
        with self._changed:
            if not self.is_closed:
                self.is_closed = True
                self._changed.notify()
                if self._response is not None and not self._is_done:
                    abort(self._response)


def socket_of(response: requests.Response) -> socket.socket | None:
    """Return the socket of a streamed response, or None once it has been fully read.

    Source: docker.types.daemon.CancellableStream.close, which uses the same private attributes.
    """
    with contextlib.suppress(AttributeError):
        raw_response: Any = response.raw
        raw = raw_response._fp.fp.raw
        found = getattr(raw, "_sock", None) or getattr(raw, "sock", None)
        if isinstance(found, socket.socket):
            return found
    return None


def abort(response: requests.Response) -> None:
    """Shut down the response's socket, so that a reader on any thread gets EOF immediately."""
    connection = socket_of(response)
    if connection is not None:
        with contextlib.suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)


def disable_read_timeout(response: requests.Response) -> None:
    """Disable the read timeout after the headers arrive, because the body may be idle for days."""
    connection = socket_of(response)
    if connection is not None:
        with contextlib.suppress(OSError):
            connection.settimeout(None)
