"""Share images from public registries between nodes (`[images] share`).

One node fetches each blob, which then stays in the cluster for as long as it is used. A failure
here only costs time, because the engine falls back to pulling from the registry.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from cube.asyncutil.single_flight import SingleFlight
from cube.images.core.sharing import fetchers, is_public, public_name, ranking_key
from cube.model.errors import Unavailable
from cube.model.ids import NodeId
from cube.model.images.manifests import MANIFEST_BYTES_MAX, OCI_IMAGE, OCI_INDEX
from cube.model.images.repository import BLOB_DIGEST
from cube.model.images.sharing import Fetched, FetchRequest, Part
from cube.ports.blobs import ClusterBlobs
from cube.ports.clock import Clock
from cube.ports.sharing import PublicRegistries, SharingPeers

# How long a tag's digest is cached. A hundred nodes that start a job share one lookup, yet a job
# run after a push gets the new image.
TAG_CACHE_MS = 5_000
TAGS_MAX = 1_000
FETCHES_MAX = 100  # concurrent fetch requests, most of them queued
RUNNING_MAX = 6  # as many layers as two engines pull concurrently
ANSWER_S = 2.0  # a fetch request is answered within this time, even if it is unfinished
# per blob; the engine is silent meanwhile, and the driver times out after 120 s
FETCH_TIMEOUT_S = 100.0

log = logging.getLogger(__name__)


class SharedImages:
    """One node's pull-through cache for public registries, bound to one event loop."""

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
        """Initialise the cache.

        `rank` orders the candidate holders of a digest, identically on every node. `address`
        returns a node's HTTP address or raises Unavailable.
        """
        self._me = me
        self._blobs = blobs
        self._registries = registries
        self._peers = peers
        self._rank = rank
        self._address = address
        self._clock = clock
        self._work: SingleFlight[FetchRequest, str] = SingleFlight()
        self._running = asyncio.Semaphore(RUNNING_MAX)
        # digest and lookup time, by tag request
        self._tags: dict[FetchRequest, tuple[str, int]] = {}

    async def close(self) -> None:
        await self._work.close()

    # Used by the driver

    async def locate(self, image: str, digest: str) -> tuple[str, str] | None:
        """Return the repository and digest under which this node's registry serves the image.

        Return None if the engine must pull from the original registry. `digest` is empty if only a
        tag is known.
        """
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

    # Used by this node's registry for repositories that are not in the cluster

    async def manifest(self, repository: str, reference: str) -> tuple[str, str, bytes] | None:
        """Return a manifest's digest, media type and content, or None if it is unavailable."""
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
        """Fetch a blob into the cluster if necessary. Return False if it is unavailable."""
        if not is_public(repository):
            return False
        try:
            if await self._blobs.find(digest) is None:
                await self._get(FetchRequest(Part.BLOB, repository, digest))
        except Unavailable as failure:
            log.info("image_not_shared blob=%s of=%s cause=%s", digest, repository, failure)
            return False
        return True

    # Coordination between nodes

    async def _get(self, request: FetchRequest) -> str:
        """Have the responsible node fetch an item, and return its digest. May raise Unavailable."""
        try:
            async with asyncio.timeout(FETCH_TIMEOUT_S):
                for node in fetchers(self._rank(ranking_key(request)), self._me):
                    with contextlib.suppress(Unavailable):  # the node is down, so try the next
                        return await self._fetched_by(node, request)
        except TimeoutError:
            raise Unavailable(f"not fetched within {FETCH_TIMEOUT_S:g}s") from None
        except _RegistryFailed as refused:
            raise Unavailable(str(refused)) from None
        raise AssertionError("this node is the last, and always answers")

    async def _fetched_by(self, node: NodeId, request: FetchRequest) -> str:
        """Poll a node until it has fetched the item, and return the digest.

        Raise Unavailable if the node does not respond, or `_RegistryFailed` if the registry request fails.
        """
        while True:
            if node == self._me:
                found = await self.fetch(request)
            else:
                found = await self._peers.fetch(self._address(node), request)
            if found.failure:
                raise _RegistryFailed(found.failure)
            if found.digest:
                return found.digest

    async def fetch(self, request: FetchRequest) -> Fetched:
        """Handle a node's fetch request. Concurrent requests for the same item share one fetch."""
        if not is_public(request.repository):
            return Fetched(failure=f"{request.repository} is not in a public registry")
        if request not in self._work and len(self._work) >= FETCHES_MAX:
            return Fetched(failure=f"this node already fetches {FETCHES_MAX} blobs")
        task = self._work.begin(request, lambda: self._download(request))
        done, _ = await asyncio.wait({task}, timeout=ANSWER_S)
        if not done:
            return Fetched()
        try:
            return Fetched(task.result())
        except Unavailable as failure:
            return Fetched(failure=str(failure))

    async def _download(self, request: FetchRequest) -> str:
        """Fetch an item from the registry into the cluster's blobs. May raise Unavailable."""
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
        if not digest or now_ms - asked_ms >= TAG_CACHE_MS:
            digest = await self._registries.digest_of(request.repository, request.reference)
            asked_ms = now_ms
        if len(self._tags) >= TAGS_MAX:
            del self._tags[next(iter(self._tags))]
        self._tags[request] = digest, asked_ms
        return digest


class _RegistryFailed(Exception):
    """The registry did not provide the item, so there is no point in asking another node."""


def _media_type(data: bytes) -> str:
    """Return a manifest's media type, defaulting to OCI, the only format that may omit it."""
    with contextlib.suppress(msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        manifest: Any = msgspec.json.decode(data)
        if isinstance(manifest, dict):
            kind = OCI_INDEX if "manifests" in manifest else OCI_IMAGE
            return str(manifest.get("mediaType") or kind)
    return "application/octet-stream"
