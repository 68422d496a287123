"""Set up the standbys and backups that use PostgreSQL's own replication."""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass

from cube.agent.base import Base
from cube.cluster.proposer import Propose
from cube.model.cluster import ClusterState
from cube.model.errors import VolumeFailed
from cube.model.ids import TaskIds
from cube.model.standby_tasks import database_task, mount_point
from cube.model.storage.operations import FailureCode
from cube.model.storage.standbys import Standby
from cube.model.storage.streams import Database
from cube.model.task import Task
from cube.ports.driver import Driver
from cube.ports.volume_backups import StagedCopy
from cube.ports.volumes import VolumeDisk
from cube.postgres.adapters.primary import PsqlPrimary
from cube.postgres.adapters.replica import ShellReplica
from cube.postgres.adapters.task_shell import TaskShell
from cube.postgres.adapters.wal import wal_position
from cube.postgres.core import archive, scripts
from cube.postgres.core.archive import Position
from cube.postgres.core.commits import standby_name
from cube.postgres.core.servers import path_in_volume, refusal
from cube.postgres.home_loop import HomeLoop
from cube.postgres.target_loop import TargetLoop
from cube.volumes.adapters.archives import unpack
from cube.volumes.adapters.staging import EngineStaging
from cube.volumes.adapters.toolbox import VOLUMES, Tool, Toolbox, ToolMount
from cube.volumes.core.moves import app_of_volume, space_needed_bytes

TOOL_TIMEOUT_S = 600.0


@dataclass(kw_only=True)
class NodeDatabases:
    """The PostgreSQL services of one node. All methods may raise VolumeFailed."""

    base: Base
    driver: Driver
    propose: Propose
    new_id: Callable[[], str]
    toolbox: Callable[[], Toolbox]
    disk: Callable[[], VolumeDisk]
    staging: Callable[[], EngineStaging]
    pull_image: Callable[[ClusterState, Task], Awaitable[None]]

    def __post_init__(self) -> None:
        base = self.base
        self.home = HomeLoop(
            node_id=base.node_id,
            states=base.feed,
            clock=base.clock,
            propose=self.propose,
            primary=self._primary,
            password=self._password,
        )
        self.target = TargetLoop(
            node_id=base.node_id,
            states=base.feed,
            clock=base.clock,
            propose=self.propose,
            new_task_id=lambda: TaskIds(self.new_id()).at(0),
            disk=self.disk,
            replica=self._replica,
            create=self._create,
            detach=self.detach,
            pull_image=self.pull_image,
        )

    def shell(self, task: Task) -> TaskShell:
        def hide(text: str) -> str:
            return self.base.values.hide(task.id, text, self.base.clock.monotonic_ms())

        return TaskShell(self.driver, task, hide)

    def _primary(self, task: Task, mounted_at: str) -> PsqlPrimary:
        return PsqlPrimary(self.shell(task), mounted_at)

    def _replica(self, standby: Standby, database: Database, task: Task) -> ShellReplica:
        return ShellReplica(
            self.shell(task),
            database,
            name=standby_name(standby.id),
            host=f"{task.slot}.{task.group}",
            password=self._password(standby.id),
        )

    def _password(self, standby_id: str) -> str:
        """Derive a standby's password from the cluster key, so that it changes with that key."""
        key = self.base.values.site_key()
        return hashlib.blake2b(standby_id.encode(), key=key, person=b"cube-standby").hexdigest()

    async def _create(self, engine_name: str, name: str, owner: str) -> None:
        await self.disk().create(engine_name, app_of_volume(self.base.feed.state, name))
        await self._run_tool(scripts.GIVE, engine_name, owner)

    async def detach(self, engine_name: str) -> None:
        """Remove Cube's settings from any database in a Docker volume that nothing is using."""
        await self._run_tool(scripts.DETACH, engine_name)

    async def _run_tool(self, script: str, engine_name: str, *arguments: str) -> None:
        tool = Tool(
            argv=("sh", "-c", script, f"{VOLUMES}/data", *arguments),
            mounts=(ToolMount(engine_name, "data", is_writable=True),),
        )
        result = await self.toolbox().run(tool, timeout_s=TOOL_TIMEOUT_S)
        if result.exit_code:
            raise VolumeFailed(FailureCode.TRANSFER, result.message)

    @contextlib.asynccontextmanager
    async def base_backup(self, name: str) -> AsyncIterator[StagedCopy | None]:
        """Yield a copy of the volume's database that was made without a freeze.

        Yield None if no server is running, or if its base backup would not have all of the volume.
        """
        state = self.base.feed.state
        if (task := database_task(state, self.base.node_id, name)) is None:
            yield None
            return
        mounted_at = mount_point(state, task, name)
        async with self.staging().empty(name) as volume:
            primary = self._primary(task, mounted_at)
            try:
                copy = await self._fill(primary, mounted_at, name, volume)
            finally:
                await primary.close()
            yield copy

    async def _fill(
        self, primary: PsqlPrimary, mounted_at: str, name: str, volume: str
    ) -> StagedCopy | None:
        try:
            server = await primary.inspect() if await primary.open(is_exclusive=False) else None
        except VolumeFailed:
            return None  # the standby's status says why
        if server is None or refusal(server, mounted_at):
            return None
        needed_bytes = space_needed_bytes(await primary.size_bytes())
        if (free_bytes := await self.disk().free_bytes()) < needed_bytes:
            raise VolumeFailed(FailureCode.NO_SPACE, f"{needed_bytes} {free_bytes}")
        at_ms = self.base.time.now_ms()
        before = await wal_position(primary.psql)
        async with contextlib.aclosing(primary.base_backup()) as chunks:
            await unpack(self.toolbox(), volume, chunks)
        tags = self._archive_tags(name, before, await wal_position(primary.psql))
        path = path_in_volume(server.directory, mounted_at) or ""
        await self._run_tool(scripts.ARRANGE, volume, path, server.owner)
        await self.detach(volume)
        usage = await self.disk().usage(volume)
        sizes = {name: usage.size_bytes if usage else 0}
        return StagedCopy(volumes={name: volume}, sizes=sizes, at_ms=at_ms, freeze_ms=0, tags=tags)

    def _archive_tags(self, name: str, before: Position, after: Position) -> tuple[str, ...]:
        """Return the tags that let a restore replay archived WAL on top of a base backup."""
        state = self.base.feed.state
        data = state.storage.data_of(self.base.node_id, name)
        chain = before.chain(data.lineage)
        base = archive.Base(chain, before.timeline, before.flushed, before.at_ms, after.at_ms)
        return archive.owner_tag(name, data.series, app_of_volume(state, name)), base.tag
