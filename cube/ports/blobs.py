"""The cluster's blobs (layers, configs, manifests of images), as one node has them or gets them.

Digests are `sha256:` and 64 hex digits. Bytes come in pieces of PIECE_BYTES at most; whoever passes them
on never holds more than a few.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import Protocol

import msgspec

from cube.model.images.repository import Blob

PIECE_BYTES = 1 << 20


class FoundBlob(msgspec.Struct, frozen=True):
    """`path`: its file on this node's disk, checked; empty: read() has it, from here or elsewhere."""

    size_bytes: int
    path: str = ""


class Secured(msgspec.Struct, frozen=True):
    """On so many nodes each of the blobs lies at least. `why`: a sentence where that is fewer than two."""

    copies: int
    why: str = ""


class ClusterBlobs(Protocol):
    """All raise Unavailable for weather: a full disk, nodes that do not respond."""

    async def find(self, digest: str) -> FoundBlob | None:
        """None: no node that responds has it."""
        ...

    def read(self, digest: str, first: int = 0, last: int | None = None) -> AsyncIterator[bytes]:
        """Bytes `first` to `last` (inclusive, None: the end) from this disk or another node's; then
        this node keeps the blob for a while. Ends whole or raises: bytes that are not the digest's are
        never all given. Raises KeyError when nobody has it."""
        ...

    async def begin(self) -> str:
        """The id of an upload: nothing has come yet. One that nobody continues is forgotten."""
        ...

    def uploaded(self, upload: str) -> int | None:
        """Bytes that have come; None: there is no such upload."""
        ...

    async def append(self, upload: str, pieces: AsyncIterator[bytes]) -> int:
        """They follow what has come. Returns what uploaded() says then. What had come stays when `pieces`
        breaks off, whose error is raised. One call at a time."""
        ...

    async def finish(self, upload: str, digest: str) -> bool:
        """The blob is here. False: its bytes have another digest. Either way the upload is over."""
        ...

    async def cancel(self, upload: str) -> None:
        """Idempotent."""
        ...

    async def put(self, data: bytes) -> str:
        """A small blob is here, such as a manifest. Returns its digest."""
        ...

    async def secure(self, blobs: Sequence[Blob]) -> Secured:
        """Each lies on two nodes, on one in a cluster of one: they survive the death of any machine."""
        ...
