"""Tests for fetching a public image once and sharing it with all nodes."""

from __future__ import annotations

import asyncio
import hashlib
import json
from collections.abc import AsyncGenerator

import pytest

from cube.images import shared_images
from cube.images.adapters.http_blobs import HttpBlobs
from cube.images.core.sharing import fetchers, public_name
from cube.images.shared_images import TAG_CACHE_MS, SharedImages
from cube.model.errors import Unavailable
from cube.model.ids import NodeId
from cube.model.images.repository import digest_of
from cube.model.images.sharing import Fetched, FetchRequest, Part
from tests.fakes.blobs import FakeBlobs
from tests.fakes.clock import FakeClock
from tests.fakes.served import served

D = "sha256:" + 64 * "a"
NGINX = "docker.io/library/nginx"
LAYER = b"a layer"
MANIFEST = json.dumps({"layers": [digest_of(LAYER)], "config": {}}).encode()


class CountingRegistries:
    """Fake public registries that record each request.

    If `trouble` is set, requests fail with that message. If `lies` is set, layers are corrupted.
    """

    def __init__(self) -> None:
        self.asked: list[str] = []
        self.trouble = ""
        self.lies = False
        self.go = asyncio.Event()
        self.go.set()

    async def _ask(self, what: str) -> None:
        self.asked.append(what)
        await self.go.wait()
        if self.trouble:
            raise Unavailable(self.trouble)

    async def digest_of(self, repository: str, tag: str) -> str:
        await self._ask(tag)
        return digest_of(MANIFEST)

    async def manifest(self, repository: str, digest: str) -> bytes:
        await self._ask("manifest")
        return MANIFEST

    async def blob(self, repository: str, digest: str) -> AsyncGenerator[bytes, None]:
        await self._ask("blob")
        yield LAYER[:3]
        yield b"lies" if self.lies else LAYER[3:]


class Nodes:
    """A fake cluster of nodes that share images. Nodes in `down` do not respond."""

    def __init__(self, count: int) -> None:
        self.registries = CountingRegistries()
        self.blobs = FakeBlobs()
        self.clock = FakeClock()
        self.down: set[NodeId] = set()
        self.ids = [NodeId(f"n{number}") for number in range(count)]
        self.nodes = {
            one: SharedImages(
                one, self.blobs, self.registries, self, self.rank, lambda node: node, self.clock
            )
            for one in self.ids
        }

    def rank(self, key: str) -> list[NodeId]:
        return sorted(self.ids, key=lambda one: hashlib.sha256(f"{one}{key}".encode()).digest())

    async def fetch(self, address: str, request: FetchRequest) -> Fetched:
        if address in self.down:
            raise Unavailable("no response")
        return await self.nodes[NodeId(address)].fetch(request)

    async def pull(self, node: NodeId) -> None:
        """Pull an image the way the driver and the node's registry do for the Docker Engine."""
        shared = self.nodes[node]
        found = await shared.locate("nginx", "")
        assert found == (NGINX, digest_of(MANIFEST))
        answer = await shared.manifest(*found)
        assert answer == (found[1], "application/vnd.oci.image.manifest.v1+json", MANIFEST)
        assert await shared.blob(NGINX, digest_of(LAYER)) is True


async def test_hundred_nodes_pulling_an_image_fetch_it_from_the_registry_once() -> None:
    cluster = Nodes(100)
    await asyncio.gather(*map(cluster.pull, cluster.ids))
    assert sorted(cluster.registries.asked) == ["blob", "latest", "manifest"]
    # A registry outage goes unnoticed until the cached tag expires.
    cluster.registries.trouble = "down"
    await cluster.pull(cluster.ids[0])
    cluster.clock.advance(TAG_CACHE_MS)
    assert await cluster.nodes[cluster.ids[0]].locate("nginx", "") is None
    assert await cluster.nodes[cluster.ids[0]].locate("nginx", D) == (NGINX, D)


