"""Contract tests for every implementation of ports.blobs.ClusterBlobs."""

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
    """A base class for blob store tests. Subclasses provide the `blobs` fixture."""

    @pytest.mark.parametrize("size", SIZES)
    async def test_uploaded_blob_can_be_found_and_read(
        self, blobs: ClusterBlobs, size: int
    ) -> None:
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

    async def test_read_returns_requested_byte_range(self, blobs: ClusterBlobs) -> None:
        data = noise(2 * PIECE_BYTES + 5)
        digest = await self.upload(blobs, data)
        for first, last in [(0, 0), (7, None), (PIECE_BYTES - 1, PIECE_BYTES), (5, 1 << 40)]:
            end = None if last is None else last + 1
            assert await read(blobs, digest, first, last) == data[first:end]
        assert await read(blobs, digest, len(data)) == b""

    async def test_blob_is_read_in_chunks_of_bounded_size(self, blobs: ClusterBlobs) -> None:
        digest = await self.upload(blobs, noise(3 * PIECE_BYTES))
        assert max([len(piece) async for piece in blobs.read(digest)]) <= PIECE_BYTES

    async def test_missing_blob_is_not_found_and_cannot_be_read(self, blobs: ClusterBlobs) -> None:
        assert await blobs.find(ABSENT) is None
        with pytest.raises(KeyError):
            await read(blobs, ABSENT)

    async def test_upload_with_wrong_digest_is_discarded(self, blobs: ClusterBlobs) -> None:
        upload = await blobs.begin()
        await blobs.append(upload, pieces(b"one"))
        assert not await blobs.finish(upload, digest_of(b"two"))
        assert blobs.uploaded(upload) is None
        assert await blobs.find(digest_of(b"two")) is None
        assert await blobs.find(digest_of(b"one")) is None

    async def test_upload_resumes_after_broken_connection(self, blobs: ClusterBlobs) -> None:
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

    async def test_concurrent_uploads_of_same_blob_both_succeed(self, blobs: ClusterBlobs) -> None:
        data = noise(PIECE_BYTES + 1)
        uploads = [await blobs.begin() for _ in range(2)]
        for upload in uploads:
            await blobs.append(upload, pieces(data))
        for upload in uploads:
            assert await blobs.finish(upload, digest_of(data))
        assert await read(blobs, digest_of(data)) == data

    async def test_cancelled_upload_cannot_be_continued(self, blobs: ClusterBlobs) -> None:
        upload = await blobs.begin()
        await blobs.append(upload, pieces(b"one"))
        for _ in range(2):
            await blobs.cancel(upload)
            assert blobs.uploaded(upload) is None
        with pytest.raises(Unavailable):
            await blobs.append(upload, pieces(b"two"))

    async def test_put_stores_small_blob_and_is_idempotent(self, blobs: ClusterBlobs) -> None:
        for _ in range(2):
            assert await blobs.put(b"{}") == digest_of(b"{}")
        assert await read(blobs, digest_of(b"{}")) == b"{}"

    async def test_replicating_blob_returns_number_of_copies_or_fails_if_blob_is_missing(
        self, blobs: ClusterBlobs
    ) -> None:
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
