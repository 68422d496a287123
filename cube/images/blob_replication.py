"""Replicate blobs to other nodes, so that an acknowledged push survives the loss of any machine."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from cube.asyncutil.single_flight import SingleFlight
from cube.images.blob_members import BlobMembers
from cube.images.core.blob_placement import COPIES, ranked, responding
from cube.model.errors import Unavailable
from cube.model.ids import NodeId
from cube.model.images.repository import Blob
from cube.model.lifecycle import NodeStatus
from cube.ports.blob_parts import BlobPeers, BlobStore, Holding, HoldRequest
from cube.ports.blobs import Secured

# One large blob saturates most networks, but small blobs are limited by latency, so copy several at
# once.
CONCURRENT_COPIES_MAX = 4
# maximum number of nodes to try per blob; each attempt may take seconds to time out
TARGETS_MAX = 8
# A transfer is considered stalled after this many consecutive responses that show no progress. Each
# response takes a few seconds.
STALLED_MAX = 3


class BlobCopies:
    """A replicator that copies each blob to the nodes that should store it."""

    def __init__(
        self,
        store: BlobStore,
        peers: BlobPeers,
        members: BlobMembers,
        hold_here: Callable[[str, HoldRequest], Awaitable[Holding]],
    ) -> None:
        self._hold_here = hold_here
        self._store = store
        self._peers = peers
        self._members = members
        self._semaphore = asyncio.Semaphore(CONCURRENT_COPIES_MAX)
        self._work: SingleFlight[str, Secured] = SingleFlight()

    def begin(self, blob: Blob) -> None:
        """Start replicating a blob in the background, to shorten the later wait in secure()."""
        _ = self._task(blob)

    def _task(self, blob: Blob) -> asyncio.Task[Secured]:
        return self._work.begin(blob.digest, lambda: self._secure(blob))

    async def secure(self, blobs: Sequence[Blob]) -> Secured:
        """Replicate the blobs and return the result for the blob with the fewest copies.

        See ClusterBlobs.
        """
        tasks = [self._task(blob) for blob in {blob.digest: blob for blob in blobs}.values()]
        # Shield the asyncio tasks from cancellation, because other callers may be waiting for the
        # same blobs.
        found = await asyncio.gather(*map(asyncio.shield, tasks))
        return min(found, key=lambda one: one.copies, default=Secured(COPIES))

    async def close(self) -> None:
        await self._work.close()

    async def _secure(self, blob: Blob) -> Secured:
        async with self._semaphore:
            return await self._copy(blob)

    async def _copy(self, blob: Blob) -> Secured:
        me = self._members.me
        state = self._members.state()
        is_here = bool(await self._store.check(blob.digest))
        others = [
            one
            for one in state.nodes.values()
            if one.id != me and one.status is not NodeStatus.LEFT
        ]
        wanted = COPIES if others else 1
        copies = int(is_here)
        reachable = {one.id for one in responding(state)}
        if is_here:
            reachable.discard(me)  # this node is a valid target only if it has no local copy
        order = ranked(blob.digest, self._members.places())
        targets = [one for one in order if one in reachable][:TARGETS_MAX]
        # A silent node would hold the push up until its request times out.
        targets.sort(key=lambda one: state.nodes[one].status is NodeStatus.SUSPECT)
        reasons = [
            f"node {one.name}: {one.facts.images_full}" for one in others if one.facts.images_full
        ]
        reasons += [f"node {one.name} is down" for one in others if one.status is NodeStatus.DOWN]
        while copies < wanted and targets:
            batch, targets = targets[: wanted - copies], targets[wanted - copies :]
            for reason in await asyncio.gather(
                *(self._copy_to(blob, one, is_here) for one in batch)
            ):
                if reason:
                    reasons.append(reason)
                else:
                    copies += 1
        if not copies:
            raise Unavailable(f"no reachable node has {blob.digest}; push the image again")
        if copies >= COPIES:
            return Secured(copies)
        if not others:
            return Secured(copies, "the cluster has only one node")
        return Secured(copies, "; ".join(reasons[:TARGETS_MAX]))

    async def _copy_to(self, blob: Blob, node: NodeId, is_here: bool) -> str:
        """Copy the blob to a node. Return "" on success, or the reason for the failure."""
        try:
            held = await self.hold(blob, node, is_here=is_here)
        except Unavailable as error:
            return f"node {self._members.name(node)}: {error}"
        return f"node {self._members.name(node)}: {held.refusal}" if held.refusal else ""

    async def hold(self, blob: Blob, node: NodeId, *, is_here: bool) -> Holding:
        """Ask a node to store the blob, and wait until the node has stored or rejected it.

        Raise Unavailable if the node is unreachable or the transfer stalls.
        """
        source = self._members.me if is_here else None
        request = HoldRequest(blob.size_bytes, source)
        arrived_bytes = 0
        stalled = 0
        while True:
            if node == self._members.me:  # behind NAT, it may be unable to reach its own address
                held = await self._hold_here(blob.digest, request)
            else:
                held = await self._peers.hold(self._members.address(node), blob.digest, request)
            if held.is_whole or held.refusal:
                return held
            stalled = 0 if held.arrived_bytes > arrived_bytes else stalled + 1
            if stalled == STALLED_MAX:
                raise Unavailable("the transfer has stalled")
            arrived_bytes = held.arrived_bytes
