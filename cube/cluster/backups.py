"""Backups by schedule, on each node that has a directory for them.

Nobody is chosen to write them: each node looks how old the newest one in its directory is. Nodes that share
a directory take turns, so the first that is up writes one, and the others find it.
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

TURN_MS = 10_000  # from one node to the next: mostly enough to write it
LOOK_MS = 600_000  # somebody may have deleted one, or the directory
RETRY_MS = 60_000
BARRIER_MS = 5_000
AHEAD_MS = 60_000  # one from later than this was made while a clock was wrong
NAMED_MAX = 5  # nodes in a warning

_log = logging.getLogger(__name__)


def failed_backups(members: Iterable[MemberView]) -> list[str]:
    """A warning for each reason."""
    names: dict[str, list[str]] = {}
    for member in members:
        if member.state == "alive" and member.stats is not None and member.stats.backup_fault:
            names.setdefault(member.stats.backup_fault, []).append(member.name)
    return [
        f"no new backups from {listed(sorted(found), NAMED_MAX)}: {fault}"
        for fault, found in sorted(names.items())
    ]


class BackupLoop:
    """`saved_at_ms`: of the newest backup in the directory, 0 for none. `fault`: why there is no new one,
    and what a person can do; mostly empty."""

    def __init__(
        self,
        node_id: NodeId,
        backups: Backups | None,
        every_ms: int,
        keep: int,
        clock: Clock,
        state: Callable[[], ClusterState],
        barrier: Callable[[int], Awaitable[int]],
        encode: Callable[[ClusterState, int], tuple[SavedHeader, list[bytes]]],
    ) -> None:
        """`backups` None: none are wanted. `barrier`: the log's."""
        self._node_id = node_id
        self._backups = backups
        self._every_ms = every_ms
        self._keep = keep
        self._clock = clock
        self._state = state
        self._barrier = barrier
        self._encode = encode
        self._began_ms = clock.monotonic_ms()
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
        """For how long there is nothing to do. Raises Unavailable."""
        state = self._state()
        found = await backups.found(state.cluster_id)
        self.saved_at_ms = found[-1].header.saved_at_ms if found else 0
        if not (state.jobs or state.stored):
            return TURN_MS  # a new cluster: a day with a backup of nothing helps nobody
        wait_ms = self._wait_ms(state, found)
        if wait_ms > 0:
            return min(wait_ms, LOOK_MS)
        try:
            await self._barrier(BARRIER_MS)
        except Unavailable:  # a state that may be old would pass for the newest
            return RETRY_MS
        state = self._state()
        node = state.nodes.get(self._node_id)
        name = self._node_id if node is None else node.name
        made = await backups.save(name, lambda: self._encode(state, self._clock.now_ms()))
        self.saved_at_ms = made.header.saved_at_ms
        _log.info("backup_saved name=%s bytes=%d", made.name, made.header.size)
        found = await backups.found(state.cluster_id)
        if made in found:
            for old in found[: -self._keep]:
                if old != made:  # after a second restore, backups of the first one sort later
                    await backups.remove(old.name)
        return TURN_MS

    def _wait_ms(self, state: ClusterState, found: Sequence[Backup]) -> int:
        """Until it is this node's turn to write one."""
        now_ms = self._clock.now_ms()
        turn_ms = sum(other < self._node_id for other in state.nodes) * TURN_MS
        ages_ms = [now_ms - one.header.saved_at_ms for one in found]
        sane_ms = [age_ms for age_ms in ages_ms if age_ms >= -AHEAD_MS]
        if not sane_ms:
            return turn_ms - (self._clock.monotonic_ms() - self._began_ms)
        return self._every_ms + turn_ms - min(sane_ms)
