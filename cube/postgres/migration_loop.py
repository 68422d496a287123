"""Record whether this node's databases had any commit while a migration ran.

A rollback offers no restore for a migration during which they had none. The rules are in
cube.data.deploys.migration_runs.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from cube.asyncutil.loop_supervisor import LoopSupervisor
from cube.data.deploys.migration_runs import started_after_ms, unread_runs
from cube.data.protection.standby_tasks import database_task
from cube.model.cluster import ClusterState
from cube.model.storage.streams import RecordCommits
from cube.model.task import CommitReading, Task
from cube.volumes.context import NodeContext
from cube.volumes.workers import Workers

RETRY_S = 1.0  # between proposals that no leader has accepted


@dataclass(kw_only=True)
class MigrationLoop:
    """A loop that reads each server once after each migration.

    `read` takes the server's task, its volume's name and the migration's start.
    """

    node: NodeContext
    read: Callable[[Task, str, int], Awaitable[CommitReading]]
    supervisor: LoopSupervisor = field(default_factory=LoopSupervisor)

    async def run(self) -> None:
        workers = Workers(self.node.states, self._wanted, self._record)
        await workers.run(self.supervisor, "reading of commits")

    def _wanted(self, state: ClusterState) -> dict[str, object]:
        return {
            data.name: tasks[0].id
            for data in state.storage.data.values()
            if data.node_id == self.node.id and (tasks := unread_runs(state, data))
        }

    async def _record(self, name: str) -> None:
        """Record a reading. The change of the state then ends this task."""
        state = self.node.state
        server = database_task(state, self.node.id, name)
        tasks = unread_runs(state, state.storage.data_of(self.node.id, name))
        if server is None or not tasks:
            return
        reading = await self.read(server, name, started_after_ms(tasks[0]))
        body = RecordCommits(node_id=self.node.id, task_id=tasks[0].id, reading=reading)
        while True:
            await self.node.try_to_propose(body)
            await asyncio.sleep(RETRY_S)
