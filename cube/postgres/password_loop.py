"""Give this node's database servers the passwords of their versions.

See cube.data.deploys.database_accounts for which ones, and cube.postgres.core.passwords for how.
"""

import asyncio
import itertools
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from cube.asyncutil.loop_supervisor import LoopSupervisor
from cube.data.deploys.database_accounts import rotated_logins, server_tasks
from cube.model.cluster import ClusterState
from cube.model.errors import VolumeFailed
from cube.model.ids import TaskId
from cube.model.servers import PasswordStatus, RecordServer
from cube.model.task import Task
from cube.postgres.core.interface import Upkeep
from cube.postgres.core.passwords import Read, Wanted, wanted_accounts
from cube.volumes.context import NodeContext
from cube.volumes.workers import Workers

STARTING_POLL_S = 0.25
STARTING_POLLS_MAX = 240  # a server that has not answered by then is reported
RETRY_S = 1.0
FAILURES_MAX = 5  # in a row; fewer may just be a server that is restarting or busy
FAILED_RETRY_S = 15.0

_log = logging.getLogger(__name__)


@dataclass
class PasswordLoop:
    """A loop that acts when a server starts, and when the tasks with other passwords change."""

    node: NodeContext
    server: Callable[[Task], Upkeep]
    read: Read
    supervisor: LoopSupervisor

    async def run(self) -> None:
        workers = Workers(self.node.states, self._wanted, self._keep_passwords)
        await workers.run(self.supervisor, "database password")

    def _wanted(self, state: ClusterState) -> dict[str, int]:
        tasks = (task for task, _ in server_tasks(state, self.node.id))
        return {task.id: task.attempt for task in tasks if rotated_logins(state, task)}

    async def _keep_passwords(self, id_: str) -> None:
        done: list[Wanted] = []
        while task := (state := self.node.state).tasks.get(TaskId(id_)):
            wanted = wanted_accounts(state, task, self.read)
            if wanted != done:
                status = await self._set_patiently(task, wanted)
                is_recorded = await self._record(task, status)
                if not is_recorded or status not in (PasswordStatus.SET, PasswordStatus.IN_USE):
                    await asyncio.sleep(FAILED_RETRY_S if is_recorded else RETRY_S)
                    continue
                done = wanted
            while self.node.state.ids_of_job(task.job_id) is state.ids_of_job(task.job_id):
                await self.node.states.changed(self.node.state.index)

    async def _set_patiently(self, task: Task, wanted: Sequence[Wanted]) -> PasswordStatus:
        """Wait for a server that is starting, and try again after a failure, within bounds."""
        failures = itertools.count(1)
        for _ in range(STARTING_POLLS_MAX):
            status = await self._set(task, wanted)
            if status is PasswordStatus.SET:
                return PasswordStatus.IN_USE if any(one.is_in_use for one in wanted) else status
            if status is not None and next(failures) >= FAILURES_MAX:
                return status
            await asyncio.sleep(RETRY_S if status else STARTING_POLL_S)
        return PasswordStatus.NO_ANSWER

    async def _set(self, task: Task, wanted: Sequence[Wanted]) -> PasswordStatus | None:
        for account in wanted:
            try:
                status = await self.server(task).set_password(account)
            except VolumeFailed:
                return PasswordStatus.NO_ANSWER
            if status is not PasswordStatus.SET:
                return status
        return PasswordStatus.SET

    async def _record(self, task: Task, status: PasswordStatus) -> bool:
        if self.node.state.tasks.get(task.id, task).password is status:
            return True
        _log.info("database_password task=%s status=%s", task.id, status)
        return await self.node.is_accepted(RecordServer(task.id, password=status))
