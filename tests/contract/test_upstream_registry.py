"""The client of public registries: against one that others wrote, and one that wants tokens and lies."""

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


async def test_it_reads_what_was_pushed(tmp_path: Path) -> None:
    with distribution(tmp_path) as store, registry() as made:
        digest = made.push("app", "1", "one")
        store.copy(f"{made.address}/app:1", "me/app:1")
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


class Awkward:
    """Wants a token, sends layers from elsewhere, and has an answer of the test's own for manifests."""

    LAYER = b"x" * 3_000_000

    def __init__(self) -> None:
        self.tokens = 0
        self.seen: list[tuple[str, str]] = []  # path and authorization
        self.answer: Callable[[], web.Response] = lambda: web.Response(body=b"{}")
        self.challenge = 'Bearer realm="{}/token",service="registry.test"'
        self.moved = "{}/cdn"
        self.url = ""

    async def handle(self, request: web.BaseRequest) -> web.Response:
        shown = request.headers.get("Authorization", "")
        self.seen.append((request.path, shown))
        if request.path == "/cdn":
            return web.Response(body=self.LAYER)
        if request.path == "/token":
            assert dict(request.query) == {
                "service": "registry.test",
                "scope": "repository:me/app:pull",
            }
            self.tokens += 1
            return web.json_response({"token": f"t{self.tokens}"})
        if shown != f"Bearer t{self.tokens}" or not self.tokens:
            told = self.challenge.format(self.url)
            return web.Response(status=401, headers={"WWW-Authenticate": told})
        if "/blobs/" in request.path:
            return web.Response(status=307, headers={"Location": self.moved.format(self.url)})
        return self.answer()


@pytest.fixture
async def awkward() -> AsyncIterator[tuple[Awkward, UpstreamRegistries]]:
    served = Awkward()
    runner = web.ServerRunner(web.Server(served.handle))
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    address = f"127.0.0.1:{runner.addresses[0][1]}"
    served.url = f"http://{address}"
    async with client_of(address) as client:
        yield served, client
    await runner.cleanup()


Pair = tuple[Awkward, UpstreamRegistries]


async def test_anybodys_token_is_asked_for_once_and_shown_to_the_registry_only(
    awkward: Pair,
) -> None:
    served, client = awkward
    assert await read(client, digest_of(served.LAYER)) == served.LAYER
    assert await client.manifest(APP, digest_of(b"{}")) == b"{}"
    assert served.tokens == 1
    assert [shown for path, shown in served.seen if path in ("/cdn", "/token")] == ["", ""]
    served.tokens += 1  # the first has expired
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
async def test_why_there_is_no_manifest(
    awkward: Pair, answer: Callable[[], web.Response], message: str
) -> None:
    served, client = awkward
    served.answer = answer
    with pytest.raises(Unavailable, match=message):
        await client.manifest(APP, digest_of(b"{}"))


async def test_it_goes_nowhere_without_tls_but_to_this_host(awkward: Pair) -> None:
    served, client = awkward
    served.moved = "http://192.0.2.1/layer"
    with pytest.raises(Unavailable, match=r"192\.0\.2\.1 is asked over HTTPS only"):
        await read(client, digest_of(served.LAYER))
    served.moved = "{}/v2/me/app/blobs/again"
    with pytest.raises(Unavailable, match="requires a login"):  # the token stays behind
        await read(client, digest_of(served.LAYER))
    served.tokens, served.challenge = 7, 'Bearer realm="http://192.0.2.1/token"'
    with pytest.raises(Unavailable, match="HTTPS only"):
        await client.digest_of(APP, "1")
    served.challenge = 'Basic realm="x"'
    with pytest.raises(Unavailable, match="requires a login"):
        await client.digest_of(APP, "1")


async def test_a_registry_that_is_not_there() -> None:
    async with client_of("127.0.0.1:1") as client:
        with pytest.raises(Unavailable, match=r"no response from registry\.test"):
            await client.digest_of(APP, "1")
