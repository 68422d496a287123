"""Helpers for unit/volumes/test_cluster_backups.py, which other tests use too."""

import msgspec

from cube.model.cluster import ClusterState
from cube.model.errors import Unavailable, VolumeFailed
from cube.model.storage.operations import VolumeSettings
from cube.volumes.cluster_backup_loop import ClusterBackupLoop
from cube.volumes.core.cluster_backups import (
    Part,
)
from tests.fakes.clock import FakeClock
from tests.support.builders import Machine


class Saver:
    """A harness that runs one node's ClusterBackupLoop in a two-node cluster.

    It also acts as the loop's archive and records the saved states in `saved`.
    """

    def __init__(self, node: str = "a", part: Part = Part.STATE) -> None:
        self.machine, self.clock = Machine("a", "b"), FakeClock()
        self.saved: list[ClusterState] = []
        self.forgotten = 0
        self.failure: VolumeFailed | None = None
        self.has_quorum = True
        self.use("s3:one")
        self.loop = ClusterBackupLoop(
            part=part,
            node_id=self.machine.state.node_names[node],
            archive=lambda: self,
            clock=self.clock,
            state=lambda: self.machine.state,
            barrier=self._barrier,
        )

    def use(self, repository: str) -> None:
        state = self.machine.state
        settings = msgspec.structs.replace(
            state.settings, volumes=VolumeSettings(repository=repository)
        )
        self.machine.state = msgspec.structs.replace(state, settings=settings)

    async def saves_after(self, ms: int) -> bool:
        count = len(self.saved)
        self.clock.advance(ms)
        await self.loop.step()
        return len(self.saved) > count

    async def save(self, part: Part, state: ClusterState) -> None:
        if self.failure is not None:
            raise self.failure
        self.saved.append(state)

    async def forget_old(self, part: Part, cluster_id: str) -> None:
        self.forgotten += 1

    async def _barrier(self, _timeout_ms: int) -> int:
        if not self.has_quorum:
            raise Unavailable("no leader")
        return 0
