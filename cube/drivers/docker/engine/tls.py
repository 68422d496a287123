"""An asyncio TLS stream that supports closing only the sending half.

asyncio's own TLS cannot do this, so an exec on an engine behind TLS would never see the end of its
input.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from typing import Any

READ_BYTES = 64 * 1024


class TlsStream:
    """A combined TLS reader and writer with the asyncio stream methods that Connection uses.

    It never reads ahead, and supports one reader and one writer at a time. Methods raise OSError,
    which includes SSLError.
    """

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        context: ssl.SSLContext,
        host: str,
    ) -> None:
        self._reader, self._writer = reader, writer
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host)
        self._buffer = bytearray()
        self._has_ended = False

    async def handshake(self) -> None:
        try:
            while True:
                with contextlib.suppress(ssl.SSLWantReadError):
                    self._tls.do_handshake()
                    return
                self._flush()
                await self._feed()
        finally:
            self._flush()  # if the handshake failed, this sends the TLS alert to the peer

    # -- reading

    async def read(self, size: int) -> bytes:
        """Return up to `size` bytes, or b"" at EOF."""
        if not self._buffer and not await self._fill():
            return b""
        data = bytes(self._buffer[:size])
        del self._buffer[:size]
        return data

    async def _fill(self) -> bool:
        """Read more data into the buffer. Return False if the peer has closed the stream cleanly.

        A connection that ends without a TLS shutdown is an error, because an attacker may have
        truncated it.
        """
        while not self._has_ended:
            try:
                data = self._tls.read(READ_BYTES)
            except ssl.SSLWantReadError:
                self._flush()
                await self._feed()
                continue
            except ssl.SSLZeroReturnError:
                data = b""
            if data:
                self._buffer += data
                return True
            self._has_ended = True
        return False

    async def _feed(self) -> None:
        data = await self._reader.read(READ_BYTES)
        if data:
            self._incoming.write(data)
        else:
            self._incoming.write_eof()

    # -- writing

    def write(self, data: bytes) -> None:
        rest = memoryview(data)
        while rest:
            rest = rest[self._tls.write(rest) :]
        self._flush()

    async def drain(self) -> None:
        await self._writer.drain()

    def write_eof(self) -> None:
        """Close the sending half of the connection. Reading is still possible."""
        # Buffer pending data first, because unwrap() discards it while looking for the peer's
        # close_notify.
        with contextlib.suppress(ssl.SSLError):
            while data := self._tls.read(READ_BYTES):
                self._buffer += data
        with contextlib.suppress(ssl.SSLError):
            self._tls.unwrap()
        self._flush()

    def get_extra_info(self, name: str) -> Any:
        return self._writer.get_extra_info(name)

    def close(self) -> None:
        self._writer.close()

    async def wait_closed(self) -> None:
        await self._writer.wait_closed()

    def _flush(self) -> None:
        data = self._outgoing.read()
        if data and not self._writer.is_closing():
            self._writer.write(data)
