"""Tests of the hop from the real Caddy to the real API, for the dashboard's site."""

import contextlib
import ssl
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import web

from cube.api.security.auth import Access
from cube.model import commands as c
from cube.model.network.ingress import DASHBOARD_HEADER, IngressSettings
from cube.model.security.trust import TokenRole
from cube.sites.adapters.site_certificates import X509SiteCertificates
from cube.sites.core import proxy_config
from cube.sites.core.proxy_config import Site
from tests.fakes.served import served
from tests.support.api.auth import IDS, bearer
from tests.support.builders import job
from tests.support.sites import site_proxy
from tests.support.sites.site_proxy import TO_SHOP, CaddyProcess
from tests.unit.api.passing import create_token

pytestmark = pytest.mark.promise("P1")
caddy = site_proxy.caddy


def agent_tls(directory: Path, key: bytes) -> tuple[ssl.SSLContext, str]:
    """Return a server's context for `localhost`, and the CA that is derived from the key."""
    made = X509SiteCertificates().make(key, "localhost", int(time.time() * 1000))
    (directory / "pem").write_text(made.chain + made.key)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / "pem")
    return context, made.chain[made.chain.rindex("-----BEGIN") :]


@contextlib.asynccontextmanager
async def visiting(caddy: CaddyProcess, **headers: str) -> AsyncIterator[aiohttp.ClientSession]:
    async with aiohttp.ClientSession(
        f"https://127.0.0.1:{caddy.ports[1]}", headers={"Host": "shop.org", **headers}
    ) as client:
        yield client


async def test_proxy_forwards_users_requests_and_streams_only_to_a_verified_agent(
    caddy: CaddyProcess, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(proxy_config, "TRY_FOR", "0s")
    (tls, ca), (_, other_ca) = agent_tls(tmp_path, b"a" * 32), agent_tls(tmp_path, b"b" * 32)
    async with served(access=Access(tokens=True)) as api, visiting(caddy) as client:
        api.world.do(c.ChangeSettings(ingress=IngressSettings(dashboard_site="shop.org")))
        api.world.do(create_token(TokenRole.VIEWER))
        assert api.server.runner is not None
        await web.TCPSite(api.server.runner, "127.0.0.1", 0, ssl_context=tls).start()
        agent = (f"127.0.0.1:{api.server.runner.addresses[-1][1]}",)

        async def load(*cas: str) -> None:
            site = Site("shop.org", "", "", "", agent, agent_cas=cas)
            await caddy.load(caddy.document(site))

        async def status(path: str, **headers: Any) -> int:
            async with client.get(path, headers=headers, **TO_SHOP) as answer:
                return answer.status

        await load(other_ca, ca)
        viewer = bearer(IDS["viewer"])
        assert await status("/ui/") == 200
        assert await status("/v1/jobs") == 401
        assert await status("/v1/jobs", Origin="https://shop.org", **viewer) == 200
        assert await status("/v1/internal/ca") == 404
        assert await status("/v1/%69nternal/ca", Connection=DASHBOARD_HEADER) == 404
        async with client.get("/v1/events", headers=viewer, **TO_SHOP) as stream:
            api.world.submit(job("streamed"))
            while b"streamed" not in (line := await stream.content.readline()):
                assert line
        await load(other_ca)
        async with visiting(caddy) as new, new.get("/ui/", **TO_SHOP) as answer:
            assert answer.status == 502
