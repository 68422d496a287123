"""Name the Docker volume in which a node's restic processes keep what they have downloaded.

restic caches the snapshots, the index and the directories, all of them encrypted. The cache is a
staging volume, so no job can mount it. It is never repaired: it gets a new name, and the old volume
is deleted like any other leftover. That includes a restart of the agent, because restic does not
flush the cache, and a power cut may have torn its files.
"""

import asyncio

from cube.asyncutil.timeouts import within
from cube.host import entropy
from cube.model.ids import NodeId
from cube.model.storage.operations import STAGING_PREFIX
from cube.ports.clock import Clock

LIFETIME_MS = 7 * 86_400_000  # restic 0.14 never drops a forgotten snapshot from its cache


class ResticCache:
    """The current cache of one node. Docker creates the volume `name` when it is first mounted."""

    def __init__(self, node_id: NodeId, clock: Clock) -> None:
        self._node_id = node_id
        self._clock = clock
        self._replaced = asyncio.Event()
        self._begin()

    def _begin(self) -> None:
        self.name = f"{STAGING_PREFIX}{self._node_id}-cache-{entropy.short_id()}"
        self._until_ms = self._clock.monotonic_ms() + LIFETIME_MS

    def discard(self, name: str) -> None:
        """Start an empty cache, unless the one with this name has been replaced already."""
        if name == self.name:
            self._begin()
            self._replaced.set()

    async def wait_for_leftover(self, timeout_s: float) -> None:
        """Return once a cache has been discarded, or after `timeout_s`. Discard one that is old."""
        await within(timeout_s, self._replaced.wait())
        if self._clock.monotonic_ms() >= self._until_ms:
            self._begin()
        self._replaced.clear()
