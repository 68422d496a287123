import asyncio
import socket

import aiohttp
from yarl import URL

from cube.host.descriptors import is_resource_exhaustion
from cube.model.units import format_duration
from cube.ports.prober import RESPONSE_BYTES_MAX, Probed, Redirect, Visit

# maximum length of a status line or header; a longer line fails the check
LINE_BYTES_MAX = 8 * 1024
READ_BYTES = 16 * 1024
# aiohttp parses everything that has arrived in one step. A small socket buffer keeps a task from
# blocking the event loop with thousands of tiny chunks or interim responses.
RECEIVE_BUFFER_BYTES = 2048


class SocketProber:
    """The implementation of cube.ports.prober.Prober that uses real sockets.

    All checks share one HTTP session, but connections are never reused.
    """

    def __init__(self) -> None:
        self._session: aiohttp.ClientSession | None = None

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()
            self._session = None

    async def http(self, address: str, port: int, path: str, timeout_ms: int) -> Probed:
        url = _url(address, port, path)
        if url is None:
            return Probed(False, f"{path!r} is not a valid path")
        try:
            async with (
                asyncio.timeout(timeout_ms / 1000),
                self._open().get(url, allow_redirects=False) as response,
            ):
                read = 0
                # Read the body, up to a limit, to detect a server that aborts its response.
                while read < RESPONSE_BYTES_MAX:
                    chunk = await response.content.read(READ_BYTES)
                    if not chunk:
                        break
                    read += len(chunk)
                status = response.status
        except TimeoutError:
            return Probed(False, f"no response within {format_duration(timeout_ms)}")
        except (aiohttp.ClientError, OSError, ValueError) as error:
            return _failed(error)
        return Probed(200 <= status < 400, str(status))

    async def redirect(self, address: str, visit: Visit, timeout_ms: int) -> Redirect | None:
        url = _url(address, visit.port, visit.path)
        if url is None:
            return None
        headers = {"Host": visit.host}
        if visit.is_forwarded:
            headers |= {"X-Forwarded-Host": visit.host, "X-Forwarded-Proto": "https"}
            headers["X-Forwarded-For"] = "192.0.2.1"  # some programs ignore the others without it
        if visit.cookies:
            headers["Cookie"] = "; ".join(map("=".join, visit.cookies.items()))
        try:
            async with (
                asyncio.timeout(timeout_ms / 1000),
                self._open().get(
                    url.with_scheme("https").with_port(visit.port) if visit.is_tls else url,
                    headers=headers,
                    allow_redirects=False,
                    ssl=False,
                    server_hostname=visit.host if visit.is_tls else None,
                ) as response,
            ):
                location = response.headers.get("Location")
                if not (300 <= response.status < 400 and location):
                    return None
                cookies = {name: one.coded_value for name, one in response.cookies.items()}
                return Redirect(location, cookies)
        except aiohttp.ClientError, OSError, ValueError:
            return None

    async def tcp(self, address: str, port: int, timeout_ms: int) -> Probed:
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                _, writer = await asyncio.open_connection(address, port)
        except TimeoutError:
            return Probed(False, f"no connection within {format_duration(timeout_ms)}")
        except (OSError, ValueError, OverflowError) as error:
            return _failed(error)
        writer.close()
        return Probed(True, "connected")

    def _open(self) -> aiohttp.ClientSession:
        if self._session is None:
            self._session = aiohttp.ClientSession(
                # force_close is set because a reused connection would not show whether the task
                # accepts new connections. limit is 0 so that a hanging check cannot block others;
                # the worker limits the number of checks.
                connector=aiohttp.TCPConnector(
                    force_close=True, limit=0, use_dns_cache=False, socket_factory=_new_socket
                ),
                cookie_jar=aiohttp.DummyCookieJar(),
                auto_decompress=False,
                trust_env=False,
                max_line_size=LINE_BYTES_MAX,
                max_field_size=LINE_BYTES_MAX,
                timeout=aiohttp.ClientTimeout(total=None),
                headers={"User-Agent": "cube-check"},
            )
        return self._session


def _new_socket(address: aiohttp.AddrInfoType) -> socket.socket:
    sock = socket.socket(*address[:3])
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
    return sock


def _url(address: str, port: int, path: str) -> URL | None:
    """Return the health check's URL, or None if its path would change the host.

    An example of such a path is `@elsewhere/`.
    """
    host = f"[{address}]" if ":" in address else address
    try:
        url = URL(f"http://{host}:{port}{path}", encoded=True)
        leads_here = path.startswith("/") and url.host == address.lower() and url.port == port
    except ValueError:
        return None
    has_break = any(ord(character) <= 32 or ord(character) == 127 for character in path)
    return url if leads_here and not has_break else None


def _failed(error: Exception) -> Probed:
    if isinstance(error, aiohttp.ClientConnectorError):
        error = error.os_error
    if isinstance(error, ConnectionRefusedError):
        return Probed(False, "connection refused")
    is_local_problem = isinstance(error, OSError) and is_resource_exhaustion(error)
    text = str(error) or type(error).__name__
    return Probed(None if is_local_problem else False, text[:200])
