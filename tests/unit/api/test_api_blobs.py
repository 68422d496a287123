"""What nodes ask of each other about blobs: what is refused, and what breaks off."""

from __future__ import annotations

from pathlib import Path

import pytest

from cube.model.errors import Unavailable
from cube.model.images.repository import Blob
from cube.ports.blobs import PIECE_BYTES
from tests.contract.blob_cases import ABSENT, noise
from tests.fakes.blob_world import blob_world
from tests.fakes.served import served

BLOBS = "/v1/internal/blobs"


@pytest.mark.parametrize("digest", ["sha256:ABC", "sha512:" + "0" * 64, "..", "%2e%2e%2fnode.key"])
async def test_names_that_are_no_digests(tmp_path: Path, digest: str) -> None:
    async with blob_world(tmp_path, 1) as world, served(blobs=world.nodes[0].blobs) as api:
        response = await api.client.get(f"{BLOBS}/{digest}")
        assert response.status in (400, 404)


async def test_a_node_without_it(tmp_path: Path) -> None:
    async with blob_world(tmp_path, 1) as world, served(blobs=world.nodes[0].blobs) as api:
        await api.problem("GET", f"{BLOBS}/{ABSENT}", 404)
        assert await api.get(f"{BLOBS}/{ABSENT}/size") == {"size_bytes": None}
    async with served() as api:
        await api.problem("GET", f"{BLOBS}/{ABSENT}", 503)


async def test_the_rest_of_a_blob(tmp_path: Path) -> None:
    data = noise(PIECE_BYTES + 7)
    async with blob_world(tmp_path, 1) as world, served(blobs=world.nodes[0].blobs) as api:
        digest = await world.nodes[0].upload(data)
        for first in (0, 9, len(data)):
            async with api.client.get(f"{BLOBS}/{digest}?first={first}") as response:
                assert response.headers["X-Cube-Blob-Bytes"] == str(len(data))
                assert await response.read() == data[first:]


async def test_damage_on_the_way_out_breaks_the_answer(tmp_path: Path) -> None:
    data = noise(4 * PIECE_BYTES)
    async with blob_world(tmp_path, 2) as world:
        first, second = world.nodes
        digest = await first.upload(data)
        await first.blobs.secure([Blob(digest, len(data))])  # nobody else reads it from now on
        first.path(digest).write_bytes(b"y" * len(data))
        await first.store.open()
        address = world.world.state.nodes[first.id].facts.http_address

        async def take() -> None:
            async with second.peers.read(address, digest, 0) as sending:
                assert sending is not None
                async for _ in sending.pieces:
                    pass

        with pytest.raises(Unavailable, match="broke off"):
            await take()
        assert not first.has(digest)
