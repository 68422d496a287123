"""Back up the cluster's state, keys and images, so that it can survive the loss of all hosts."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Protocol

from cube.data.explain.backups import is_repository_exposed
from cube.data.explain.failures import describe_failure
from cube.model.cluster import ClusterState
from cube.model.errors import Unavailable, VolumeFailed
from cube.model.ids import NodeId
from cube.model.storage.requests import OperationKind
from cube.ports.clock import Clock
from cube.volumes.core.cluster_backups import (
    INTERVAL_MS,
    RETRY_MS,
    Part,
    SavedPart,
    essentials,
    is_due,
    writer,
)

POLL_INTERVAL_MS = 5_000
BARRIER_MS = 5_000

_log = logging.getLogger(__name__)


class ClusterArchive(Protocol):
    """The cluster's own snapshots in the repository. Methods raise VolumeFailed or Unavailable."""

    async def save(self, part: Part, state: ClusterState) -> None:
        """Back up one part: either the signed state and this node's keys, or the image blobs."""
        ...

    async def forget_old(self, part: Part, cluster_id: str) -> None:
        """Remove the state or image snapshots that the retention policy does not keep."""
        ...


class ClusterBackupLoop:
    """A loop that backs up the cluster's state or its images daily, and soon after a change.

    Every node runs the loop, but only one writes. `fault` explains why the last attempt failed, and
    is normally empty. `saved_at_ms` is the time of this agent's last backup, or 0. `barrier` is the
    Raft log's read barrier.
    """

    def __init__(
        self,
        *,
        part: Part,
        node_id: NodeId,
        archive: Callable[[], ClusterArchive],
        clock: Clock,
        state: Callable[[], ClusterState],
        barrier: Callable[[int], Awaitable[int]],
    ) -> None:
        self._part = part
        self._node_id = node_id
        self._archive = archive
        self._clock = clock
        self._state = state
        self._barrier = barrier
        self._saved: SavedPart | None = None
        self._forgot_at_ms: int | None = None
        self.saved_at_ms = 0
        self.fault = ""

    async def run(self) -> None:
        while True:
            pause_ms = await self.step()
            await asyncio.sleep(pause_ms / 1000)

    async def step(self) -> int:
        """Make a backup if one is due, and return the milliseconds until the next check."""
        state = self._state()
        if not self._is_wanted(state):
            self._saved = None
            self.fault = ""
            return POLL_INTERVAL_MS
        if not is_due(self._saved, self._content(state), self._clock.monotonic_ms()):
            return POLL_INTERVAL_MS
        try:
            # A stale state would become the newest snapshot, which a restore chooses.
            await self._barrier(BARRIER_MS)
        except Unavailable:
            return POLL_INTERVAL_MS
        state = self._state()
        if not self._is_wanted(state):
            return POLL_INTERVAL_MS
        try:
            await self._archive().save(self._part, state)
        except (VolumeFailed, Unavailable) as error:
            self._report(error, state)
            return RETRY_MS
        self._saved = SavedPart(self._content(state), self._clock.monotonic_ms())
        self.fault = ""
        self.saved_at_ms = self._clock.now_ms()
        _log.info("cluster_saved part=%s index=%d", self._part.value, state.index)
        await self._forget_old(state)
        return POLL_INTERVAL_MS

    def _is_wanted(self, state: ClusterState) -> bool:
        if not state.settings.volumes.makes_backups or writer(state) != self._node_id:
            return False
        if is_repository_exposed(state):  # `cube status` says how to resume
            return False
        return self._part is Part.STATE or bool(state.repositories)

    def _content(self, state: ClusterState) -> object:
        if self._part is Part.STATE:
            return essentials(state)
        return state.settings.volumes.identity, state.repositories

    def _report(self, error: VolumeFailed | Unavailable, state: ClusterState) -> None:
        why = str(error)
        if isinstance(error, VolumeFailed):
            node = state.name_of_node(self._node_id)
            why = describe_failure(error.failure, OperationKind.BACKUP, "", node).why
        fault = f"cannot save the cluster's {self._part.value} in the repository: {why}"
        if fault != self.fault:
            _log.warning("cluster_not_saved part=%s cause=%r", self._part.value, why)
        self.fault = fault

    async def _forget_old(self, state: ClusterState) -> None:
        """Apply the retention policy at most once a day, because that locks the repository."""
        now_ms = self._clock.monotonic_ms()
        if self._forgot_at_ms is not None and now_ms - self._forgot_at_ms < INTERVAL_MS:
            return
        try:
            await self._archive().forget_old(self._part, state.cluster_id)
        except (VolumeFailed, Unavailable) as error:
            _log.warning("cluster_snapshots_not_removed cause=%r", str(error))
        else:
            self._forgot_at_ms = now_ms
