"""One node fetches an image of a public registry for all."""

from __future__ import annotations

import asyncio
import hashlib
import json
from collections.abc import AsyncGenerator

import pytest

from cube.images import shared_images
from cube.images.adapters.http_blobs import HttpBlobs
from cube.images.core.sharing import fetchers, public_name
from cube.images.shared_images import TAG_MS, SharedImages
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
    """`trouble`: why nothing is given. `lies`: layers have other bytes."""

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
    """`down` are not responding. Each is the first for some keys, by rank()."""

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
        """As the driver and the node's registry do for its engine."""
        one = self.nodes[node]
        found = await one.locate("nginx", "")
        assert found == (NGINX, digest_of(MANIFEST))
        answer = await one.manifest(*found)
        assert answer == (found[1], "application/vnd.oci.image.manifest.v1+json", MANIFEST)
        assert await one.blob(NGINX, digest_of(LAYER)) is True


async def test_a_hundred_nodes_pull_once() -> None:
    world = Nodes(100)
    await asyncio.gather(*map(world.pull, world.ids))
    assert sorted(world.registries.asked) == ["blob", "latest", "manifest"]
    # The registry is down: nobody needs it, until the tag is asked for again.
    world.registries.trouble = "down"
    await world.pull(world.ids[0])
    world.clock.advance(TAG_MS)
    assert await world.nodes[world.ids[0]].locate("nginx", "") is None
    assert await world.nodes[world.ids[0]].locate("nginx", D) == (NGINX, D)


async def test_others_fetch_when_those_whose_turn_it_is_are_down() -> None:
    world = Nodes(5)
    first, second, *others = world.rank(digest_of(LAYER))
    world.down = {first}
    assert await world.nodes[others[0]].blob(NGINX, digest_of(LAYER))
    world.blobs.kept.clear()
    world.down = {first, second}
    assert await world.nodes[others[0]].blob(NGINX, digest_of(LAYER))
    assert world.registries.asked == ["blob", "blob"]


async def test_what_the_registry_refuses_is_asked_once_and_told_as_nothing(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level("INFO")
    world = Nodes(3)
    world.registries.trouble = "docker.io limits the rate of pulls"
    one = world.nodes[world.ids[0]]
    assert await one.locate("nginx", "") is None
    assert await one.manifest(NGINX, D) is None
    assert await one.blob(NGINX, D) is False
    assert world.registries.asked == ["latest", "manifest", "blob"]
    assert caplog.text.count("limits the rate of pulls") == 3


async def test_bytes_that_are_not_the_digests_are_not_kept() -> None:
    world = Nodes(3)
    world.registries.lies = True
    assert await world.nodes[world.ids[0]].blob(NGINX, digest_of(LAYER)) is False
    assert (world.blobs.kept, world.blobs.uploads) == ({}, {})


async def test_a_long_fetch_is_waited_for_and_not_begun_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(shared_images, "ANSWER_S", 0.001)
    world = Nodes(3)
    world.registries.go.clear()
    asked = [asyncio.create_task(one.blob(NGINX, digest_of(LAYER))) for one in world.nodes.values()]
    request = FetchRequest(Part.BLOB, NGINX, digest_of(LAYER))
    assert await world.nodes[world.rank(digest_of(LAYER))[0]].fetch(request) == Fetched()
    world.registries.go.set()
    assert await asyncio.gather(*asked) == [True, True, True]
    assert world.registries.asked == ["blob"]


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
async def test_which_images_are_shared(image: str, name: tuple[str, str] | None) -> None:
    assert public_name(image) == name
    if name is None:
        world = Nodes(1)
        one = world.nodes[world.ids[0]]
        assert await one.locate(image, "") is None
        assert await one.manifest(image, "latest") is None
        assert await one.blob(image, D) is False
        assert (await one.fetch(FetchRequest(Part.BLOB, image, D))).failure
        assert world.registries.asked == []


def test_who_is_asked_ends_with_oneself() -> None:
    a, b, c = map(NodeId, "abc")
    assert fetchers([a, b, c], c) == [a, b, c]
    assert fetchers([a, b, c], b) == [a, b]
    assert fetchers([a, b, c], a) == [a]
    assert fetchers([], a) == [a]


async def test_nodes_ask_each_other_over_their_api() -> None:
    world = Nodes(1)
    request = FetchRequest(Part.BLOB, NGINX, digest_of(LAYER))
    peers = HttpBlobs()
    try:
        async with served() as node:
            with pytest.raises(Unavailable, match="share is off"):
                await peers.fetch(node.address, request)
            node.shared.sharing = world.nodes[world.ids[0]]
            assert await peers.fetch(node.address, request) == Fetched(digest_of(LAYER))
    finally:
        await peers.close()
