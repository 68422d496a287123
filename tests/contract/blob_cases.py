"""What is true of every ports.blobs.ClusterBlobs, sentence by sentence."""

from __future__ import annotations

import hashlib
import random
from collections.abc import AsyncIterator

import pytest

from cube.model.errors import Unavailable
from cube.model.images.repository import Blob
from cube.ports.blobs import PIECE_BYTES, ClusterBlobs

SIZES = [0, 1, PIECE_BYTES - 1, PIECE_BYTES, 3 * PIECE_BYTES + 17]
ABSENT = "sha256:" + "0" * 64


def digest_of(data: bytes) -> str:
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


def noise(count: int) -> bytes:
    return random.Random(count).randbytes(count)


async def pieces(data: bytes, size: int = 300_000) -> AsyncIterator[bytes]:
    for at in range(0, len(data), size):
        yield data[at : at + size]


async def read(blobs: ClusterBlobs, digest: str, first: int = 0, last: int | None = None) -> bytes:
    return b"".join([piece async for piece in blobs.read(digest, first, last)])


class BlobContract:
    """Test classes inherit it and provide `blobs`."""

    @pytest.mark.parametrize("size", SIZES)
    async def test_what_was_uploaded_can_be_read(self, blobs: ClusterBlobs, size: int) -> None:
        data = noise(size)
        digest = digest_of(data)
        assert await blobs.find(digest) is None
        upload = await blobs.begin()
        assert blobs.uploaded(upload) == 0
        assert await blobs.append(upload, pieces(data)) == size
        assert await blobs.finish(upload, digest)
        assert blobs.uploaded(upload) is None
        found = await blobs.find(digest)
        assert found is not None and found.size_bytes == size
        assert await read(blobs, digest) == data

    async def test_parts_of_a_blob(self, blobs: ClusterBlobs) -> None:
        data = noise(2 * PIECE_BYTES + 5)
        digest = await self.upload(blobs, data)
        for first, last in [(0, 0), (7, None), (PIECE_BYTES - 1, PIECE_BYTES), (5, 1 << 40)]:
            end = None if last is None else last + 1
            assert await read(blobs, digest, first, last) == data[first:end]
        assert await read(blobs, digest, len(data)) == b""

    async def test_pieces_are_bounded(self, blobs: ClusterBlobs) -> None:
        digest = await self.upload(blobs, noise(3 * PIECE_BYTES))
        assert max([len(piece) async for piece in blobs.read(digest)]) <= PIECE_BYTES

    async def test_nobody_has_it(self, blobs: ClusterBlobs) -> None:
        assert await blobs.find(ABSENT) is None
        with pytest.raises(KeyError):
            await read(blobs, ABSENT)

    async def test_bytes_of_another_digest(self, blobs: ClusterBlobs) -> None:
        upload = await blobs.begin()
        await blobs.append(upload, pieces(b"one"))
        assert not await blobs.finish(upload, digest_of(b"two"))
        assert blobs.uploaded(upload) is None
        assert await blobs.find(digest_of(b"two")) is None
        assert await blobs.find(digest_of(b"one")) is None

    async def test_an_upload_goes_on_after_a_broken_connection(self, blobs: ClusterBlobs) -> None:
        data = noise(2 * PIECE_BYTES)

        async def broken() -> AsyncIterator[bytes]:
            yield data[: PIECE_BYTES + 9]
            raise ConnectionResetError("gone")

        upload = await blobs.begin()
        with pytest.raises(ConnectionResetError):
            await blobs.append(upload, broken())
        assert blobs.uploaded(upload) == PIECE_BYTES + 9
        assert await blobs.find(digest_of(data)) is None
        assert await blobs.append(upload, pieces(data[PIECE_BYTES + 9 :])) == len(data)
        assert await blobs.finish(upload, digest_of(data))

    async def test_two_uploads_of_one_blob(self, blobs: ClusterBlobs) -> None:
        data = noise(PIECE_BYTES + 1)
        uploads = [await blobs.begin() for _ in range(2)]
        for upload in uploads:
            await blobs.append(upload, pieces(data))
        for upload in uploads:
            assert await blobs.finish(upload, digest_of(data))
        assert await read(blobs, digest_of(data)) == data

    async def test_a_cancelled_upload_is_gone(self, blobs: ClusterBlobs) -> None:
        upload = await blobs.begin()
        await blobs.append(upload, pieces(b"one"))
        for _ in range(2):
            await blobs.cancel(upload)
            assert blobs.uploaded(upload) is None
        with pytest.raises(Unavailable):
            await blobs.append(upload, pieces(b"two"))

    async def test_small_ones_are_put(self, blobs: ClusterBlobs) -> None:
        for _ in range(2):
            assert await blobs.put(b"{}") == digest_of(b"{}")
        assert await read(blobs, digest_of(b"{}")) == b"{}"

    async def test_what_is_secured_and_what_cannot_be(self, blobs: ClusterBlobs) -> None:
        digest = await blobs.put(b"{}")
        secured = await blobs.secure([Blob(digest, 2)])
        assert secured.copies >= 1
        assert bool(secured.why) == (secured.copies < 2)
        with pytest.raises(Unavailable):
            await blobs.secure([Blob(digest, 2), Blob(ABSENT, 3)])

    async def upload(self, blobs: ClusterBlobs, data: bytes) -> str:
        upload = await blobs.begin()
        await blobs.append(upload, pieces(data))
        assert await blobs.finish(upload, digest_of(data))
        return digest_of(data)