async def test_another_node_fetches_a_blob_when_the_preferred_nodes_are_down() -> None:
    cluster = Nodes(5)
    first, second, *others = cluster.rank(digest_of(LAYER))
    cluster.down = {first}
    assert await cluster.nodes[others[0]].blob(NGINX, digest_of(LAYER))
    cluster.blobs.kept.clear()
    cluster.down = {first, second}
    assert await cluster.nodes[others[0]].blob(NGINX, digest_of(LAYER))
    assert cluster.registries.asked == ["blob", "blob"]


async def test_registry_error_is_logged_and_treated_as_a_miss_without_retry(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level("INFO")
    cluster = Nodes(3)
    cluster.registries.trouble = "docker.io limits the rate of pulls"
    shared = cluster.nodes[cluster.ids[0]]
    assert await shared.locate("nginx", "") is None
    assert await shared.manifest(NGINX, D) is None
    assert await shared.blob(NGINX, D) is False
    assert cluster.registries.asked == ["latest", "manifest", "blob"]
    assert caplog.text.count("limits the rate of pulls") == 3


async def test_blob_with_wrong_digest_is_not_stored() -> None:
    cluster = Nodes(3)
    cluster.registries.lies = True
    assert await cluster.nodes[cluster.ids[0]].blob(NGINX, digest_of(LAYER)) is False
    assert (cluster.blobs.kept, cluster.blobs.uploads) == ({}, {})


async def test_slow_blob_fetch_is_awaited_instead_of_restarted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(shared_images, "ANSWER_S", 0.001)
    cluster = Nodes(3)
    cluster.registries.go.clear()
    fetches = [
        asyncio.create_task(shared.blob(NGINX, digest_of(LAYER)))
        for shared in cluster.nodes.values()
    ]
    request = FetchRequest(Part.BLOB, NGINX, digest_of(LAYER))
    assert await cluster.nodes[cluster.rank(digest_of(LAYER))[0]].fetch(request) == Fetched()
    cluster.registries.go.set()
    assert await asyncio.gather(*fetches) == [True, True, True]
    assert cluster.registries.asked == ["blob"]


@pytest.mark.parametrize(
    ("image", "name"),
    [
        ("nginx", (NGINX, "latest")),
        ("docker.io/me/app:2", ("docker.io/me/app", "2")),
        (f"ghcr.io/me/app:2@{D}", ("ghcr.io/me/app", "")),
        ("127.0.0.1:5000/app", None),
        ("10.0.0.1/app", None),
        ("localhost/app", None),
        ("registry.corp.example:5000/app", None),
        ("ghcr.io/../app", None),
        ("ghcr.io/Me/app", None),
    ],
)
async def test_only_valid_images_from_public_registries_are_shared(
    image: str, name: tuple[str, str] | None
) -> None:
    assert public_name(image) == name
    if name is None:
        cluster = Nodes(1)
        shared = cluster.nodes[cluster.ids[0]]
        assert await shared.locate(image, "") is None
        assert await shared.manifest(image, "latest") is None
        assert await shared.blob(image, D) is False
        assert (await shared.fetch(FetchRequest(Part.BLOB, image, D))).failure
        assert cluster.registries.asked == []


def test_list_of_nodes_to_fetch_from_ends_with_the_local_node() -> None:
    a, b, c = map(NodeId, "abc")
    assert fetchers([a, b, c], c) == [a, b, c]
    assert fetchers([a, b, c], b) == [a, b]
    assert fetchers([a, b, c], a) == [a]
    assert fetchers([], a) == [a]


async def test_peer_fetch_over_http_works_only_when_sharing_is_enabled() -> None:
    cluster = Nodes(1)
    request = FetchRequest(Part.BLOB, NGINX, digest_of(LAYER))
    peers = HttpBlobs()
    try:
        async with served() as node:
            with pytest.raises(Unavailable, match="share is off"):
                await peers.fetch(node.address, request)
            node.shared.sharing = cluster.nodes[cluster.ids[0]]
            assert await peers.fetch(node.address, request) == Fetched(digest_of(LAYER))
    finally:
        await peers.close()
