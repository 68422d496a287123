"""Compare a database with its next image, and upgrade it. See cube.data.deploys.major_upgrades."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import NamedTuple

from cube.asyncutil.timeouts import within
from cube.data.deploys.database_outsiders import has_had_outsiders
from cube.data.deploys.major_upgrades import upgrade_tasks
from cube.data.protection.standby_tasks import database_task
from cube.data.specs.databases import HOME
from cube.data.volumes.claims import records_named
from cube.model.cluster import ClusterState
from cube.model.errors import VolumeFailed
from cube.model.ids import TaskId
from cube.model.job import GroupSpec
from cube.model.lifecycle import TaskState
from cube.model.sessions import NOT_FOUND
from cube.model.storage.operations import FailureCode, engine_name
from cube.model.storage.requests import StartCheck
from cube.model.units import whole_number
from cube.ports.volumes import CopyProgress
from cube.postgres.adapters.task_shell import TaskShell
from cube.postgres.core import scripts, upgrades
from cube.postgres.core.upgrades import FoundDatabase, Image
from cube.postgres.databases import NodeDatabases
from cube.volumes.adapters.toolbox import VOLUMES, Tool, ToolMount
from cube.volumes.core.moves import copy_limit_s, hold_idle_max_ms
from cube.volumes.core.tools import Purpose
from cube.volumes.moves import PULL_TIMEOUT_S, check_space
from cube.volumes.operation_loop import RunningOperation

PROGRESS_POLL_S = 2.0
EXIT_REPORT_S = 10.0  # how long the state may take to show why a container is gone


class _Container(NamedTuple):
    current: GroupSpec  # the database's group in the job
    wanted: GroupSpec  # and in the waiting version
    shell: TaskShell
    mounted_at: str
    image: Image


@dataclass
class Upgrade:
    """One run of a CHECK operation. `wait_until_held` is that of the worker's loop."""

    databases: NodeDatabases
    operation: RunningOperation[StartCheck]
    wait_until_held: Callable[[str], Awaitable[None]]

    def __post_init__(self) -> None:
        request = self.operation.request
        name = request.volume
        self._tasks = upgrade_tasks(request.id)
        self._current = self.operation.state.storage.data_of(request.source, name).engine_name
        self._new_copy = engine_name(name, request.id)
        self._limit_s = copy_limit_s(0)

    async def run(self) -> None:
        """Return once the job may have its next version. Raise VolumeFailed if it may not."""
        new = await self._container(self._tasks.new)
        disk = self.databases.disk()
        if new is None or (size_bytes := await disk.size_bytes(self._current)) is None:
            return
        image = new.image
        data = upgrades.data_for(image, await self._run_tool(upgrades.LOCATE, "old"))
        if data is None or data.major == image.major:
            return
        majors = f"{data.major} {image.major}"
        if data.major > image.major:
            raise VolumeFailed(FailureCode.OLDER_IMAGE, majors)
        if image.path is None:
            raise VolumeFailed(FailureCode.MOUNT_POINT, new.shell.cause(image.mount_point))
        if upgrades.is_dropped(image, new.wanted, self.operation.request.volume, new.mounted_at):
            raise VolumeFailed(FailureCode.MOUNT_POINT, HOME)
        await check_space(disk, size_bytes + data.tables_bytes + upgrades.WAL_BYTES)
        await self._check_running_server()
        if not self.operation.request.may_upgrade:
            raise VolumeFailed(FailureCode.NEEDS_UPGRADE, f"{majors} {data.tables_bytes}")
        self._limit_s = copy_limit_s(size_bytes)
        await self._hold()
        try:
            await self._transfer(new, image.owner, image.path, data)
        except VolumeFailed as error:
            if error.failure.code is FailureCode.REPLICATION:
                raise VolumeFailed(FailureCode.DUMP, error.failure.detail) from error
            raise

    async def _container(self, task_id: TaskId) -> _Container | None:
        """Wait for one of the two tasks. Return None if its image is not like the official one."""

        def has_ended(state: ClusterState) -> bool:
            return task_id not in state.tasks or not state.tasks[task_id].live

        def is_settled(state: ClusterState) -> bool:
            return has_ended(state) or state.tasks[task_id].state is TaskState.RUNNING

        await within(PULL_TIMEOUT_S, self.operation.wait_until(is_settled))
        state = self.operation.state
        if (
            (task := state.tasks.get(task_id)) is None
            or (group := state.group_of(task)) is None
            or state.jobs[task.job_id].deleted
        ):
            raise VolumeFailed(FailureCode.CANCELLED)
        shell = self.databases.shell(task)
        try:
            output = await shell.run(upgrades.DESCRIBE)
        except VolumeFailed as error:
            await within(EXIT_REPORT_S, self.operation.wait_until(has_ended))
            task = self.operation.state.tasks.get(task_id, task)
            if task.exit_code == NOT_FOUND:  # the image has no shell
                return None
            why = task.message or error.failure.detail
            raise VolumeFailed(FailureCode.TASK_FAILED, why) from error
        mounted_at = group.mounts[0].target
        image = upgrades.image_of(output, mounted_at)
        child = state.jobs[task.job_id]
        current = state.jobs[child.parent].spec.groups.get(task.group, group)
        wanted = child.versions[0].spec.groups[task.group]
        return image and _Container(current, wanted, shell, mounted_at, image)

    async def _check_running_server(self) -> None:
        """Refuse untrusted roles before anything stops. The stopped data is checked in any case."""
        request = self.operation.request
        if task := database_task(self.operation.state, *request.key):
            shell = self.databases.shell(task)
            query = f"{upgrades.OWNERS}\\quit\n"  # the input stays open
            output = ""
            with contextlib.suppress(VolumeFailed):
                output = await shell.run(scripts.PSQL, "cube_upgrade", stdin=query)
            self._check_owners(shell, output)

    def _check_owners(self, shell: TaskShell, output: str) -> None:
        request = self.operation.request
        state = self.operation.state
        roles = upgrades.untrusted_roles(output, request.trusted_roles, shell.cause)
        records = records_named(state, request.volume)
        if roles and any(has_had_outsiders(state, record) for record in records):
            raise VolumeFailed(FailureCode.UNTRUSTED_ROLES, roles)

    async def _hold(self) -> None:
        request = self.operation.request
        await self.operation.hold()
        state = self.operation.state
        try:
            async with asyncio.timeout(hold_idle_max_ms(state, request) / 1000):
                await self.wait_until_held(request.id)
        except TimeoutError:
            raise VolumeFailed(FailureCode.IN_USE, self._current) from None

    async def _transfer(self, new: _Container, owner: str, path: str, data: FoundDatabase) -> None:
        old = await self._container(self._tasks.old)
        if old is None or old.image.path is None or old.image.major != data.major:
            raise VolumeFailed(
                FailureCode.DUMP, "the job's current image does not run this database"
            )
        options = upgrades.changed_options(new.current, new.wanted)

        async def run(container: _Container, script: str, *arguments: str) -> str:
            work = f"{container.mounted_at}/{upgrades.WORK}"
            return await container.shell.run(
                upgrades.AS_OWNER, owner, script, work, *arguments, timeout_s=self._limit_s
            )

        await self._run_tool(upgrades.DUPLICATE, old.image.path, path, owner)
        self._check_owners(old.shell, await run(old, upgrades.START_OLD))
        reporting = asyncio.create_task(self._report(new.shell, data.tables_bytes))
        try:
            if table := await run(new, upgrades.TRANSFER, *options):
                raise VolumeFailed(FailureCode.ROWS_DIFFER, new.shell.cause(table))
        finally:
            reporting.cancel()
        await run(old, upgrades.STOP_OLD)
        await self._run_tool(upgrades.FINISH)
        await self.databases.detach(self._new_copy)

    async def _report(self, shell: TaskShell, total_bytes: int) -> None:
        with contextlib.suppress(VolumeFailed):
            while True:
                done_bytes = (whole_number(await shell.run(upgrades.MEASURE)) or 0) << 10
                self.operation.report(CopyProgress(min(done_bytes, total_bytes), total_bytes))
                await asyncio.sleep(PROGRESS_POLL_S)

    async def _run_tool(self, script: str, *arguments: str) -> str:
        tool = Tool(
            purpose=Purpose.UPGRADE_DATABASE,
            argv=("sh", "-c", script, VOLUMES, *arguments),
            mounts=(ToolMount(self._current, "old"), ToolMount(self._new_copy, "new", True)),
        )
        result = await self.databases.toolbox().run(tool, timeout_s=self._limit_s)
        if result.exit_code and b"No space left on device" in result.stderr:
            raise VolumeFailed(FailureCode.NO_SPACE)
        if result.exit_code:
            raise VolumeFailed(FailureCode.DUMP, result.message)
        return result.stdout.decode(errors="replace")
