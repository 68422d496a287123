"""Tests for the health check prober, using loopback sockets.

The prober must contact only its target.
"""

import asyncio
from collections.abc import AsyncIterator

import pytest
from aiohttp.client_proto import ResponseHandler

from cube.ports.prober import RESPONSE_BYTES_MAX, Redirect, Visit
from cube.worker.adapters.prober import SocketProber
from tests.support.worker.prober import HOST, Answer, server


@pytest.fixture
async def prober() -> AsyncIterator[SocketProber]:
    prober = SocketProber()
    yield prober
    await prober.close()


def responds_with(response: bytes, received: list[bytes] | None = None) -> Answer:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        request = await reader.readuntil(b"\r\n\r\n")
        if received is not None:
            received.append(request)
        writer.write(response)
        await writer.drain()

    return answer


def status(code: int, extra: str = "") -> bytes:
    return f"HTTP/1.1 {code} x\r\nContent-Length: 2\r\n{extra}\r\nok".encode()


@pytest.mark.parametrize(
    ("code", "is_healthy"),
    [(200, True), (204, True), (301, True), (399, True), (400, False), (404, False), (503, False)],
)
async def test_http_check_treats_2xx_and_3xx_as_healthy(
    prober: SocketProber, code: int, is_healthy: bool
) -> None:
    async with server(
        responds_with(status(code) if code != 204 else b"HTTP/1.1 204 x\r\n\r\n")
    ) as port:
        probed = await prober.http(HOST, port, "/", 5000)
    assert (probed.is_healthy, probed.message) == (is_healthy, str(code))


async def test_http_check_sends_path_and_query_unchanged(prober: SocketProber) -> None:
    received: list[bytes] = []
    async with server(responds_with(status(200), received)) as port:
        assert (await prober.http(HOST, port, "/a%20b/../c?x=%2F", 5000)).is_healthy
    lines = received[0].split(b"\r\n")
    assert lines[0] == b"GET /a%20b/../c?x=%2F HTTP/1.1"
    assert f"Host: {HOST}:{port}".encode() in lines


async def test_http_check_does_not_follow_redirects(prober: SocketProber) -> None:
    elsewhere: list[bytes] = []
    async with server(responds_with(status(200), elsewhere)) as other:
        redirect = status(302, f"Location: http://{HOST}:{other}/\r\n")
        async with server(responds_with(redirect)) as port:
            assert (await prober.http(HOST, port, "/", 5000)).is_healthy
    assert elsewhere == []


@pytest.mark.parametrize(
    "path", ["@169.254.169.254/", "", "x", "//\r\nX: y", "/a b", ":80@[::1]/", "\\\\h", "/\x7f"]
)
async def test_http_check_sends_no_request_for_an_unsafe_path(
    prober: SocketProber, path: str
) -> None:
    received: list[bytes] = []
    async with server(responds_with(status(200), received)) as port:
        probed = await prober.http(HOST, port, path, 1000)
    assert not probed.is_healthy
    assert "is not a valid path" in probed.message
    assert received == []


async def test_http_check_treats_double_slash_path_as_a_path_not_a_host(
    prober: SocketProber,
) -> None:
    received: list[bytes] = []
    async with server(responds_with(status(200), received)) as port:
        await prober.http(HOST, port, "//169.254.169.254/latest", 5000)
    assert received[0].startswith(b"GET //169.254.169.254/latest HTTP")


async def test_http_check_ignores_proxy_environment_variables(
    prober: SocketProber, monkeypatch: pytest.MonkeyPatch
) -> None:
    proxy_requests: list[bytes] = []
    async with (
        server(responds_with(status(200), proxy_requests)) as proxy,
        server(responds_with(status(200))) as port,
    ):
        monkeypatch.setenv("http_proxy", f"http://{HOST}:{proxy}")
        monkeypatch.setenv("no_proxy", "")
        assert (await prober.http(HOST, port, "/", 5000)).is_healthy
    assert proxy_requests == []


async def test_http_check_stops_reading_an_endless_body_at_the_limit(prober: SocketProber) -> None:
    sent = 0
    broken = asyncio.Event()

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal sent
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 x\r\n\r\n")
        try:
            while sent < 1 << 30:
                writer.write(b"x" * 65536)
                await writer.drain()
                sent += 65536
        finally:
            broken.set()

    async with server(answer) as port:
        assert (await prober.http(HOST, port, "/", 30_000)).is_healthy
        async with asyncio.timeout(20):
            await broken.wait()
    assert RESPONSE_BYTES_MAX <= 64 * 1024
    assert sent < 64 << 20, "what the kernel buffers, and no more"


