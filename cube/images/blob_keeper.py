"""Serve the cluster's blobs from this node, fetching them from peers when necessary.

This implements ports.blobs.ClusterBlobs and, for requests from other nodes,
ports.blob_parts.BlobServer. cube.images.core.blob_placement decides where blobs are stored.
"""

import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence

from cube.images.blob_members import BlobMembers, first_answer
from cube.images.blob_replication import BlobCopies
from cube.images.blob_transfers import BlobTransfers, write_all
from cube.images.core.blob_placement import Spread
from cube.model.errors import Unavailable
from cube.model.ids import NodeId
from cube.model.images.manifests import MANIFEST_BYTES_MAX
from cube.model.images.repository import Blob, digest_of
from cube.model.lifecycle import NodeStatus
from cube.ports.blob_parts import (
    Arriving,
    BlobPeers,
    BlobReader,
    BlobStore,
    DiskFailed,
    Holding,
    HoldRequest,
    NoRoom,
    Sending,
    SourceRequest,
)
from cube.ports.blobs import PIECE_BYTES, FoundBlob, Secured
from cube.ports.clock import Clock

UPLOADS_MAX = 256  # maximum concurrent uploads; a single image push uploads five layers at a time
UPLOAD_IDLE_MS = 3_600_000
# The idle timeout is shorter when the disk is full. After a broken connection, container engines
# start a new upload and abandon the partial one.
UPLOAD_IDLE_DISK_FULL_MS = 300_000
HOLD_WAIT_S = 5.0  # maximum wait before hold() responds
SIZE_WAIT_S = 5.0  # maximum wait for the sending node to report the blob's size
SPREADS_MAX = 1_000
# How long a plan for distributing a blob to many nodes is kept after its last request.
SPREAD_MS = 600_000
# How long a disk counts as full after an upload did not fit. The clean-up runs twice in that time.
FAILED_UPLOAD_MS = 150_000


class _Upload:
    def __init__(self, arriving: Arriving, now_ms: int) -> None:
        self.arriving = arriving
        self.used_at_ms = now_ms
        self.is_busy = False


