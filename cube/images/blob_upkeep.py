"""Keep this node's share of the cluster's blobs on its disk.

Missing copies are restored when nodes are removed, come back or run out of disk space. Unneeded
blobs are deleted.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Mapping

from cube.images.blob_keeper import BlobKeeper
from cube.images.blob_members import BlobMembers
from cube.images.core.blob_placement import (
    COPIES,
    DiskSpaceGauge,
    Upkeep,
    lacking_bytes,
    share_of,
    upkeep,
)
from cube.model.diagnostics.node_gc import DiskSpace
from cube.model.errors import Unavailable
from cube.model.ids import NodeId
from cube.model.images.repository import Blob

POLL_INTERVAL_S = 10.0
# Fetch only a few blobs at once, so that users' downloads take priority.
CONCURRENT_FETCHES_MAX = 2
# Time limit for fetching blobs in each pass, so that cleanup and replanning also get to run.
FETCH_BUDGET_MS = 60_000
# Maximum number of surplus blob copies that one pass tries to remove. Each removal needs
# confirmation from two nodes.
HANDOVERS_PER_PASS_MAX = 100
# interval for rehashing stored blobs, which is the only way to detect silent corruption
SCRUB_MS = 7 * 86_400_000

_log = logging.getLogger(__name__)


class BlobUpkeep:
    """A loop that fetches, verifies and removes this node's blobs.

    `on_full` is called whenever the disk becomes too full for images or has enough space again (see
    `BlobKeeper.full`).
    """

    def __init__(
        self,
        keeper: BlobKeeper,
        members: BlobMembers,
        gauge: DiskSpaceGauge,
        disk_space: Callable[[], DiskSpace | None],
        is_caught_up: Callable[[], bool],
        monotonic_ms: Callable[[], int],
        on_full: Callable[[], None] = lambda: None,
    ) -> None:
        self.on_full = on_full
        self._keeper = keeper
        self._members = members
        self._gauge = gauge
        self._disk_space = disk_space
        self._is_caught_up = is_caught_up
        self._monotonic_ms = monotonic_ms
        self._share: tuple[Mapping[str, int], tuple[NodeId, ...], frozenset[str]] | None = None
        # maps each digest to the time of its last failed fetch; these failures have already been
        # logged
        self._missing: dict[str, int] = {}
        # maps each digest to the time of its last full verification
        self._verified_at_ms: dict[str, int] = {}
        # maps the digest of each local blob that has lost its last image to the time of that loss
        self._retired_at_ms: dict[str, int] = {}

    async def run(self) -> None:
        """Open the blob store and run the maintenance loops until cancelled."""
        await self._open()
        async with asyncio.TaskGroup() as group:
            group.create_task(self._watch())
            group.create_task(self._scrub())
            while True:
                if self._is_caught_up():
                    await self.run_once()
                await asyncio.sleep(POLL_INTERVAL_S)

    async def _open(self) -> None:
        while True:
            try:
                return await self._keeper.store.open()
            except Unavailable as error:
                _log.error("images_unusable cause=%s", error)
                await asyncio.sleep(POLL_INTERVAL_S)

    async def _watch(self) -> None:
        while True:
            self.measure()
            try:
                await self._keeper.expire_idle()
            except Unavailable as error:
                _log.warning("uploads_not_removed cause=%s", error)
            await asyncio.sleep(POLL_INTERVAL_S)

    def measure(self) -> None:
        """Measure the free disk space and update `BlobKeeper.full`."""
        wanted = self._members.wanted()
        others = set(self._members.places()) - {self._members.me}
        coming_bytes = lacking_bytes(wanted, self._keeper.store.sizes, len(others))
        # A failed upload is discarded, so the gauge may never see that the space was too small.
        lack = self._keeper.recent_lack_of_room()
        full = self._gauge.step(self._disk_space(), coming_bytes) or lack
        if full != self._keeper.full:
            _log.warning("images_room is_full=%s %s", bool(full), full)
            self._keeper.full = full
            self.on_full()

    async def run_once(self) -> None:
        """Run one maintenance pass, removing surplus blobs and fetching missing ones."""
        idle_ms = self._keeper.idle_ms()
        plan = await self._plan(idle_ms)
        try:
            for digest in plan.drop:
                await self._keeper.drop(digest, idle_ms[digest])
            for digest in plan.leave[:HANDOVERS_PER_PASS_MAX]:
                await self._hand_over(digest, idle_ms[digest])
        except Unavailable as error:
            _log.warning("images_not_removed cause=%s", error)
        wanted = {blob.digest for blob in plan.fetch}
        self._missing = {one: at for one, at in self._missing.items() if one in wanted}
        until_ms = self._monotonic_ms() + FETCH_BUDGET_MS
        # Move blobs that previously failed to download to the end of the list, because each failure
        # takes several seconds.
        rest = deque(sorted(plan.fetch, key=lambda one: self._missing.get(one.digest, -1)))

        async def fetch() -> None:
            while rest and self._monotonic_ms() < until_ms:
                await self._fetch(rest.popleft())

        await asyncio.gather(*(fetch() for _ in range(CONCURRENT_FETCHES_MAX)))

    async def _plan(self, idle_ms: Mapping[str, int]) -> Upkeep:
        wanted = self._members.wanted()
        nodes = self._members.places()
        now_ms = self._monotonic_ms()
        wanted_before = self._share[0] if self._share else {}
        self._retired_at_ms = {
            digest: self._retired_at_ms.get(digest, now_ms)
            for digest in idle_ms.keys() - wanted.keys()
            if digest in wanted_before or digest in self._retired_at_ms
        }
        retired_ms = {digest: now_ms - at_ms for digest, at_ms in self._retired_at_ms.items()}
        if self._share is None or self._share[0] is not wanted or self._share[1] != nodes:
            share = await asyncio.to_thread(share_of, self._members.me, wanted, nodes)
            self._share = (wanted, nodes, share)
        is_short = bool(self._keeper.full)
        return upkeep(wanted, self._share[2], idle_ms, retired_ms, is_short=is_short)

    async def _hand_over(self, digest: str, idle_ms: int) -> None:
        """Remove the local copy of a blob if all nodes assigned to store it confirm they have it.

        Those nodes must be asked directly, because the cluster state does not track copies.
        """
        blob = Blob(digest, self._members.wanted().get(digest, 0))
        holders = self._members.holders(digest)
        if self._members.me in holders or len(holders) < COPIES:
            return  # too many nodes are full, so this may be the only spare copy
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
        """Verify each blob once after the agent starts and then every SCRUB_MS, until cancelled."""
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            here = self._keeper.store.sizes
            now_ms = self._monotonic_ms()
            self._verified_at_ms = {
                one: at for one, at in self._verified_at_ms.items() if one in here
            }
            due = (
                one for one in here if now_ms - self._verified_at_ms.get(one, -SCRUB_MS) >= SCRUB_MS
            )
            digest = next(due, None)
            if digest is not None:
                self._verified_at_ms[digest] = now_ms
                try:
                    await self._keeper.store.check(digest, again=True)
                except Unavailable as error:
                    _log.warning("blob_not_read digest=%s cause=%s", digest, error)
