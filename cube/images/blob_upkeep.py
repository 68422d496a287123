"""Keeps this node's share of the cluster's blobs on its disk: copies come back after a node was removed,
came back or filled up; what nobody needs goes."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Mapping

from cube.images.blob_keeper import BlobKeeper
from cube.images.blob_members import BlobMembers
from cube.images.core.blob_placement import (
    COPIES,
    RoomGauge,
    Upkeep,
    lacking_bytes,
    share_of,
    upkeep,
)
from cube.model.diagnostics.node_gc import DiskRoom
from cube.model.errors import Unavailable
from cube.model.ids import NodeId
from cube.model.images.repository import Blob

LOOK_S = 10.0
FETCHED_AT_ONCE = 2  # what users wait for comes first
FETCHING_MS = 60_000  # then what goes has its turn: room may be short, and other blobs be needed
LEFT_PER_LOOK_MAX = 100  # each asks two nodes
SCRUB_MS = 7 * 86_400_000  # a bit that flips by itself changes nothing else that could be seen

_log = logging.getLogger(__name__)


class BlobUpkeep:
    """`on_full`: the keeper's `full` has changed."""

    def __init__(
        self,
        keeper: BlobKeeper,
        members: BlobMembers,
        gauge: RoomGauge,
        room: Callable[[], DiskRoom | None],
        is_caught_up: Callable[[], bool],
        monotonic_ms: Callable[[], int],
        on_full: Callable[[], None] = lambda: None,
    ) -> None:
        self.on_full = on_full
        self._keeper = keeper
        self._members = members
        self._gauge = gauge
        self._room = room
        self._is_caught_up = is_caught_up
        self._monotonic_ms = monotonic_ms
        self._share: tuple[Mapping[str, int], tuple[NodeId, ...], frozenset[str]] | None = None
        self._missing: dict[str, int] = {}  # told already, and when they were last asked for
        self._read_at_ms: dict[str, int] = {}  # when all of it was last read to be sure of it

    async def run(self) -> None:
        """For ever."""
        await self._open()
        async with asyncio.TaskGroup() as group:
            group.create_task(self._watch())
            group.create_task(self._scrub())
            while True:
                if self._is_caught_up():
                    await self.look()
                await asyncio.sleep(LOOK_S)

    async def _open(self) -> None:
        while True:
            try:
                return await self._keeper.store.open()
            except Unavailable as error:
                _log.error("images_unusable cause=%s", error)
                await asyncio.sleep(LOOK_S)

    async def _watch(self) -> None:
        while True:
            self.measure()
            try:
                await self._keeper.forget_silent()
            except Unavailable as error:
                _log.warning("uploads_not_removed cause=%s", error)
            await asyncio.sleep(LOOK_S)

    def measure(self) -> None:
        """`full` is true now."""
        wanted, others = self._members.wanted(), set(self._members.places()) - {self._members.me}
        coming_bytes = lacking_bytes(wanted, self._keeper.store.sizes, len(others))
        full = self._gauge.step(self._room(), coming_bytes)
        if full != self._keeper.full:
            _log.warning("images_room is_full=%s %s", bool(full), full)
            self._keeper.full = full
            self.on_full()

    async def look(self) -> None:
        """What can be done now for this node's share has been done."""
        idle_ms = self._keeper.idle_ms()
        found = await self._plan(idle_ms)
        try:
            for digest in found.drop:
                await self._keeper.drop(digest, idle_ms[digest])
            for digest in found.leave[:LEFT_PER_LOOK_MAX]:
                await self._leave(digest, idle_ms[digest])
        except Unavailable as error:
            _log.warning("images_not_removed cause=%s", error)
        wanted = {blob.digest for blob in found.fetch}
        self._missing = {one: at for one, at in self._missing.items() if one in wanted}
        until_ms = self._monotonic_ms() + FETCHING_MS
        # What nobody has costs seconds: whatever may be had comes first.
        rest = deque(sorted(found.fetch, key=lambda one: self._missing.get(one.digest, -1)))

        async def fetch() -> None:
            while rest and self._monotonic_ms() < until_ms:
                await self._fetch(rest.popleft())

        await asyncio.gather(*(fetch() for _ in range(FETCHED_AT_ONCE)))

    async def _plan(self, idle_ms: Mapping[str, int]) -> Upkeep:
        wanted, nodes = self._members.wanted(), self._members.places()
        if self._share is None or self._share[0] is not wanted or self._share[1] != nodes:
            share = await asyncio.to_thread(share_of, self._members.me, wanted, nodes)
            self._share = (wanted, nodes, share)
        is_short = bool(self._keeper.full)
        return upkeep(wanted, self._share[2], idle_ms, is_short=is_short)

    async def _leave(self, digest: str, idle_ms: int) -> None:
        """The copy goes if all its holders have theirs: they are asked, as the state does not know."""
        blob = Blob(digest, self._members.wanted().get(digest, 0))
        holders = self._members.holders(digest)
        if self._members.me in holders or len(holders) < COPIES:
            return  # too many nodes are full: this may be the second copy
        try:
            for node in holders:
                if not (await self._keeper.copies.hold(blob, node, is_here=True)).is_whole:
                    return
        except Unavailable:
            return
        await self._keeper.drop(digest, idle_ms)

    async def _fetch(self, blob: Blob) -> None:
        try:
            await self._keeper.transfers.fetch(blob.digest)
        except (Unavailable, KeyError) as error:
            if blob.digest not in self._missing:
                _log.warning("blob_missing digest=%s cause=%s", blob.digest, error)
            self._missing[blob.digest] = self._monotonic_ms()
        else:
            _log.info("blob_copied digest=%s bytes=%d", blob.digest, blob.size_bytes)

    async def _scrub(self) -> None:
        """For ever: each blob is read once after the agent's start, and then each SCRUB_MS."""
        while True:
            await asyncio.sleep(LOOK_S)
            here, now_ms = self._keeper.store.sizes, self._monotonic_ms()
            self._read_at_ms = {one: at for one, at in self._read_at_ms.items() if one in here}
            due = (one for one in here if now_ms - self._read_at_ms.get(one, -SCRUB_MS) >= SCRUB_MS)
            digest = next(due, None)
            if digest is not None:
                self._read_at_ms[digest] = now_ms
                try:
                    await self._keeper.store.check(digest, again=True)
                except Unavailable as error:
                    _log.warning("blob_not_read digest=%s cause=%s", digest, error)
