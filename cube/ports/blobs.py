"""One node's access to the cluster's blobs, which are image layers, configs and manifests.

A digest is `sha256:` followed by 64 hex digits. Data moves in pieces of at most PIECE_BYTES. Code
that relays a blob keeps only a few pieces in memory at a time.
"""

from collections.abc import AsyncIterator, Sequence
from typing import Protocol

import msgspec

from cube.model.images.repository import Blob

PIECE_BYTES = 1 << 20


class FoundBlob(msgspec.Struct, frozen=True):
    """The result of a successful blob lookup.

    `path` is the blob's verified local file, or empty if the caller must use read().
    """

    size_bytes: int
    path: str = ""


class Secured(msgspec.Struct, frozen=True):
    """The result of replicating blobs.

    Every blob is stored on at least `copies` nodes. If that is fewer than two, `why` gives the
    reason.
    """

    copies: int
    why: str = ""


class ClusterBlobs(Protocol):
    """The cluster's blob store.

    Every method raises Unavailable for transient errors, such as a full disk or unresponsive nodes.
    """

    async def find(self, digest: str) -> FoundBlob | None:
        """Locate a blob, or return None if no responding node has it."""
        ...

    def read(self, digest: str, first: int = 0, last: int | None = None) -> AsyncIterator[bytes]:
        """Stream bytes `first` through `last` of a blob from this node or another node.

        If `last` is None, read to the end. This node then caches the blob for a while. If the data
        does not match the digest, an error is raised before the stream completes. Raise KeyError if
        no node has the blob.
        """
        ...

    async def begin(self) -> str:
        """Start an empty upload and return its id. Abandoned uploads expire."""
        ...

    def uploaded(self, upload: str) -> int | None:
        """Return the number of bytes received, or None if there is no such upload."""
        ...

    async def append(self, upload: str, pieces: AsyncIterator[bytes]) -> int:
        """Append chunks of data to an upload and return the upload's new size.

        Calls must not overlap. If `pieces` raises an exception, the exception propagates and the
        data received so far is kept.
        """
        ...

    async def finish(self, upload: str, digest: str) -> bool:
        """End the upload and store it as a blob. Return False if the digest does not match."""
        ...

    async def cancel(self, upload: str) -> None:
        """Discard the upload if it exists."""
        ...

    async def put(self, data: bytes) -> str:
        """Store a small blob, such as a manifest, on this node and return its digest."""
        ...

    async def secure(self, blobs: Sequence[Blob]) -> Secured:
        """Store each blob on two nodes, so that it survives a machine failure.

        A single-node cluster stores only one copy.
        """
        ...
