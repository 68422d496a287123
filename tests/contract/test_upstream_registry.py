"""Tests for the public registry client, against a third-party registry and a misbehaving stub."""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest
from aiohttp import web

from cube.images.adapters.upstream_registry import UpstreamRegistries
from cube.model.errors import Unavailable
from cube.model.images.manifests import MANIFEST_BYTES_MAX
from tests.e2e.registry import registry
from tests.support.distribution import distribution

APP = "registry.test/me/app"


@contextlib.asynccontextmanager
async def client_of(address: str) -> AsyncIterator[UpstreamRegistries]:
    client = UpstreamRegistries({"registry.test": f"http://{address}"})
    try:
        yield client
    finally:
        await client.close()


async def read(client: UpstreamRegistries, digest: str) -> bytes:
    return b"".join([piece async for piece in client.blob(APP, digest)])


def digest_of(data: bytes) -> str:
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


async def test_client_reads_manifest_and_blobs_from_real_registry(tmp_path: Path) -> None:
    with distribution(tmp_path) as store, registry() as origin:
        digest = origin.push("app", "1", "one")
        store.copy(f"{origin.address}/app:1", "me/app:1")
        async with client_of(store.address) as client:
            assert await client.digest_of(APP, "1") == digest
            manifest = await client.manifest(APP, digest)
            assert digest_of(manifest) == digest
            for blob in {part.split('"')[0] for part in manifest.decode().split('"digest": "')[1:]}:
                assert digest_of(await read(client, blob)) == blob
            with pytest.raises(
                Unavailable, match=r"does not have manifests/2 of registry\.test/me/app"
            ):
                await client.digest_of(APP, "2")


class StubRegistry:
    """A stub registry that requires a token, redirects layers and has a configurable manifest reply."""

    LAYER = b"x" * 3_000_000

    def __init__(self) -> None:
        self.tokens = 0
        self.seen: list[tuple[str, str]] = []  # path and Authorization header of each request
        self.answer: Callable[[], web.Response] = lambda: web.Response(body=b"{}")
        self.challenge = 'Bearer realm="{}/token",service="registry.test"'
        self.moved = "{}/cdn"
        self.url = ""

    async def handle(self, request: web.BaseRequest) -> web.Response:
        authorization = request.headers.get("Authorization", "")
        self.seen.append((request.path, authorization))
        if request.path == "/cdn":
            return web.Response(body=self.LAYER)
        if request.path == "/token":
            assert dict(request.query) == {
                "service": "registry.test",
                "scope": "repository:me/app:pull",
            }
            self.tokens += 1
            return web.json_response({"token": f"t{self.tokens}"})
        if authorization != f"Bearer t{self.tokens}" or not self.tokens:
            challenge = self.challenge.format(self.url)
            return web.Response(status=401, headers={"WWW-Authenticate": challenge})
        if "/blobs/" in request.path:
            return web.Response(status=307, headers={"Location": self.moved.format(self.url)})
        return self.answer()


@pytest.fixture
async def awkward() -> AsyncIterator[tuple[StubRegistry, UpstreamRegistries]]:
    served = StubRegistry()
    runner = web.ServerRunner(web.Server(served.handle))
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    address = f"127.0.0.1:{runner.addresses[0][1]}"
    served.url = f"http://{address}"
    async with client_of(address) as client:
        yield served, client
    await runner.cleanup()


Pair = tuple[StubRegistry, UpstreamRegistries]


async def test_anonymous_token_is_cached_and_sent_only_to_registry(
    awkward: Pair,
) -> None:
    served, client = awkward
    assert await read(client, digest_of(served.LAYER)) == served.LAYER
    assert await client.manifest(APP, digest_of(b"{}")) == b"{}"
    assert served.tokens == 1
    assert [authorization for path, authorization in served.seen if path in ("/cdn", "/token")] == [
        "",
        "",
    ]
    served.tokens += 1  # expires the first token
    assert await client.manifest(APP, digest_of(b"{}")) == b"{}"
    assert served.tokens == 3


@pytest.mark.parametrize(
    ("answer", "message"),
    [
        (lambda: web.Response(status=429), "limits the rate of pulls"),
        (lambda: web.Response(status=503), "answered 503"),
        (lambda: web.Response(status=403), "requires a login"),
        (lambda: web.Response(body=b"{ }"), "sent another manifest than"),
        (lambda: web.Response(body=bytes(MANIFEST_BYTES_MAX + 1)), "sent more than"),
    ],
)
async def test_failed_manifest_fetch_reports_the_reason(
    awkward: Pair, answer: Callable[[], web.Response], message: str
) -> None:
    served, client = awkward
    served.answer = answer
    with pytest.raises(Unavailable, match=message):
        await client.manifest(APP, digest_of(b"{}"))


async def test_client_refuses_plain_http_except_on_loopback(awkward: Pair) -> None:
    served, client = awkward
    served.moved = "http://192.0.2.1/layer"
    with pytest.raises(Unavailable, match=r"192\.0\.2\.1 is asked over HTTPS only"):
        await read(client, digest_of(served.LAYER))
    served.moved = "{}/v2/me/app/blobs/again"
    # The token is not sent after a redirect.
    with pytest.raises(Unavailable, match="requires a login"):
        await read(client, digest_of(served.LAYER))
    served.tokens, served.challenge = 7, 'Bearer realm="http://192.0.2.1/token"'
    with pytest.raises(Unavailable, match="HTTPS only"):
        await client.digest_of(APP, "1")
    served.challenge = 'Basic realm="x"'
    with pytest.raises(Unavailable, match="requires a login"):
        await client.digest_of(APP, "1")


async def test_unreachable_registry_raises_unavailable() -> None:
    async with client_of("127.0.0.1:1") as client:
        with pytest.raises(Unavailable, match=r"no response from registry\.test"):
            await client.digest_of(APP, "1")
