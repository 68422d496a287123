"""The building blocks of ClusterBlobs on one node: local storage and access to other nodes."""

from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractAsyncContextManager
from typing import Protocol, runtime_checkable

import msgspec

from cube.model.errors import Unavailable
from cube.model.ids import NodeId

BLOB_BYTES = "X-Cube-Blob-Bytes"  # size of the whole blob, sent with a partial response


class DiskFailed(Unavailable):
    """This node's disk is full or failing."""


class NoRoom(DiskFailed):
    """A blob would leave too little free space on the disk."""


class BlobReader(Protocol):
    """An open blob file, which stays readable even if it is renamed or deleted."""

    @property
    def size_bytes(self) -> int:
        """Return the blob's size, or 0 while it is still arriving."""
        ...

    @property
    def path(self) -> str:
        """Return the file's path if its contents have been verified, or else an empty string."""
        ...

    async def read(self, first: int, count: int) -> bytes:
        """Read up to `count` bytes starting at offset `first`.

        Fewer bytes are returned at the end of the available data. If the file is read from the
        beginning, it is hashed as it is read, and the final read raises Unavailable if the digest
        does not match.
        """
        ...

    def close(self) -> None: ...


class Arriving(Protocol):
    """An incomplete blob that is being written by a single writer.

    The blob cannot be looked up by digest until finish() is called.
    """

    @property
    def size_bytes(self) -> int:
        """Return the number of bytes received so far."""
        ...

    async def append(self, data: bytes | bytearray) -> None:
        """Append data. After DiskFailed is raised, the only valid call is discard()."""
        ...

    def reader(self) -> BlobReader:
        """Return a reader for the data, including data appended later."""
        ...

    async def finish(self, digest: str) -> bool:
        """Verify the data and store it durably as a blob. Return False if the digest does not match.

        The data is discarded on a mismatch, and also when DiskFailed is raised.
        """
        ...

    async def discard(self) -> None:
        """Delete the data and free its disk space.

        This method is idempotent and is safe to call after finish().
        """
        ...


class BlobStore(Protocol):
    """The blobs on this node's disk. Every method may raise DiskFailed."""

    async def open(self) -> None:
        """Open the store and delete any partial blobs left by the previous process.

        Call this before any other method.
        """
        ...

    @property
    def sizes(self) -> Mapping[str, int]:
        """Return a mapping from the digest of each local blob to its last known size."""
        ...

    async def check(self, digest: str, *, again: bool = False) -> str:
        """Return the blob's path if its contents are intact. Otherwise delete the blob and return "".

        The file is hashed only if it changed since the last check. `again` forces a slow, full
        check.
        """
        ...

    async def reader(self, digest: str) -> BlobReader | None:
        """Open a blob for reading.

        Unlike check(), this does not hash an unverified file up front. The file is hashed as it is
        read.
        """
        ...

    async def begin(self) -> Arriving: ...

    async def remove(self, digest: str) -> None:
        """Delete the blob if it exists."""
        ...


class BlobSize(msgspec.Struct, frozen=True):
    """The size of a blob on a node.

    The size is None if the node does not have the blob and is not fetching it.
    """

    size_bytes: int | None


class BlobSource(msgspec.Struct, frozen=True):
    """The node from which to fetch a blob, or None if no source is known."""

    node_id: NodeId | None


class SourceRequest(msgspec.Struct, frozen=True):
    """A request to find a node that has a blob.

    `asker` is the requesting node. `avoid` lists the nodes from which it has already failed to
    fetch the blob.
    """

    asker: NodeId
    avoid: tuple[NodeId, ...] = ()


class HoldRequest(msgspec.Struct, frozen=True):
    """A request for a node to store a blob. `source` is a node that has the blob, or None if unknown."""

    size_bytes: int
    source: NodeId | None


class Holding(msgspec.Struct, frozen=True):
    """A node's progress in storing a blob.

    `is_whole` means that the complete blob is on the node's disk. Otherwise `arrived_bytes` gives
    the progress, or `refusal` explains why the node will not store the blob.
    """

    is_whole: bool
    arrived_bytes: int = 0
    refusal: str = ""


class Sending(msgspec.Struct, frozen=True):
    """A stream of a blob's remaining bytes. `size_bytes` is the size of the whole blob."""

    size_bytes: int
    pieces: AsyncIterator[bytes]


@runtime_checkable
class BlobServer(Protocol):
    """Handlers for blob requests from other nodes, implemented by this node's ClusterBlobs."""

    async def size(self, digest: str) -> int | None:
        """Return the size of a blob that this node has or is receiving, or None for any other blob."""
        ...

    def source(self, digest: str, request: SourceRequest) -> NodeId | None:
        """Return the node from which the requester should fetch the blob, or None if unknown."""
        ...

    async def hold(self, digest: str, request: HoldRequest) -> Holding:
        """Fetch the blob to this node if it is missing.

        Return within a few seconds even if the blob is incomplete, in which case the caller should
        retry.
        """
        ...

    async def send(self, digest: str, first: int) -> Sending | None:
        """Stream a blob starting at offset `first`, even if it is still being received.

        Return None if this node does not have the blob.
        """
        ...


class BlobPeers(Protocol):
    """A client for the BlobServers of other nodes, which are identified by HTTP address.

    Every method may raise Unavailable.
    """

    async def size(self, address: str, digest: str) -> int | None: ...

    async def source(self, address: str, digest: str, request: SourceRequest) -> NodeId | None: ...

    async def hold(self, address: str, digest: str, request: HoldRequest) -> Holding: ...

    def read(
        self, address: str, digest: str, first: int
    ) -> AbstractAsyncContextManager[Sending | None]:
        """Stream a blob from a peer in pieces of at most PIECE_BYTES. The stream may end early."""
        ...
