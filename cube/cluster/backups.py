"""Scheduled backups, written by every node that has a backup directory.

There is no designated backup node. Instead, each node checks the age of the newest backup in its
directory. Nodes that share a directory check at staggered times. The first live node writes the
backup, and the other nodes then find that no backup is due.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence

from cube.model.cluster import ClusterState
from cube.model.encoding.saved_state import SavedHeader
from cube.model.errors import Unavailable
from cube.model.ids import NodeId
from cube.model.units import listed
from cube.ports.backups import Backup, Backups
from cube.ports.clock import Clock
from cube.ports.cluster import MemberView

# delay between one node's turn to write a backup and the next node's turn; usually long enough to
# finish a backup
TURN_MS = 10_000
RECHECK_INTERVAL_MS = 600_000  # Recheck this often, in case a backup or the directory was deleted.
RETRY_MS = 60_000
BARRIER_MS = 5_000
# If a backup's timestamp is further in the future than this, assume that the writer's clock was
# wrong.
FUTURE_TOLERANCE_MS = 60_000
NAMED_MAX = 5  # maximum number of nodes named in a warning

_log = logging.getLogger(__name__)


def failed_backups(members: Iterable[MemberView]) -> list[str]:
    """Return one warning for each distinct reason why nodes cannot write backups."""
    names: dict[str, list[str]] = {}
    for member in members:
        if member.state == "alive" and member.stats is not None and member.stats.backup_fault:
            names.setdefault(member.stats.backup_fault, []).append(member.name)
    return [
        f"no new backups from {listed(sorted(found), NAMED_MAX)}: {fault}"
        for fault, found in sorted(names.items())
    ]


class BackupLoop:
    """A loop that writes backups on schedule and deletes old ones.

    `saved_at_ms` is the time of the newest backup in the directory, or 0 if there is none. `fault`
    explains why backups fail and how to fix it, and is normally empty.
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        backups: Backups | None,
        every_ms: int,
        keep: int,
        clock: Clock,
        state: Callable[[], ClusterState],
        barrier: Callable[[int], Awaitable[int]],
        encode: Callable[[ClusterState, int], tuple[SavedHeader, list[bytes]]],
    ) -> None:
        """Initialize the loop.

        If `backups` is None, backups are disabled. `barrier` is the Raft log's read barrier.
        """
        self._node_id = node_id
        self._backups = backups
        self._every_ms = every_ms
        self._keep = keep
        self._clock = clock
        self._state = state
        self._barrier = barrier
        self._encode = encode
        self._started_ms = clock.monotonic_ms()
        self.saved_at_ms = 0
        self.fault = ""

    async def run(self) -> None:
        while self._backups is not None:
            try:
                pause_ms = await self._step(self._backups)
                self.fault = ""
            except Unavailable as error:
                pause_ms = RETRY_MS
                if str(error) != self.fault:
                    _log.warning("backup_failed cause=%s", error)
                self.fault = str(error)
            await asyncio.sleep(pause_ms / 1000)

    async def _step(self, backups: Backups) -> int:
        """Write a backup if one is due, and return the milliseconds until the next check.

        May raise Unavailable.
        """
        state = self._state()
        existing = await backups.found(state.cluster_id)
        self.saved_at_ms = existing[-1].header.saved_at_ms if existing else 0
        if not (state.jobs or state.stored):
            # Do not back up an empty cluster, because that would delay the first useful backup by a
            # day.
            return TURN_MS
        wait_ms = self._wait_ms(state, existing)
        if wait_ms > 0:
            return min(wait_ms, RECHECK_INTERVAL_MS)
        try:
            await self._barrier(BARRIER_MS)
        # Without the read barrier, the state may be stale, and a backup of it would be mistaken for
        # the most recent state.
        except Unavailable:
            return RETRY_MS
        state = self._state()
        node = state.nodes.get(self._node_id)
        name = self._node_id if node is None else node.name
        saved = await backups.save(name, lambda: self._encode(state, self._clock.now_ms()))
        self.saved_at_ms = saved.header.saved_at_ms
        _log.info("backup_saved name=%s bytes=%d", saved.name, saved.header.size)
        existing = await backups.found(state.cluster_id)
        if saved in existing:
            for old in existing[: -self._keep]:
                # Never delete the backup that was just written. It may not sort as the newest,
                # because if the cluster was restored twice, backups made after the first restore
                # sort later.
                if old != saved:
                    await backups.remove(old.name)
        return TURN_MS

    def _wait_ms(self, state: ClusterState, found: Sequence[Backup]) -> int:
        """Return the milliseconds until it is this node's turn to write a backup."""
        now_ms = self._clock.now_ms()
        turn_ms = sum(other < self._node_id for other in state.nodes) * TURN_MS
        ages_ms = [now_ms - backup.header.saved_at_ms for backup in found]
        sane_ms = [age_ms for age_ms in ages_ms if age_ms >= -FUTURE_TOLERANCE_MS]
        if not sane_ms:
            return turn_ms - (self._clock.monotonic_ms() - self._started_ms)
        return self._every_ms + turn_ms - min(sane_ms)
