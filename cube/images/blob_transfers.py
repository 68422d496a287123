"""Download blobs from other nodes. Each blob has one transfer, which any number of readers share."""

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Callable

from cube.images.blob_members import BlobMembers, first_answer
from cube.model.errors import Unavailable
from cube.model.ids import NodeId
from cube.ports.blob_parts import (
    Arriving,
    BlobPeers,
    BlobReader,
    BlobStore,
    DiskFailed,
    SourceRequest,
)
from cube.ports.blobs import PIECE_BYTES

TRANSFERS_MAX = 64  # maximum number of concurrent transfers; each one buffers a few MiB
ROUNDS_MAX = 3  # maximum number of times to try all the nodes that may have the blob
ROUND_PAUSE_S = 1.0
# how many complete downloads may fail the digest check before the transfer gives up
DAMAGED_MAX = 3

_log = logging.getLogger(__name__)


async def write_all(
    arriving: Arriving, pieces: AsyncIterator[bytes], on_written: Callable[[], None] = lambda: None
) -> None:
    """Write a stream to disk, overlapping each write with the next read.

    Data that was already received is kept if the stream fails.
    """
    buffer: bytes | bytearray = b""
    writing: asyncio.Task[None] | None = None

    async def write(data: bytes | bytearray) -> None:
        await arriving.append(data)
        on_written()

    try:
        async for piece in pieces:
            if len(piece) >= PIECE_BYTES and not buffer:
                buffer = piece  # avoid copying the data
            else:
                buffer = buffer or bytearray()
                buffer += piece
            if len(buffer) >= PIECE_BYTES:
                if writing is not None:
                    await writing
                writing = asyncio.create_task(write(buffer))
                buffer = b""
    finally:
        if writing is not None:
            await writing
        if buffer:
            await write(buffer)


class _Tail:
    """A reference-counted reader for the file that one download attempt writes to."""

    def __init__(self, reader: BlobReader) -> None:
        self.reader = reader
        self._users = 1

    def take(self) -> _Tail:
        self._users += 1
        return self

    def leave(self) -> None:
        self._users -= 1
        if not self._users:
            self.reader.close()


class Transfer:
    """The progress of one blob download.

    `size_bytes` is None until a source reports it. `failure` is set if the download failed.
    """

    def __init__(self, digest: str, hint: NodeId | None) -> None:
        self.digest = digest
        self.hint = hint  # a node that is believed to have the blob
        self.size_bytes: int | None = None
        self.arrived_bytes = 0
        self.is_done = False
        self.failure: Exception | None = None
        self.tail: _Tail | None = None
        self._changed = asyncio.Event()

    def note(self) -> None:
        """Wake all coroutines that are waiting for this transfer to change."""
        event, self._changed = self._changed, asyncio.Event()
        event.set()

    async def changed(self) -> None:
        await self._changed.wait()

    async def wait(self, is_so: Callable[[], bool], timeout_s: float) -> None:
        """Wait until the `is_so` predicate is true, the transfer ends or the timeout expires."""
        try:
            async with asyncio.timeout(timeout_s):
                while not (is_so() or self.is_done or self.failure):
                    await self.changed()
        except TimeoutError:
            pass


