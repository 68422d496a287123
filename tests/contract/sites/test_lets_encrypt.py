"""Tests of the ACME client against answers that Let's Encrypt gives and Pebble does not.

The limits' answers are those of Boulder's wfe2/wfe.go, and of
https://community.letsencrypt.org/t/184174. A recall's window is that of Boulder's core/objects.go.
"""

import datetime
import time
from collections.abc import AsyncIterator
from pathlib import Path
from unittest import mock

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from cube.sites.adapters.acme.authority import AcmeAuthority
from cube.sites.core.acme_interface import (
    AuthorityBusy,
    CertificateOrder,
    OrderRefused,
    RenewalQuery,
)
from tests.support.servers.pebble import HOST, write_server_certificate

NAME = "shop.example.com"


class Boulder:
    """A server that answers each signed request with `refusal`, and has recalled one certificate."""

    def __init__(self) -> None:
        self.refusal = web.Response()
        self.directory = ""
        self._unknown = 1  # how many certificates it does not know

    async def answer(self, request: web.Request) -> web.Response:
        base = request.url.origin()
        if request.path == "/dir":
            names = "newNonce", "newAccount", "newOrder", "renewalInfo"
            return web.json_response({name: f"{base}/{name}" for name in names})
        if request.path == "/newNonce":
            return web.Response(headers={"Replay-Nonce": "bm9uY2U"})
        if request.method == "POST":
            return self.refusal
        if self._unknown:
            self._unknown -= 1
            return web.json_response({"type": "urn:ietf:params:acme:error:malformed"}, status=404)
        now = datetime.datetime.now(datetime.UTC)
        start, end = (now - datetime.timedelta(minutes=minutes) for minutes in (60, 30))
        window = {"start": f"{start:%FT%TZ}", "end": f"{end:%FT%TZ}"}
        return web.json_response({"suggestedWindow": window}, headers={"Retry-After": "21600"})


@pytest.fixture
async def boulder() -> AsyncIterator[Boulder]:
    boulder, app = Boulder(), web.Application()
    app.router.add_route("*", "/{path:.*}", boulder.answer)
    async with TestServer(app, host=HOST) as server:
        boulder.directory = str(server.make_url("/dir"))
        yield boulder


@pytest.mark.parametrize(
    ("status", "wait_s", "detail", "kind"),
    [
        (503, 7, "Service busy; retry later.", AuthorityBusy),
        (429, 36, "too many new orders (300) from this account in the last 3h0m0s", AuthorityBusy),
        (429, 12_120, "too many certificates (50) already issued for this domain", OrderRefused),
    ],
)
async def test_limit_is_reported_with_the_wait_in_its_header(
    boulder: Boulder, status: int, wait_s: int, detail: str, kind: type[OrderRefused]
) -> None:
    problem = {"type": "urn:ietf:params:acme:error:rateLimited", "detail": detail}
    boulder.refusal = web.json_response(
        problem, status=status, headers={"Retry-After": str(wait_s)}
    )
    order = CertificateOrder(name=NAME, directory=boulder.directory)
    with pytest.raises(kind) as caught:
        await AcmeAuthority().order(order, mock.AsyncMock())
    assert str(caught.value) == detail
    assert caught.value.retry_after_ms == pytest.approx(wait_s * 1000, abs=2000)


async def test_recall_is_noticed_although_another_certificate_is_unknown(
    boulder: Boulder, tmp_path: Path
) -> None:
    write_server_certificate(tmp_path, HOST)
    pem = (tmp_path / "server.key").read_text() + (tmp_path / "server.pem").read_text()
    query = RenewalQuery(directory=boulder.directory, pems={"unknown": pem, NAME: pem})
    times_ms = await AcmeAuthority().renewal_times_ms(query)
    assert times_ms == {NAME: pytest.approx((time.time() - 45 * 60) * 1000, abs=20 * 60_000)}
