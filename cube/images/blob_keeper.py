"""The cluster's blobs, as this node has them or gets them: ports.blobs.ClusterBlobs, and what other nodes
ask of it about them (ports.blob_parts.BlobServer). Where they lie is decided in
cube.images.core.blob_placement."""

from __future__ import annotations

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
    Sending,
    SourceRequest,
)
from cube.ports.blobs import PIECE_BYTES, FoundBlob, Secured
from cube.ports.clock import Clock

UPLOADS_MAX = 256  # a push sends five at a time
UPLOAD_SILENCE_MS = 3_600_000
# Likewise on a full disk: after a broken connection engines begin anew, and leave what had come.
UPLOAD_SILENCE_SHORT_MS = 300_000
HOLD_WAIT_S = 5.0  # of one answer to hold()
SIZE_WAIT_S = 5.0  # until who sends it to us has said how large it is
SPREADS_MAX = 1_000
SPREAD_MS = 600_000  # after the last question: those who took part still have the blob


class _Upload:
    def __init__(self, arriving: Arriving, now_ms: int) -> None:
        self.arriving = arriving
        self.used_at_ms = now_ms
        self.is_busy = False


class BlobKeeper:
    """`full`: why this node takes no more images; empty: it does. Writer: BlobUpkeep."""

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
        self.copies = BlobCopies(store, peers, members)
        self._peers = peers
        self._members = members
        self._clock = clock
        self._new_id = new_id
        self._started_at_ms = clock.monotonic_ms()
        self._used_at_ms: dict[str, int] = {}  # of blobs that are here
        self._uploads: dict[str, _Upload] = {}
        self._spreads: dict[str, tuple[Spread, int]] = {}  # and when it was last asked

    def idle_ms(self) -> dict[str, int]:
        """Since the last use of each blob that is here; one of before the agent's start was used then."""
        now_ms, here = self._clock.monotonic_ms(), self.store.sizes
        self._used_at_ms = {one: at for one, at in self._used_at_ms.items() if one in here}
        return {one: now_ms - self._used_at_ms.get(one, self._started_at_ms) for one in here}

    async def drop(self, digest: str, idle_ms: int) -> None:
        """It goes, unless somebody has used it since it was idle for so long."""
        used_at_ms = self._used_at_ms.get(digest, self._started_at_ms)
        if self._clock.monotonic_ms() - used_at_ms >= idle_ms:
            await self.store.remove(digest)

    def _use(self, digest: str) -> None:
        self._used_at_ms[digest] = self._clock.monotonic_ms()

    async def close(self) -> None:
        await self.copies.close()
        await self.transfers.close()

    async def _here(self, digest: str) -> FoundBlob | None:
        """On this disk, and used. One of before the agent's start is not hashed: that takes a minute for
        10 GB, and whoever asks has given up by then."""
        reader = await self.store.reader(digest)
        if reader is None:
            return None
        reader.close()
        self._use(digest)
        return FoundBlob(reader.size_bytes, reader.path)

    # ports.blobs.ClusterBlobs

    async def find(self, digest: str) -> FoundBlob | None:
        here = await self._here(digest)
        if here is not None:
            return here

        async def ask(node: NodeId) -> int | None:
            return await self._peers.size(self._members.address(node), digest)

        try:
            return FoundBlob(await first_answer(self._members.to_ask(digest), ask))
        except (KeyError, Unavailable):
            return None

    async def read(
        self, digest: str, first: int = 0, last: int | None = None
    ) -> AsyncIterator[bytes]:
        # Only what is read from its start is hashed on the way.
        is_here = digest in self.store.sizes and (first == 0 or await self.store.check(digest))
        reader = await self.store.reader(digest) if is_here else None
        self._use(digest)
        if reader is not None:
            source = _read(reader, first, last)
        else:
            transfer = self.transfers.begin(digest)
            source = self.transfers.follow(transfer, first, last, is_last_sure=True)
        async with contextlib.aclosing(source):
            async for piece in source:
                yield piece
        self._use(digest)

    async def begin(self) -> str:
        if self.full:
            others = set(self._members.places()) - {self._members.me}
            instead = "; push to another node" if others else ""
            raise Unavailable(f"this node takes no more images: {self.full}{instead}")
        if len(self._uploads) >= UPLOADS_MAX:
            raise Unavailable(
                f"this node already has {UPLOADS_MAX} unfinished uploads; try again later"
            )
        arriving = await self.store.begin()
        upload = self._new_id()
        self._uploads[upload] = _Upload(arriving, self._clock.monotonic_ms())
        return upload

    def uploaded(self, upload: str) -> int | None:
        found = self._uploads.get(upload)
        return None if found is None else found.arriving.size_bytes

    async def append(self, upload: str, pieces: AsyncIterator[bytes]) -> int:
        found = self._take(upload)
        try:
            await write_all(found.arriving, pieces)
        except DiskFailed:
            self._uploads.pop(upload, None)
            await found.arriving.discard()
            raise
        finally:
            found.is_busy = False
            found.used_at_ms = self._clock.monotonic_ms()
        return found.arriving.size_bytes

    def _take(self, upload: str) -> _Upload:
        """It is the caller's until it is not busy any more. Raises Unavailable."""
        found = self._uploads.get(upload)
        if found is None:
            raise Unavailable(
                "there is no such upload, or it was silent for too long; begin a new one"
            )
        if found.is_busy:
            raise Unavailable("another request is writing to this upload")
        found.is_busy = True
        return found

    async def finish(self, upload: str, digest: str) -> bool:
        found = self._take(upload)
        size_bytes = found.arriving.size_bytes
        del self._uploads[upload]
        self._use(digest)  # a former copy may be about to go, and must not take this one with it
        if not await found.arriving.finish(digest):
            return False
        self._arrived(Blob(digest, size_bytes))
        return True

    def _arrived(self, blob: Blob) -> None:
        self._use(blob.digest)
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
        for blob in blobs:  # no image needs it yet
            self._use(blob.digest)
        return await self.copies.secure(blobs)

    async def forget_silent(self) -> None:
        """Uploads that nobody continues are gone, and who took which blob from whom is forgotten."""
        now_ms = self._clock.monotonic_ms()
        patience_ms = UPLOAD_SILENCE_SHORT_MS if self.full else UPLOAD_SILENCE_MS
        for upload, found in tuple(self._uploads.items()):
            if now_ms - found.used_at_ms >= patience_ms:
                await self.cancel(upload)
        self._spreads = {
            digest: (spread, asked_at_ms)
            for digest, (spread, asked_at_ms) in self._spreads.items()
            if now_ms - asked_at_ms < SPREAD_MS
        }

    # ports.blob_parts.BlobServer

    async def size(self, digest: str) -> int | None:
        here = await self._here(digest)
        if here is not None:
            return here.size_bytes
        transfer = self.transfers.under_way(digest)
        return None if transfer is None else transfer.size_bytes

    def source(self, digest: str, request: SourceRequest) -> NodeId | None:
        have = []
        transfer = self.transfers.under_way(digest)
        # Two nodes that look for it must not wait for each other: only one that has bytes gets it for sure.
        if digest in self.store.sizes or (transfer is not None and transfer.arrived_bytes):
            have.append(self._members.me)
        elif transfer is not None and transfer.hint is not None:
            have.append(transfer.hint)
        if digest in self._members.wanted():
            have += self._members.holders(digest)
        if not have:
            return None
        now_ms = self._clock.monotonic_ms()
        spread, _ = self._spreads.pop(digest, (Spread(), 0))
        self._spreads[digest] = (spread, now_ms)
        while len(self._spreads) > SPREADS_MAX:
            del self._spreads[next(iter(self._spreads))]
        nodes = self._members.state().nodes.values()
        down = {one.id for one in nodes if one.status is NodeStatus.DOWN}
        return spread.choose(request.asker, have, down.union(request.avoid))

    async def hold(self, digest: str, request: HoldRequest) -> Holding:
        if await self._here(digest) is not None:
            return Holding(True)
        if self.full:
            return Holding(False, refusal=self.full)
        transfer = self.transfers.begin(digest, request.source)
        await transfer.wait(lambda: False, HOLD_WAIT_S)
        self._use(digest)
        if isinstance(transfer.failure, DiskFailed):
            return Holding(False, refusal=str(transfer.failure))
        if transfer.failure is not None:
            raise Unavailable(f"could not fetch {digest}: {transfer.failure}")
        return Holding(transfer.is_done, transfer.arrived_bytes)

    async def send(self, digest: str, first: int) -> Sending | None:
        reader = await self.store.reader(digest)
        if reader is not None:
            self._use(digest)
            return Sending(reader.size_bytes, _read(reader, first, None))
        transfer = self.transfers.under_way(digest)
        if transfer is None:
            return None
        await transfer.wait(lambda: transfer.size_bytes is not None, SIZE_WAIT_S)
        if transfer.size_bytes is None:
            raise Unavailable(f"{digest} has not begun to arrive on this node")
        pieces = self.transfers.follow(transfer, first, None, is_last_sure=False)
        return Sending(transfer.size_bytes, pieces)


async def _read(reader: BlobReader, first: int, last: int | None) -> AsyncGenerator[bytes, None]:
    """Closes the reader."""
    end = reader.size_bytes if last is None else min(last + 1, reader.size_bytes)
    try:
        while first < end:
            piece = await reader.read(first, min(PIECE_BYTES, end - first))
            if not piece:
                raise Unavailable("the file became shorter while it was read")
            first += len(piece)
            yield piece
    finally:
        reader.close()