class BlobTransfers:
    """The blob downloads in progress on this node."""

    def __init__(self, store: BlobStore, peers: BlobPeers, members: BlobMembers) -> None:
        self._store = store
        self._peers = peers
        self._members = members
        self._transfers: dict[str, Transfer] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    def under_way(self, digest: str) -> Transfer | None:
        return self._transfers.get(digest)

    def begin(self, digest: str, hint: NodeId | None = None) -> Transfer:
        """Start downloading a blob, or return the transfer that is already running.

        `hint` is a node that has the blob. Raise Unavailable if too many transfers are running.
        """
        transfer = self._transfers.get(digest)
        if transfer is None:
            if len(self._transfers) >= TRANSFERS_MAX:
                raise Unavailable(f"this node is already fetching {TRANSFERS_MAX} layers")
            transfer = self._transfers[digest] = Transfer(digest, hint)
            task = asyncio.create_task(self._run(transfer), name=f"blob {digest}")
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        return transfer

    async def fetch(self, digest: str, hint: NodeId | None = None) -> None:
        """Download a blob and wait until it is stored. May raise Unavailable or KeyError."""
        transfer = self.begin(digest, hint)
        while not transfer.is_done:
            if transfer.failure is not None:
                raise transfer.failure
            await transfer.changed()

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    # Downloading

    async def _run(self, transfer: Transfer) -> None:
        try:
            await self._fetch(transfer)
            transfer.is_done = True
        except (Unavailable, KeyError) as failure:
            transfer.failure = failure
        except asyncio.CancelledError:
            transfer.failure = Unavailable("this node is stopping")
            raise
        except Exception as bug:  # pass the error on to the transfer's readers as well
            transfer.failure = bug
            raise
        finally:
            del self._transfers[transfer.digest]
            if transfer.tail is not None:
                transfer.tail.leave()
            transfer.note()

    async def _fetch(self, transfer: Transfer) -> None:
        for _ in range(DAMAGED_MAX):
            arriving = await self._store.begin()
            previous, transfer.tail = transfer.tail, _Tail(arriving.reader())
            if previous is not None:
                previous.leave()
            transfer.arrived_bytes = 0
            transfer.note()
            try:
                await self._fill(transfer, arriving)
                if await arriving.finish(transfer.digest):
                    return
            finally:
                await arriving.discard()
            _log.warning("blob_arrived_damaged digest=%s", transfer.digest)
        raise Unavailable(f"{transfer.digest} was damaged in transit {DAMAGED_MAX} times")

    async def _fill(self, transfer: Transfer, arriving: Arriving) -> None:
        """Download the rest of the blob, switching sources as needed.

        May raise Unavailable or KeyError.
        """
        avoid: list[NodeId] = []
        rounds = 0
        last: Exception | None = None
        while transfer.size_bytes is None or arriving.size_bytes < transfer.size_bytes:
            try:
                source = await self._find_source(transfer, avoid)
            except (Unavailable, KeyError) as no_source:
                rounds += 1
                if rounds == ROUNDS_MAX or not avoid:
                    if transfer.size_bytes is not None and last is None:
                        raise Unavailable(f"no node has the rest of {transfer.digest}") from None
                    raise last or no_source from None
                avoid.clear()
                await asyncio.sleep(ROUND_PAUSE_S)
                continue
            try:
                await self._download_from(transfer, arriving, source)
            except DiskFailed:
                raise
            except Unavailable as error:
                last = error
                _log.info(
                    "blob_source_lost digest=%s node=%s cause=%s", transfer.digest, source, error
                )
            avoid.append(source)

    async def _download_from(self, transfer: Transfer, arriving: Arriving, source: NodeId) -> None:
        """Append the bytes that `source` sends. The stream may end before the blob is complete."""

        def on_written() -> None:
            transfer.arrived_bytes = arriving.size_bytes
            transfer.note()

        address = self._members.address(source)
        async with self._peers.read(address, transfer.digest, arriving.size_bytes) as sending:
            if sending is None:
                raise Unavailable(
                    f"node {self._members.name(source)} no longer has {transfer.digest}"
                )
            transfer.size_bytes = sending.size_bytes
            transfer.note()
            await write_all(arriving, sending.pieces, on_written)

    async def _find_source(self, transfer: Transfer, avoid: list[NodeId]) -> NodeId:
        """Return a node to download the blob from.

        If no such node is found, raise Unavailable if any peer was unreachable, and KeyError
        otherwise.
        """
        if transfer.hint is not None and transfer.hint not in avoid:
            return transfer.hint
        request = SourceRequest(self._members.me, tuple(avoid))

        async def ask(node: NodeId) -> NodeId | None:
            return await self._peers.source(self._members.address(node), transfer.digest, request)

        return await first_answer(self._members.to_ask(transfer.digest), ask)

    # Readers

    async def follow(
        self, transfer: Transfer, first: int, last: int | None, *, is_last_sure: bool
    ) -> AsyncGenerator[bytes]:
        """Yield the blob's bytes from `first` to `last` as they arrive.

        If `is_last_sure` is true, the final chunk is withheld until the digest has been verified.
        May raise Unavailable or KeyError.
        """
        offset = first
        tail: _Tail | None = None
        try:
            while True:
                if transfer.failure is not None:
                    raise transfer.failure
                if tail is not transfer.tail and transfer.tail is not None and not transfer.is_done:
                    if offset > first:
                        raise Unavailable(f"{transfer.digest} was damaged in transit; try again")
                    if tail is not None:
                        tail.leave()
                    tail = transfer.tail.take()
                if transfer.is_done and tail is None:
                    tail = await self._from_store(transfer.digest)
                size_bytes = transfer.size_bytes
                if size_bytes is not None and tail is not None:
                    end = size_bytes if last is None else min(last + 1, size_bytes)
                    readable_bytes = transfer.arrived_bytes
                    if is_last_sure and not transfer.is_done:
                        readable_bytes = min(
                            readable_bytes, max(0, size_bytes - 1) // PIECE_BYTES * PIECE_BYTES
                        )
                    if offset >= end and (transfer.is_done or not is_last_sure or end < size_bytes):
                        return
                    if min(end, readable_bytes) > offset:
                        count = min(end, readable_bytes, offset + PIECE_BYTES) - offset
                        piece = await tail.reader.read(offset, count)
                        offset += len(piece)
                        yield piece
                        continue
                await transfer.changed()
        finally:
            if tail is not None:
                tail.leave()

    async def _from_store(self, digest: str) -> _Tail:
        reader = await self._store.reader(digest)
        if reader is None:
            raise Unavailable(f"{digest} has just been removed from this node; try again")
        return _Tail(reader)