class BlobKeeper:
    """This node's access point for uploading, reading and replicating blobs.

    `full` is the reason why this node keeps no share of the blobs, or empty if it does. BlobUpkeep
    sets it. A full node still accepts every upload that fits, because a deploy depends on it.
    """

    def __init__(
        self,
        store: BlobStore,
        peers: BlobPeers,
        members: BlobMembers,
        clock: Clock,
        new_id: Callable[[], str],
    ) -> None:
        self.full = ""
        self.store = store
        self.transfers = BlobTransfers(store, peers, members)
        self.copies = BlobCopies(store, peers, members, self.hold)
        self._peers = peers
        self._members = members
        self._clock = clock
        self._new_id = new_id
        self._started_at_ms = clock.monotonic_ms()
        # maps the digest of each local blob to the time it was last used
        self._used_at_ms: dict[str, int] = {}
        self._uploads: dict[str, _Upload] = {}
        # maps each digest to its distribution plan and the time the plan was last requested
        self._spreads: dict[str, tuple[Spread, int]] = {}
        self._lack = "", 0  # the error of the last upload that did not fit, and its time

    def recent_lack_of_room(self) -> str:
        """Return the error of an upload that recently did not fit, or "" if there is none."""
        message, at_ms = self._lack
        return message if self._clock.monotonic_ms() - at_ms < FAILED_UPLOAD_MS else ""

    def idle_ms(self) -> dict[str, int]:
        """Return the idle time of each local blob.

        For a blob that has not been used yet, the idle time is the time since the agent started.
        """
        now_ms = self._clock.monotonic_ms()
        here = self.store.sizes
        self._used_at_ms = {digest: at for digest, at in self._used_at_ms.items() if digest in here}
        return {
            digest: now_ms - self._used_at_ms.get(digest, self._started_at_ms) for digest in here
        }

    async def drop(self, digest: str, idle_ms: int) -> None:
        """Remove a blob, provided that it has not been used in the last `idle_ms` milliseconds."""
        used_at_ms = self._used_at_ms.get(digest, self._started_at_ms)
        if self._clock.monotonic_ms() - used_at_ms >= idle_ms:
            await self.store.remove(digest)

    def _mark_used(self, digest: str) -> None:
        self._used_at_ms[digest] = self._clock.monotonic_ms()

    async def close(self) -> None:
        await self.copies.close()
        await self.transfers.close()

    async def _find_local(self, digest: str) -> FoundBlob | None:
        """Return the local copy of a blob, if any, and mark it as used.

        Files that predate the agent's start are not hashed, because hashing 10 GB takes a minute
        and the client would time out.
        """
        reader = await self.store.reader(digest)
        if reader is None:
            return None
        reader.close()
        self._mark_used(digest)
        return FoundBlob(reader.size_bytes, reader.path)

    # Implementation of ports.blobs.ClusterBlobs

    async def find(self, digest: str) -> FoundBlob | None:
        here = await self._find_local(digest)
        if here is not None:
            return here

        async def ask(node: NodeId) -> int | None:
            return await self._peers.size(self._members.address(node), digest)

        try:
            return FoundBlob(await first_answer(self._members.to_ask(digest), ask))
        except KeyError, Unavailable:
            return None

    async def read(
        self, digest: str, first: int = 0, last: int | None = None
    ) -> AsyncIterator[bytes]:
        # Only reads from offset 0 are verified while streaming. For any other offset, verify the
        # blob first.
        is_here = digest in self.store.sizes and (first == 0 or await self.store.check(digest))
        reader = await self.store.reader(digest) if is_here else None
        self._mark_used(digest)
        if reader is not None:
            source = _read(reader, first, last)
        else:
            transfer = self.transfers.begin(digest)
            source = self.transfers.follow(transfer, first, last, is_last_sure=True)
        async with contextlib.aclosing(source):
            async for piece in source:
                yield piece
        self._mark_used(digest)

    async def begin(self) -> str:
        if len(self._uploads) >= UPLOADS_MAX:
            raise Unavailable(
                f"this node already has {UPLOADS_MAX} unfinished uploads; try again later"
            )
        try:
            arriving = await self.store.begin()
        except NoRoom as error:
            self._lack = str(error), self._clock.monotonic_ms()
            raise
        upload = self._new_id()
        self._uploads[upload] = _Upload(arriving, self._clock.monotonic_ms())
        return upload

    def uploaded(self, upload: str) -> int | None:
        found = self._uploads.get(upload)
        return None if found is None else found.arriving.size_bytes

    async def append(self, upload: str, pieces: AsyncIterator[bytes]) -> int:
        found = self._claim_upload(upload)
        try:
            await write_all(found.arriving, pieces)
        except DiskFailed as error:
            if isinstance(error, NoRoom):
                self._lack = str(error), self._clock.monotonic_ms()
            self._uploads.pop(upload, None)
            await found.arriving.discard()
            raise
        finally:
            found.is_busy = False
            found.used_at_ms = self._clock.monotonic_ms()
        return found.arriving.size_bytes

    def _claim_upload(self, upload: str) -> _Upload:
        """Mark the upload as busy and return it.

        Raise Unavailable if the upload is unknown or already busy.
        """
        found = self._uploads.get(upload)
        if found is None:
            raise Unavailable("the upload does not exist or has expired; start a new one")
        if found.is_busy:
            raise Unavailable("another request is writing to this upload")
        found.is_busy = True
        return found

    async def finish(self, upload: str, digest: str) -> bool:
        found = self._claim_upload(upload)
        size_bytes = found.arriving.size_bytes
        del self._uploads[upload]
        # Mark the blob as used, so that the cleanup of an older copy does not delete the new one.
        self._mark_used(digest)
        if not await found.arriving.finish(digest):
            return False
        self._arrived(Blob(digest, size_bytes))
        return True

    def _arrived(self, blob: Blob) -> None:
        self._mark_used(blob.digest)
        self.copies.begin(blob)

    async def cancel(self, upload: str) -> None:
        found = self._uploads.get(upload)
        if found is not None and not found.is_busy:
            del self._uploads[upload]
            await found.arriving.discard()

    async def put(self, data: bytes) -> str:
        assert len(data) <= MANIFEST_BYTES_MAX
        digest = digest_of(data)
        if not await self.store.check(digest):
            arriving = await self.store.begin()
            try:
                await arriving.append(data)
                await arriving.finish(digest)
            finally:
                await arriving.discard()
        self._arrived(Blob(digest, len(data)))
        return digest

    async def secure(self, blobs: Sequence[Blob]) -> Secured:
        for blob in blobs:  # no image references these blobs yet, so protect them from cleanup
            self._mark_used(blob.digest)
        return await self.copies.secure(blobs)

    async def expire_idle(self) -> None:
        """Cancel idle uploads and discard expired plans for distributing blobs."""
        now_ms = self._clock.monotonic_ms()
        timeout_ms = UPLOAD_IDLE_DISK_FULL_MS if self.full else UPLOAD_IDLE_MS
        for upload, found in tuple(self._uploads.items()):
            if now_ms - found.used_at_ms >= timeout_ms:
                await self.cancel(upload)
        self._spreads = {
            digest: (spread, asked_at_ms)
            for digest, (spread, asked_at_ms) in self._spreads.items()
            if now_ms - asked_at_ms < SPREAD_MS
        }

    # Implementation of ports.blob_parts.BlobServer

    async def size(self, digest: str) -> int | None:
        here = await self._find_local(digest)
        if here is not None:
            return here.size_bytes
        transfer = self.transfers.under_way(digest)
        return None if transfer is None else transfer.size_bytes

    def source(self, digest: str, request: SourceRequest) -> NodeId | None:
        sources = []
        transfer = self.transfers.under_way(digest)
        # Offer this node as a source only once it has received some bytes. Otherwise two nodes that
        # both want the blob could wait for each other.
        if digest in self.store.sizes or (transfer is not None and transfer.arrived_bytes):
            sources.append(self._members.me)
        elif transfer is not None and transfer.hint is not None:
            sources.append(transfer.hint)
        if digest in self._members.wanted():
            sources += self._members.holders(digest)
        if not sources:
            return None
        now_ms = self._clock.monotonic_ms()
        spread, _ = self._spreads.pop(digest, (Spread(), 0))
        self._spreads[digest] = (spread, now_ms)
        while len(self._spreads) > SPREADS_MAX:
            del self._spreads[next(iter(self._spreads))]
        nodes = self._members.state().nodes.values()
        down = {one.id for one in nodes if one.status is NodeStatus.DOWN}
        return spread.choose(request.asker, sources, down.union(request.avoid))

    async def hold(self, digest: str, request: HoldRequest) -> Holding:
        if await self._find_local(digest) is not None:
            return Holding(True)
        if self.full:
            return Holding(False, refusal=self.full)
        transfer = self.transfers.begin(digest, request.source)
        await transfer.wait(lambda: False, HOLD_WAIT_S)
        self._mark_used(digest)
        if isinstance(transfer.failure, DiskFailed):
            return Holding(False, refusal=str(transfer.failure))
        if transfer.failure is not None:
            raise Unavailable(f"could not fetch {digest}: {transfer.failure}")
        return Holding(transfer.is_done, transfer.arrived_bytes)

    async def send(self, digest: str, first: int) -> Sending | None:
        reader = await self.store.reader(digest)
        if reader is not None:
            self._mark_used(digest)
            return Sending(reader.size_bytes, _read(reader, first, None))
        transfer = self.transfers.under_way(digest)
        if transfer is None:
            return None
        await transfer.wait(lambda: transfer.size_bytes is not None, SIZE_WAIT_S)
        if transfer.size_bytes is None:
            raise Unavailable(f"the transfer of {digest} to this node has not started")
        pieces = self.transfers.follow(transfer, first, None, is_last_sure=False)
        return Sending(transfer.size_bytes, pieces)


async def _read(reader: BlobReader, first: int, last: int | None) -> AsyncGenerator[bytes]:
    """Yield the bytes from `first` to `last`, then close the reader."""
    end = reader.size_bytes if last is None else min(last + 1, reader.size_bytes)
    try:
        while first < end:
            piece = await reader.read(first, min(PIECE_BYTES, end - first))
            if not piece:
                raise Unavailable("the file was truncated while being read")
            first += len(piece)
            yield piece
    finally:
        reader.close()
