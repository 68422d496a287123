"""Tests for the node-to-node blob routes, including invalid requests and interrupted transfers."""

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
async def test_blob_request_with_an_invalid_digest_is_rejected(tmp_path: Path, digest: str) -> None:
    async with blob_world(tmp_path, 1) as world, served(blobs=world.nodes[0].blobs) as api:
        response = await api.client.get(f"{BLOBS}/{digest}")
        assert response.status in (400, 404)


async def test_missing_blob_returns_404_and_missing_blob_store_returns_503(tmp_path: Path) -> None:
    async with blob_world(tmp_path, 1) as world, served(blobs=world.nodes[0].blobs) as api:
        await api.problem("GET", f"{BLOBS}/{ABSENT}", 404)
        assert await api.get(f"{BLOBS}/{ABSENT}/size") == {"size_bytes": None}
    async with served() as api:
        await api.problem("GET", f"{BLOBS}/{ABSENT}", 503)


async def test_blob_download_can_resume_from_an_offset(tmp_path: Path) -> None:
    data = noise(PIECE_BYTES + 7)
    async with blob_world(tmp_path, 1) as world, served(blobs=world.nodes[0].blobs) as api:
        digest = await world.nodes[0].upload(data)
        for first in (0, 9, len(data)):
            async with api.client.get(f"{BLOBS}/{digest}?first={first}") as response:
                assert response.headers["X-Cube-Blob-Bytes"] == str(len(data))
                assert await response.read() == data[first:]


async def test_corrupt_blob_aborts_the_download_and_is_discarded(tmp_path: Path) -> None:
    data = noise(4 * PIECE_BYTES)
    async with blob_world(tmp_path, 2) as world:
        first, second = world.nodes
        digest = await first.upload(data)
        # replicate the blob now, so that background replication does not read it later
        await first.blobs.secure([Blob(digest, len(data))])
        first.path(digest).write_bytes(b"y" * len(data))
        await first.store.open()
        address = world.world.state.nodes[first.id].facts.http_address

        async def take() -> None:
            async with second.peers.read(address, digest, 0) as sending:
                assert sending is not None
                async for _ in sending.pieces:
                    pass

        with pytest.raises(Unavailable, match="lost the connection"):
            await take()
        assert not first.has(digest)
