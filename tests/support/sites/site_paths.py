"""Helpers for contract/sites/test_site_paths.py, which other tests use too."""

import asyncio
import contextlib
import re
import ssl
from collections.abc import AsyncIterator

import pytest


@pytest.fixture
async def backends() -> AsyncIterator[dict[str, str]]:
    """Yield the addresses of two services that answer with their name and the request's target."""

    async def start(name: str) -> asyncio.Server:
        async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with contextlib.closing(writer), contextlib.suppress(asyncio.IncompleteReadError):
                head = await reader.readuntil(b"\r\n\r\n")
                got = b"Got: %s %s\r\n" % (name.encode(), head.split()[1])
                for line in sorted(re.findall(rb"\n((?:X-User|Authorization): .*\n)", head)):
                    got += b"Saw-" + line
                writer.write(b"HTTP/1.1 204 OK\r\nConnection: close\r\n%s\r\n" % got)

        return await asyncio.start_server(answer, "127.0.0.1", 0)

    async with await start("web") as web, await start("api") as api:
        servers = {"web": web, "api": api}
        yield {n: f"127.0.0.1:{one.sockets[0].getsockname()[1]}" for n, one in servers.items()}


class Client:
    """A client that sends targets exactly as they are written, and reuses its connection."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._tls.check_hostname, self._tls.verify_mode = False, ssl.CERT_NONE

    async def reach(self, host: str, target: str) -> tuple[str, ...]:
        """Return the service that got the request and the target that it saw, or ()."""
        reader, writer = self._streams = self._streams or await asyncio.open_connection(
            "127.0.0.1", self._port, ssl=self._tls, server_hostname="plain.org"
        )
        writer.write(f"HEAD {target} HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        if "Connection: close" in head:
            self.close()
        got = re.search(r"Got: (\S+) (\S+)", head)
        return got.groups() if got else ()

    async def outcome(
        self, host: str, target: str, source: str, headers: dict[str, str]
    ) -> list[str]:
        """Return a request's status, its kind of challenge, and what the service saw of it."""
        reader, writer = await asyncio.open_connection(
            "127.0.0.1", self._port, ssl=self._tls, server_hostname=host, local_addr=(source, 0)
        )
        lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        writer.write(f"HEAD {target} HTTP/1.1\r\nHost: {host}\r\n{lines}\r\n".encode())
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        writer.transport.abort()
        return [head.split()[1], *sorted(re.findall(r"Basic(?= realm)|(?:Got:|Saw-)[^\r]*", head))]

    def close(self) -> None:
        if self._streams:
            self._streams[1].transport.abort()
        self._streams = None
