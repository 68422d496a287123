"""Tests of the real proxy's health check, and of its service to load balancers."""

import asyncio
import contextlib
import http.client
import socket
import ssl
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import web
from msgspec.structs import replace

from cube.model.middlewares import Middleware
from cube.sites.core.proxy_config import Site
from tests.faults.traffic.proxies import UNVERIFIED_TLS
from tests.support.programs import require
from tests.support.sites.site_proxy import CaddyProcess

BALANCER, STRANGER = "127.0.0.2", "127.0.0.3"
HTTP, HTTPS, FORWARDED = range(3)  # indexes of CaddyProcess.ports
HEALTH = "/.well-known/cube/health"
VISITOR = "192.0.2.7"


@pytest.fixture
async def caddy(tmp_path: Path) -> AsyncIterator[CaddyProcess]:
    """Yield a proxy that trusts BALANCER. Its sites answer with the headers that they got."""
    require("caddy")

    async def answer(got: web.BaseRequest) -> web.Response:
        seen = (got.headers[f"X-Forwarded-{name}"] for name in ("Proto", "For"))
        return web.Response(text=" ".join([got.path, *seen]))

    runner, made = web.ServerRunner(web.Server(answer)), CaddyProcess(tmp_path)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    shop = Site("shop.org", "", "shop", "web", (f"127.0.0.1:{runner.addresses[0][1]}",))
    steps = (Middleware(strip_prefixes=("/api",)),)
    sites = (replace(shop, host="blog.org", path="/api", middlewares=steps), shop)
    try:
        await made.start()
        await made.load(made.document(*sites, trusted=(f"{BALANCER}/32",)))
        yield made
    finally:
        made.kill()
        made.disk.close()
        await runner.cleanup()


async def ask(
    caddy: CaddyProcess,
    port: int,
    source: str,
    url: str = "shop.org/",
    proto: str = "https",
    sni: str | None = None,
) -> tuple[int, str]:
    """Return the status and the body of a request that claims to be forwarded for VISITOR."""
    host, _, path = url.partition("/")
    headers = {"Host": host, "X-Forwarded-For": VISITOR}

    def send() -> tuple[int, str]:
        with contextlib.closing(http.client.HTTPConnection(host)) as connection:
            sock = socket.create_connection(("127.0.0.1", caddy.ports[port]), 10, (source, 0))
            is_tls = port == HTTPS
            connection.sock = (
                UNVERIFIED_TLS.wrap_socket(sock, server_hostname=sni) if is_tls else sock
            )
            more = {"X-Forwarded-Proto": proto} if proto else {}
            connection.request("GET", f"/{path}", headers=headers | more)
            answer = connection.getresponse()
            return answer.status, answer.read().decode()

    return await asyncio.to_thread(send)


async def test_health_check_follows_the_agent_unless_another_node_forwarded_it(
    caddy: CaddyProcess,
) -> None:
    for is_passing, status in ((True, 200), (False, 503), (False, 503), (True, 200)):
        caddy.proxy.set_health(is_passing=is_passing)
        for source, host in ((BALANCER, "shop.org"), (STRANGER, "10.0.0.1")):
            assert (await ask(caddy, HTTP, source, host + HEALTH))[0] == status
            assert (await ask(caddy, FORWARDED, source, host + HEALTH))[0] == 503
        assert (await ask(caddy, HTTP, BALANCER))[0] == 200
    # HAProxy's default request has no Host header.
    with socket.create_connection(("127.0.0.1", caddy.ports[HTTP]), 10) as sock:
        sock.sendall(f"OPTIONS {HEALTH} HTTP/1.0\r\n\r\n".encode())
        assert sock.recv(100).startswith(b"HTTP/1.0 200")


async def test_trusted_balancer_is_served_without_sni_and_over_plain_http(
    caddy: CaddyProcess,
) -> None:
    seen = f"https {VISITOR}, {BALANCER}"
    for port, sni in ((HTTP, None), (FORWARDED, None), (HTTPS, None), (HTTPS, "node1.internal")):
        assert await ask(caddy, port, BALANCER, sni=sni) == (200, f"/ {seen}")
        assert await ask(caddy, port, BALANCER, "blog.org/api/a", sni=sni) == (200, f"/a {seen}")
        assert (await ask(caddy, port, BALANCER, "blog.org/api/../a", sni=sni))[0] == 400
        assert (await ask(caddy, port, BALANCER, "blog.org/", sni=sni))[0] == 404
        assert (await ask(caddy, port, BALANCER, "other.org/", sni=sni))[0] == 404


async def test_balancers_plain_request_is_redirected_unless_its_visitor_used_https(
    caddy: CaddyProcess,
) -> None:
    expected = dict.fromkeys(("", "http", "ws", "http, https", "httpsx"), 308)
    expected |= dict.fromkeys(("https", "HTTPS", "wss", "https, http"), 200)
    found = {proto: (await ask(caddy, HTTP, BALANCER, proto=proto))[0] for proto in expected}
    assert found == expected


@pytest.mark.promise("P1")
async def test_stranger_who_imitates_a_balancer_is_redirected_or_refused(
    caddy: CaddyProcess,
) -> None:
    for port in (HTTP, FORWARDED):
        assert (await ask(caddy, port, STRANGER))[0] == 308
    for sni in (None, "node1.internal"):
        with pytest.raises(ssl.SSLError):
            await ask(caddy, HTTPS, STRANGER, sni=sni)
    assert await ask(caddy, HTTPS, STRANGER, sni="shop.org") == (200, f"/ https {STRANGER}")
