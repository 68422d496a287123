"""Remove the locks that ended restic processes left. The rules are in cube.volumes.core.locks."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from cube.model.cluster import ClusterState
from cube.model.errors import Unavailable, VolumeFailed
from cube.model.ids import NodeId
from cube.ports.clock import Clock
from cube.volumes.core import locks
from cube.volumes.core.cluster_backups import writer

POLL_S = 2.0
RETRY_S = 30.0
ATTEMPTS_MAX = 60  # by then, restic itself regards the locks as stale
BARRIER_MS = 5_000

_log = logging.getLogger(__name__)


@dataclass(kw_only=True)
class LockLoop:
    """A loop that looks for abandoned locks whenever there may be new ones.

    Every node looks when its agent starts and after its own restic has failed. The node that backs
    up the cluster also looks when another node's leases have expired. `sweep` is Restic.sweep_locks.
    """

    node_id: NodeId
    state: Callable[[], ClusterState]
    barrier: Callable[[int], Awaitable[int]]
    clock: Clock
    sweep: Callable[[], Awaitable[None]]
    failures: int = 0  # how many of this agent's restic processes may have left a lock
    _seen_ms: dict[tuple[NodeId, int], int] = field(default_factory=dict)  # of each absence
    _reasons: object = None
    _attempts_left: int = 0

    async def run(self, caught_up: asyncio.Event) -> None:
        await caught_up.wait()
        while True:
            pause_s = await self.step()
            await asyncio.sleep(pause_s)

    async def step(self) -> float:
        """Sweep the repository if that is due, and return the seconds until the next step."""
        state = self.state()
        expired = self._expired(self.clock.monotonic_ms())
        watched = expired if expired and writer(state) == self.node_id else set()
        reasons = self.failures, state.settings.volumes.resumed_at_ms, watched
        if reasons != self._reasons:
            self._reasons = reasons
            self._attempts_left = ATTEMPTS_MAX
        if self._attempts_left and state.settings.volumes.makes_backups:
            self._attempts_left -= 1
            try:
                await self.sweep()
            except (VolumeFailed, Unavailable) as error:
                _log.info("repository_locks_not_swept cause=%r", str(error))
                return RETRY_S
        self._attempts_left = 0
        return POLL_S

    async def may_lease(self) -> bool:
        """Return True if this node may start or renew a lease now."""
        try:
            await self.barrier(BARRIER_MS)
        except Unavailable:
            return False
        state = self.state()
        return self.node_id in state.nodes and self.node_id not in locks.absences(state)

    async def expired_nodes(self) -> set[NodeId]:
        """Return the nodes whose leased processes have surely ended. May raise Unavailable."""
        now_ms = self.clock.monotonic_ms()
        if self._expired(now_ms):
            await self.barrier(BARRIER_MS)  # this node may not have heard of their return
        return self._expired(now_ms)

    def _expired(self, by_ms: int) -> set[NodeId]:
        # Time each absence here, because setting a wall clock forward must not end the wait.
        now_ms = self.clock.monotonic_ms()
        absences = locks.absences(self.state()).items()
        self._seen_ms = {absence: self._seen_ms.get(absence, now_ms) for absence in absences}
        return {
            node_id
            for (node_id, _), seen_ms in self._seen_ms.items()
            if by_ms - seen_ms >= locks.ENDED_AFTER_MS
        }
