"""Make this node's protected Redis and Valkey servers save in time, and report those that do not.

See cube.data.specs.memory_stores. The setting lasts until the server stops.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

from cube.asyncutil.loop_supervisor import LoopSupervisor
from cube.data.specs.memory_stores import groups_to_configure, groups_to_examine
from cube.data.specs.plan import parts_of
from cube.data.specs.redis_settings import redis_settings, unknown_settings
from cube.model.cluster import ClusterState
from cube.model.commands.storage import RecordSaving
from cube.model.errors import DriverFailed
from cube.model.ids import JobId, TaskId
from cube.model.launch import ExecResult
from cube.model.levels import LEVEL_0_7
from cube.model.lifecycle import TaskState
from cube.model.task import Saving, Task
from cube.volumes.context import NodeContext
from cube.volumes.core import redis_scripts as scripts
from cube.volumes.workers import Workers

POLL_S = 60.0
RETRY_S = 1.0
ATTEMPTS_MAX = 15  # a server that has not answered by then is reported
DETECTION_DELAYS_S = (2, 10, 60)  # an own image may take a while to start its server
COMMAND_TIMEOUT_MS = 10_000

Execute = Callable[[Task, tuple[str, ...], int], Awaitable[ExecResult]]


class RedisLoop:
    """A loop that checks each server when it starts, and then every minute."""

    def __init__(self, node: NodeContext, execute: Execute, supervisor: LoopSupervisor) -> None:
        self._node = node
        self._execute = execute
        self._supervisor = supervisor

    async def run(self) -> None:
        await self._node.caught_up.wait()
        workers = Workers(self._node.states, self._wanted, self._keep_saving)
        await workers.run(self._supervisor, "saving of Redis")

    def _wanted(self, state: ClusterState) -> dict[str, tuple[int, int]]:
        groups: dict[JobId, list[str]] = {}
        wanted: dict[str, tuple[int, int]] = {}
        for task in state.tasks_of_node(self._node.id):
            job = state.jobs.get(task.job_id)
            is_running = task.state is TaskState.RUNNING and not task.one_off
            if job is None or not (is_running and job.spec.has_max_loss):
                continue
            if job.id not in groups:
                groups[job.id] = groups_to_configure(state, job.spec) + groups_to_examine(
                    state, job.spec
                )
            if task.group in groups[job.id]:
                wanted[task.id] = task.attempt, parts_of(job.spec)[task.group].max_loss_ms
        return wanted

    async def _keep_saving(self, id_: str) -> None:
        task = self._node.state.tasks.get(TaskId(id_))
        if task is None or not await self._runs_server(task):
            await asyncio.Event().wait()  # or the next change of the state would start this again
        while task := self._node.state.tasks.get(TaskId(id_)):
            try:
                problem = await self._configure(task)
            except DriverFailed as failure:
                if failure.transient:  # it says nothing about the server
                    await asyncio.sleep(RETRY_S)
                    continue
                problem = Saving.UNREACHABLE
            await asyncio.sleep(POLL_S if await self._record(task, problem) else RETRY_S)

    async def _runs_server(self, task: Task) -> bool:
        group = self._node.state.group_of(task)
        if group and redis_settings(self._node.state, group):
            return True
        for delay_s in DETECTION_DELAYS_S:
            await asyncio.sleep(delay_s)
            with contextlib.suppress(DriverFailed):  # such as in an image without a shell
                result = await self._execute(task, ("sh", "-c", scripts.DETECT), COMMAND_TIMEOUT_MS)
                if result.output.strip() == scripts.FOUND.encode():
                    return True
        return False

    async def _configure(self, task: Task) -> Saving | None:
        """Add a save point if the server needs one. Return its problem, if it has any."""
        part = parts_of(self._node.state.jobs[task.job_id].spec).get(task.group)
        if part is None:
            return None
        verdict = scripts.judge(await self._ask(task, scripts.QUERY), part.max_loss_ms)
        if verdict.command and (await self._ask(task, verdict.command)).strip() != "OK":
            return Saving.UNREACHABLE
        return verdict.problem

    async def _ask(self, task: Task, commands: str) -> str:
        """Return the server's answer, or "" if it gives none. Wait while it is reading its data."""
        state = self._node.state
        if (group := state.group_of(task)) is None:
            return ""
        settings = redis_settings(state, group, state.uses_of(task)) or unknown_settings(group)
        argv = scripts.ask_command(group, settings, commands)
        failures = 0
        while failures < ATTEMPTS_MAX:
            result = await self._execute(task, argv, COMMAND_TIMEOUT_MS)
            if result.exit_code not in (scripts.LOADING, scripts.NO_ANSWER, None):
                return result.output.decode(errors="replace") if result.exit_code == 0 else ""
            failures += result.exit_code != scripts.LOADING
            await asyncio.sleep(RETRY_S)
        return ""

    async def _record(self, task: Task, problem: Saving | None) -> bool:
        if problem is task.saving or self._node.state.level < LEVEL_0_7:
            return True
        return await self._node.is_accepted(RecordSaving(task.id, problem))