@pytest.mark.parametrize("stage", [b"", b"HTTP/1.1 200 x\r\n", b"HTTP/1.1 200 x\r\n\r\nsome"])
async def test_http_check_times_out_on_an_unfinished_response(
    prober: SocketProber, stage: bytes
) -> None:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(stage)
        await reader.read()  # Wait until the prober disconnects.

    async with server(answer) as port:
        probed = await prober.http(HOST, port, "/", 200)
    assert (probed.is_healthy, probed.message) == (False, "no response within 200ms")


@pytest.mark.parametrize(
    "bad",
    [
        b"SSH-2.0-x\r\n\r\n",
        b"HTTP/1.1 200 " + b"x" * 100_000,
        b"HTTP/1.1 200 x\r\nA: " + b"x" * 100_000 + b"\r\n\r\n",
        b"HTTP/1.1 abc x\r\n\r\n",
        b"\x00\xff" * 50,
        b"HTTP/1.1 200 x\r\nContent-Length: -1\r\n\r\n",
        b"HTTP/1.1 200 x\r\nContent-Length: 10\r\n\r\nshort",
        b"HTTP/1.1 200 x\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n",
        b"",
    ],
)
async def test_http_check_reports_malformed_response_as_unhealthy(
    prober: SocketProber, bad: bytes
) -> None:
    async with server(responds_with(bad)) as port:
        probed = await prober.http(HOST, port, "/", 5000)
    assert not probed.is_healthy
    assert 0 < len(probed.message) <= 200


async def test_check_on_a_closed_port_reports_connection_refused(prober: SocketProber) -> None:
    async with server(responds_with(b"")) as port:
        pass
    for probed in (await prober.http(HOST, port, "/", 5000), await prober.tcp(HOST, port, 5000)):
        assert (probed.is_healthy, probed.message) == (False, "connection refused")


async def test_tcp_check_sends_no_data(prober: SocketProber) -> None:
    received: asyncio.Queue[bytes] = asyncio.Queue()

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        received.put_nowait(await reader.read())

    async with server(answer) as port:
        assert (await prober.tcp(HOST, port, 5000)).is_healthy
        async with asyncio.timeout(20):
            assert await received.get() == b""


@pytest.mark.parametrize("port", [0, 65_536, -1])
async def test_check_on_an_invalid_port_number_is_unhealthy(
    prober: SocketProber, port: int
) -> None:
    assert not (await prober.tcp(HOST, port, 1000)).is_healthy
    assert not (await prober.http(HOST, port, "/", 1000)).is_healthy


async def test_hanging_checks_do_not_delay_other_checks(prober: SocketProber) -> None:
    async def hang(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()
        await reader.read()

    async with server(hang) as slow, server(responds_with(status(200))) as quick:
        hung = [asyncio.create_task(prober.http(HOST, slow, "/", 60_000)) for _ in range(150)]
        async with asyncio.timeout(20):
            assert (await prober.http(HOST, quick, "/", 15_000)).is_healthy
        assert not any(task.done() for task in hung)
        for task in hung:
            task.cancel()
        await asyncio.gather(*hung, return_exceptions=True)


@pytest.mark.parametrize(
    "response",
    [
        b"HTTP/1.1 200 x\r\nTransfer-Encoding: chunked\r\n\r\n"
        + b"1\r\nx\r\n" * 20_000
        + b"0\r\n\r\n",
        b"HTTP/1.1 102 x\r\n\r\n" * 5_000 + status(200),
    ],
    ids=["tiny chunks", "interim responses"],
)
async def test_http_check_parses_a_costly_response_in_small_pieces(
    prober: SocketProber, monkeypatch: pytest.MonkeyPatch, response: bytes
) -> None:
    sizes_bytes: list[int] = []
    parse = ResponseHandler.data_received

    def record(handler: ResponseHandler, data: bytes) -> None:
        sizes_bytes.append(len(data))
        parse(handler, data)

    monkeypatch.setattr(ResponseHandler, "data_received", record)
    async with server(responds_with(response)) as port:
        probed = await prober.http(HOST, port, "/", 30_000)
    assert probed.is_healthy
    assert max(sizes_bytes) <= 8192


@pytest.mark.parametrize(
    ("code", "cookie", "expected"),
    [
        (301, "", Redirect("/x")),
        (302, "Set-Cookie: a=b; Secure\r\n", Redirect("/x", {"a": "b"})),
        (201, "", None),
    ],
)
async def test_redirect_is_requested_as_the_proxy_would(
    prober: SocketProber, code: int, cookie: str, expected: Redirect | None
) -> None:
    received: list[bytes] = []
    async with server(responds_with(status(code, f"Location: /x\r\n{cookie}"), received)) as port:
        visit = Visit("a.org", "/", port, is_forwarded=True, cookies={"c": "d"})
        assert await prober.redirect(HOST, visit, 30_000) == expected
    for header in b"Host: a.org", b"X-Forwarded-Proto: https", b"Cookie: c=d":
        assert b"\r\n" + header + b"\r\n" in received[0]
