"""Record the collation mismatches of this node's servers. See cube.postgres.core.collations."""

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass

from cube.asyncutil.loop_supervisor import LoopSupervisor
from cube.data.deploys.database_accounts import server_tasks
from cube.model.cluster import ClusterState
from cube.model.errors import VolumeFailed
from cube.model.ids import TaskId
from cube.model.servers import RecordServer
from cube.model.storage.volumes import AccountKind
from cube.model.task import Task
from cube.postgres.core.collations import stale_collations
from cube.postgres.core.interface import Upkeep
from cube.volumes.context import NodeContext
from cube.volumes.workers import Workers

RETRY_S_MIN = 2.0
RETRY_S_MAX = 3_600.0  # for a server that Cube may never be able to log in to
STALE_POLL_S = 20.0

_log = logging.getLogger(__name__)


@dataclass
class CollationLoop:
    """A loop that checks each server when it starts, and then for as long as it has a mismatch."""

    node: NodeContext
    server: Callable[[Task], Upkeep]
    supervisor: LoopSupervisor

    async def run(self) -> None:
        workers = Workers(self.node.states, self._wanted, self._keep_checking)
        await workers.run(self.supervisor, "collation check")

    def _wanted(self, state: ClusterState) -> dict[str, int]:
        servers = server_tasks(state, self.node.id)
        return {task.id: task.attempt for task, kinds in servers if AccountKind.POSTGRES in kinds}

    async def _keep_checking(self, id_: str) -> None:
        retry_s = RETRY_S_MIN
        while task := self.node.state.tasks.get(TaskId(id_)):
            await asyncio.sleep(retry_s)
            is_stale = await self._check(task)
            if is_stale is False:
                # Its libraries cannot change while it runs, and returning would start this again.
                await asyncio.Event().wait()
            retry_s = STALE_POLL_S if is_stale else min(1.5 * retry_s, RETRY_S_MAX)

    async def _check(self, task: Task) -> bool | None:
        """Return True if the server has a mismatch, or None if that could not be recorded."""
        try:
            found = await self.server(task).stale_collations()
        except VolumeFailed as error:
            _log.info("collations_not_checked task=%s cause=%r", task.id, str(error))
            return None
        if found is None:
            return None
        # Each task reports a mismatch itself, because its predecessor's record will be deleted.
        known = task.stale_collations if found else stale_collations(self.node.state, task)
        body = RecordServer(task.id, stale_collations=found)
        return bool(found) if found == known or await self.node.is_accepted(body) else None
