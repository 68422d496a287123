"""Images of public registries that nodes take from each other: `[images] share`.

One node of the cluster fetches each blob, which then is among the cluster's for as long as it is used.
Whatever fails here costs nothing but time: the engine pulls from the registry itself.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from cube.asyncutil.single_flight import SingleFlight
from cube.images.core.sharing import fetchers, is_public, public_name, ranked_by
from cube.model.errors import Unavailable
from cube.model.ids import NodeId
from cube.model.images.manifests import MANIFEST_BYTES_MAX, OCI_IMAGE, OCI_INDEX
from cube.model.images.repository import BLOB_DIGEST
from cube.model.images.sharing import Fetched, FetchRequest, Part
from cube.ports.blobs import ClusterBlobs
from cube.ports.clock import Clock
from cube.ports.sharing import PublicRegistries, SharingPeers

# What a tag means: a hundred nodes that start a job ask once, and who runs it after a push has the new one.
TAG_MS = 5_000
TAGS_MAX = 1_000
FETCHES_MAX = 100  # at once, most of them waiting
RUNNING_MAX = 6  # as many layers as two engines pull at once
ANSWER_S = 2.0  # a node that is asked to fetch answers after so long, whether it has or not
WAIT_S = 100.0  # for one blob: the engine says nothing meanwhile, and the driver waits 120 s for it

log = logging.getLogger(__name__)


class SharedImages:
    """Of one node, on one event loop."""

    def __init__(
        self,
        me: NodeId,
        blobs: ClusterBlobs,
        registries: PublicRegistries,
        peers: SharingPeers,
        rank: Callable[[str], Sequence[NodeId]],
        address: Callable[[NodeId], str],
        clock: Clock,
    ) -> None:
        """`rank`: the nodes that can hold a blob, by its digest, the first of whom do; the same on every
        node. `address`: a node's HTTP address; raises Unavailable."""
        self._me = me
        self._blobs = blobs
        self._registries = registries
        self._peers = peers
        self._rank = rank
        self._address = address
        self._clock = clock
        self._work: SingleFlight[FetchRequest, str] = SingleFlight()
        self._running = asyncio.Semaphore(RUNNING_MAX)
        self._tags: dict[FetchRequest, tuple[str, int]] = {}  # and when it was asked

    async def close(self) -> None:
        await self._work.close()

    # For the driver

    async def locate(self, image: str, digest: str) -> tuple[str, str] | None:
        """Repository and digest by which this node's registry gives the image. None: the engine has to ask
        the image's own. `digest`: empty where only a tag is known."""
        name = public_name(image)
        if name is None:
            return None
        repository, tag = name
        if digest:
            return (repository, digest) if BLOB_DIGEST.fullmatch(digest) else None
        try:
            return repository, await self._get(FetchRequest(Part.TAG, repository, tag))
        except Unavailable as failure:
            log.info("image_not_shared image=%s cause=%s", image, failure)
            return None

    # For this node's registry, when the cluster has no such repository

    async def manifest(self, repository: str, reference: str) -> tuple[str, str, bytes] | None:
        """Digest, media type and bytes. None: not to be had."""
        if not is_public(repository):
            return None
        try:
            digest = reference
            if not BLOB_DIGEST.fullmatch(reference):
                digest = await self._get(FetchRequest(Part.TAG, repository, reference))
            found = await self._blobs.find(digest)
            if found is None:
                await self._get(FetchRequest(Part.MANIFEST, repository, digest))
                found = await self._blobs.find(digest)
            if found is None or found.size_bytes > MANIFEST_BYTES_MAX:
                return None
            data = b"".join([piece async for piece in self._blobs.read(digest)])
        except (Unavailable, KeyError) as failure:
            log.info("image_not_shared image=%s@%s cause=%s", repository, reference, failure)
            return None
        return digest, _media_type(data), data

    async def blob(self, repository: str, digest: str) -> bool:
        """It is among the cluster's blobs. False: not to be had."""
        if not is_public(repository):
            return False
        try:
            if await self._blobs.find(digest) is None:
                await self._get(FetchRequest(Part.BLOB, repository, digest))
        except Unavailable as failure:
            log.info("image_not_shared blob=%s of=%s cause=%s", digest, repository, failure)
            return False
        return True

    # Between nodes

    async def _get(self, request: FetchRequest) -> str:
        """The digest, once the node whose turn it is has fetched it. Raises Unavailable."""
        try:
            async with asyncio.timeout(WAIT_S):
                for node in fetchers(self._rank(ranked_by(request)), self._me):
                    with contextlib.suppress(Unavailable):  # it is down: the next one's turn
                        return await self._fetched_by(node, request)
        except TimeoutError:
            raise Unavailable(f"not fetched within {WAIT_S:g}s") from None
        except _Refused as refused:
            raise Unavailable(str(refused)) from None
        raise AssertionError("this node is the last, and always answers")

    async def _fetched_by(self, node: NodeId, request: FetchRequest) -> str:
        """Raises Unavailable when the node is not responding, _Refused when the registry is not."""
        while True:
            if node == self._me:
                found = await self.fetch(request)
            else:
                found = await self._peers.fetch(self._address(node), request)
            if found.failure:
                raise _Refused(found.failure)
            if found.digest:
                return found.digest

    async def fetch(self, request: FetchRequest) -> Fetched:
        """What a node asks of the one whose turn it is. All who ask for the same wait for one fetch."""
        if not is_public(request.repository):
            return Fetched(failure=f"{request.repository} is not in a public registry")
        if request not in self._work and len(self._work) >= FETCHES_MAX:
            return Fetched(failure=f"this node already fetches {FETCHES_MAX} blobs")
        task = self._work.begin(request, lambda: self._take(request))
        done, _ = await asyncio.wait({task}, timeout=ANSWER_S)
        if not done:
            return Fetched()
        try:
            return Fetched(task.result())
        except Unavailable as failure:
            return Fetched(failure=str(failure))

    async def _take(self, request: FetchRequest) -> str:
        """From the registry into the cluster's blobs. Raises Unavailable."""
        repository, reference = request.repository, request.reference
        if request.part is Part.TAG:
            return await self._digest_of(request)
        async with self._running:
            if await self._blobs.find(reference) is not None:
                return reference
            log.info("image_fetched %s=%s of=%s", request.part, reference, repository)
            if request.part is Part.MANIFEST:
                return await self._blobs.put(await self._registries.manifest(repository, reference))
            upload = await self._blobs.begin()
            try:
                async with contextlib.aclosing(
                    self._registries.blob(repository, reference)
                ) as pieces:
                    await self._blobs.append(upload, pieces)
                if not await self._blobs.finish(upload, reference):
                    raise Unavailable(
                        f"{repository}: the registry sent other bytes than {reference}"
                    )
            finally:
                await self._blobs.cancel(upload)
        return reference

    async def _digest_of(self, request: FetchRequest) -> str:
        now_ms = self._clock.monotonic_ms()
        digest, asked_ms = self._tags.pop(request, ("", 0))
        if not digest or now_ms - asked_ms >= TAG_MS:
            digest = await self._registries.digest_of(request.repository, request.reference)
            asked_ms = now_ms
        if len(self._tags) >= TAGS_MAX:
            del self._tags[next(iter(self._tags))]
        self._tags[request] = digest, asked_ms
        return digest


class _Refused(Exception):
    """The registry did not give it, so another node need not ask."""


def _media_type(data: bytes) -> str:
    """OCI's manifests need not say what they are, but then they are OCI's."""
    with contextlib.suppress(msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        written: Any = msgspec.json.decode(data)
        if isinstance(written, dict):
            kind = OCI_INDEX if "manifests" in written else OCI_IMAGE
            return str(written.get("mediaType") or kind)
    return "application/octet-stream"
