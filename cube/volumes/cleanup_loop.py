"""Delete the Docker volumes that failed operations, moves and standbys have left on this node."""

import logging
from collections.abc import Callable, Container

from cube.asyncutil.timeouts import within
from cube.model.cluster import ClusterState
from cube.model.errors import OutcomeUnknown, Unavailable, VolumeFailed
from cube.model.ids import NodeId
from cube.model.storage.operations import ForgetVolumeCopy
from cube.model.storage.state import Storage
from cube.ports.volumes import VolumeDisk
from cube.volumes.context import NodeContext
from cube.volumes.core.leftovers import Leftover, leftovers, unapplied_logs

CHECK_INTERVAL_S = 60.0  # also the pause before a failed deletion is tried again
FIRST_RETRY_S = 5.0  # a standby's helper containers may need a moment to release its volumes
RUNNER_POLL_INTERVAL_S = 0.5  # how often to check whether a cancelled operation has stopped

_log = logging.getLogger(__name__)


async def finish_kept_copies(
    disk: VolumeDisk, state: ClusterState, node_id: NodeId, names: Container[str]
) -> None:
    """Apply what ended standbys of these volumes have left in their redo logs."""
    for name, copy in unapplied_logs(state, node_id):
        if name in names:
            await disk.replay([name], copy.copy_id, copy.round)


class CleanupLoop:
    """A loop that deletes leftover Docker volumes (see cube.volumes.core.leftovers).

    `is_running` is OperationLoop.is_running.
    """

    def __init__(
        self,
        node: NodeContext,
        *,
        disk: Callable[[], VolumeDisk],
        is_running: Callable[[str], bool],
    ) -> None:
        self._node = node
        self._disk = disk
        self._is_running = is_running
        self._deleted: set[Leftover] = set()
        self._failing: set[Leftover] = set()  # each failure is logged only once

    async def run(self) -> None:
        await self._node.caught_up.wait()
        while True:
            storage = self._node.state.storage
            failing = set(self._failing)
            is_waiting = await self._clean()
            pause_s = CHECK_INTERVAL_S if self._failing <= failing else FIRST_RETRY_S
            pause_s = RUNNER_POLL_INTERVAL_S if is_waiting else pause_s
            await within(pause_s, self._storage_changed(storage))

    async def _storage_changed(self, storage: Storage) -> None:
        state = self._node.state
        while state.storage.differs_only_in_standbys(storage):
            state = await self._node.states.changed(state.index)

    def _leftovers(self) -> list[Leftover]:
        return leftovers(self._node.state, self._node.id, self._node.clock.now_ms())

    async def _clean(self) -> bool:
        """Delete the leftover volumes. Return True if a cancelled operation still uses one."""
        found = self._leftovers()
        self._deleted.intersection_update(found)
        self._failing.intersection_update(found)
        is_waiting = False
        for leftover in found:
            if self._is_running(leftover.operation_id):
                is_waiting = True
            # The state may have changed during the previous deletion.
            elif leftover not in self._deleted and leftover in self._leftovers():
                await self._delete(leftover)
        return is_waiting

    async def _delete(self, leftover: Leftover) -> None:
        name = leftover.engine_name
        try:
            await finish_kept_copies(
                self._disk(), self._node.state, self._node.id, [leftover.volume]
            )
            await self._disk().remove(name, leftover.app)
            if not leftover.operation_id:
                forget = ForgetVolumeCopy(self._node.id, name)
                await self._node.propose(forget)
        except (VolumeFailed, Unavailable, OutcomeUnknown) as error:
            if leftover not in self._failing:
                _log.warning("volume_copy_kept name=%s cause=%s", name, error)
            self._failing.add(leftover)
        else:
            _log.info("volume_copy_deleted name=%s", name)
            self._deleted.add(leftover)
