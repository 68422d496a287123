"""Copies on other nodes: so that a push is only acknowledged once the death of any machine is survived."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from cube.asyncutil.single_flight import SingleFlight
from cube.images.blob_members import BlobMembers
from cube.images.core.blob_placement import COPIES, ranked, responding
from cube.model.errors import Unavailable
from cube.model.ids import NodeId
from cube.model.images.repository import Blob
from cube.model.lifecycle import NodeStatus
from cube.ports.blob_parts import BlobPeers, BlobStore, Holding, HoldRequest
from cube.ports.blobs import Secured

SENT_AT_ONCE = 4  # blobs; one fills most networks, and small ones wait for answers
TRIED_MAX = 8  # nodes for one blob: each may cost seconds of silence
STALLED_MAX = 3  # answers of a node, each after some seconds, in which nothing has arrived


class BlobCopies:
    """Of the blobs that this node knows of."""

    def __init__(self, store: BlobStore, peers: BlobPeers, members: BlobMembers) -> None:
        self._store = store
        self._peers = peers
        self._members = members
        self._turns = asyncio.Semaphore(SENT_AT_ONCE)
        self._work: SingleFlight[str, Secured] = SingleFlight()

    def begin(self, blob: Blob) -> None:
        """It is being copied, so that less is left to do when it is asked for."""
        _ = self._task(blob)

    def _task(self, blob: Blob) -> asyncio.Task[Secured]:
        return self._work.begin(blob.digest, lambda: self._secure(blob))

    async def secure(self, blobs: Sequence[Blob]) -> Secured:
        """See ClusterBlobs."""
        tasks = [self._task(blob) for blob in {blob.digest: blob for blob in blobs}.values()]
        # Who asks may go; who asks for the same blob may not.
        found = await asyncio.gather(*map(asyncio.shield, tasks))
        return min(found, key=lambda one: one.copies, default=Secured(COPIES))

    async def close(self) -> None:
        await self._work.close()

    async def _secure(self, blob: Blob) -> Secured:
        async with self._turns:
            return await self._copy(blob)

    async def _copy(self, blob: Blob) -> Secured:
        me, state = self._members.me, self._members.state()
        is_here = bool(await self._store.check(blob.digest))
        others = [
            one
            for one in state.nodes.values()
            if one.id != me and one.status is not NodeStatus.LEFT
        ]
        wanted = COPIES if others else 1
        copies = int(is_here)
        there = {one.id for one in responding(state)}
        if is_here:
            there.discard(me)  # else this node can take a copy, too
        order = ranked(blob.digest, self._members.places())
        targets = [one for one in order if one in there][:TRIED_MAX]
        reasons = [
            f"node {one.name}: {one.facts.images_full}" for one in others if one.facts.images_full
        ]
        reasons += [f"node {one.name} is down" for one in others if one.status is NodeStatus.DOWN]
        while copies < wanted and targets:
            now, targets = targets[: wanted - copies], targets[wanted - copies :]
            for why in await asyncio.gather(*(self._hand(blob, one, is_here) for one in now)):
                if why:
                    reasons.append(why)
                else:
                    copies += 1
        if not copies:
            raise Unavailable(f"no node that responds has {blob.digest}; push the image again")
        if copies >= COPIES:
            return Secured(copies)
        if not others:
            return Secured(copies, "the cluster has one node")
        return Secured(copies, "; ".join(reasons[:TRIED_MAX]))

    async def _hand(self, blob: Blob, node: NodeId, is_here: bool) -> str:
        """The node has the blob. Or why not."""
        try:
            held = await self.hold(blob, node, is_here=is_here)
        except Unavailable as error:
            return f"node {self._members.name(node)}: {error}"
        return f"node {self._members.name(node)}: {held.refusal}" if held.refusal else ""

    async def hold(self, blob: Blob, node: NodeId, *, is_here: bool) -> Holding:
        """The node has it, or refuses. Raises Unavailable."""
        source = self._members.me if is_here else None
        request = HoldRequest(blob.size_bytes, source)
        arrived_bytes, stalled = 0, 0
        while True:
            address = self._members.address(node)
            held = await self._peers.hold(address, blob.digest, request)
            if held.is_whole or held.refusal:
                return held
            stalled = 0 if held.arrived_bytes > arrived_bytes else stalled + 1
            if stalled == STALLED_MAX:
                raise Unavailable("the copy does not get on")
            arrived_bytes = held.arrived_bytes
