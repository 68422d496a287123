"""An in-memory blob store for a single-node cluster."""

from collections.abc import AsyncIterator, Sequence

from cube.model.errors import Unavailable
from cube.model.images.repository import Blob, digest_of
from cube.ports.blobs import PIECE_BYTES, FoundBlob, Secured

ONE_NODE = Secured(1, "the cluster has only one node")


class FakeBlobs:
    """A fake blob store that keeps its blobs in the dict `kept`, keyed by digest.

    For blobs stored on disk, `paths` maps each digest to a file. If `injected_error` is set to an
    exception, store operations raise it. The real secure() copies blobs to a second node. The fake
    only records the blobs in `asked_to_secure` and returns `secured`.
    """

    def __init__(self) -> None:
        self.kept: dict[str, bytes] = {}
        self.paths: dict[str, str] = {}
        self.uploads: dict[str, bytearray] = {}
        self.secured = ONE_NODE
        self.asked_to_secure: list[tuple[Blob, ...]] = []
        self.injected_error: Unavailable | None = None
        self.largest_piece = 0
        self._number = 0

    def _check(self) -> None:
        if self.injected_error is not None:
            raise self.injected_error

    async def find(self, digest: str) -> FoundBlob | None:
        self._check()
        data = self.kept.get(digest)
        return None if data is None else FoundBlob(len(data), self.paths.get(digest, ""))

    async def read(
        self, digest: str, first: int = 0, last: int | None = None
    ) -> AsyncIterator[bytes]:
        self._check()
        data = self.kept[digest]
        end = len(data) if last is None else last + 1
        for at in range(first, end, PIECE_BYTES):
            yield data[at : min(at + PIECE_BYTES, end)]

    async def begin(self) -> str:
        self._check()
        self._number += 1
        upload = f"upload-{self._number}"
        self.uploads[upload] = bytearray()
        return upload

    def uploaded(self, upload: str) -> int | None:
        found = self.uploads.get(upload)
        return None if found is None else len(found)

    async def append(self, upload: str, pieces: AsyncIterator[bytes]) -> int:
        self._check()
        kept = self.uploads.get(upload)
        if kept is None:
            raise Unavailable("there is no such upload")
        async for piece in pieces:
            self.largest_piece = max(self.largest_piece, len(piece))
            kept += piece
        return len(kept)

    async def finish(self, upload: str, digest: str) -> bool:
        self._check()
        data = bytes(self.uploads.pop(upload))
        if digest_of(data) != digest:
            return False
        self.kept[digest] = data
        return True

    async def cancel(self, upload: str) -> None:
        self.uploads.pop(upload, None)

    async def put(self, data: bytes) -> str:
        self._check()
        digest = digest_of(data)
        self.kept[digest] = data
        return digest

    async def secure(self, blobs: Sequence[Blob]) -> Secured:
        self._check()
        self.asked_to_secure.append(tuple(blobs))
        for blob in blobs:
            if await self.find(blob.digest) is None:
                raise Unavailable(f"no node has {blob.digest}")
        return self.secured
