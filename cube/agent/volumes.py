"""Set up the services that move, back up and restore this node's volumes."""

import asyncio
import contextlib
import functools
from collections.abc import AsyncGenerator, AsyncIterator, Collection, Iterator, Mapping
from typing import TYPE_CHECKING

from cube.agent.base import Base
from cube.agent.dependencies import Outside
from cube.agent.node import Loops, Node
from cube.agent.volume_backups import NodeBackups, executor
from cube.cluster.state_feed import until
from cube.config import Switch
from cube.data.deploys.database_accounts import server_tasks
from cube.data.recovery.volume_options import backup_options
from cube.data.specs.memory_stores import has_changed_format, settings_of_task
from cube.data.volumes.sets import set_or_alone, tasks_of_set
from cube.drivers.docker.engine.settings import DockerSettings
from cube.drivers.docker.labels import LABEL_APP, LABEL_CLUSTER
from cube.images.core.holders import likely_holders
from cube.model.cluster import ClusterState
from cube.model.derived import once_per_change
from cube.model.errors import DriverFailed, VolumeFailed
from cube.model.ids import ClusterId
from cube.model.launch import Launch
from cube.model.storage.operations import (
    BackupRecord,
    FailureCode,
    SetAsideCopy,
    VolumeData,
    engine_name,
)
from cube.model.storage.requests import (
    StartBackup,
    StartCheck,
    StartClone,
    StartFailover,
    StartImport,
    StartMove,
    StartRestore,
    StartUndo,
    StartVolumeOperation,
    written_names,
)
from cube.model.task import Task
from cube.model.views.volumes import ComposeVolume, SalvageView
from cube.ports.volumes import CopyProgress, VolumeArchive, VolumeDisk, VolumeSnapshot
from cube.volumes import backup_runners
from cube.volumes.adapters.transfer_sockets import TransferTls
from cube.volumes.adapters.transfers import Transfers
from cube.volumes.context import NodeContext
from cube.volumes.core import database_checks
from cube.volumes.core.owners import access_failure
from cube.volumes.failovers import FailoverRunner
from cube.volumes.imports import ImportRunner
from cube.volumes.keeper_loop import keep_copies
from cube.volumes.moves import MoveRunner
from cube.volumes.node_loops import VolumeLoops
from cube.volumes.operation_loop import OperationLoop, Runner, Runners, RunningOperation
from cube.volumes.redis_loop import RedisLoop
from cube.volumes.salvage_loop import SalvageLoop
from cube.volumes.shutdown import OrderlyShutdown
from cube.volumes.standby_images import fetch_image
from cube.volumes.standby_loop import StandbyLoop
from cube.volumes.verify_loop import VerifyLoop
from cube.worker.idle_tasks import IdleTasks
from cube.worker.image_prefetch import prefetch_image
from cube.worker.port_checks import PortTests

if TYPE_CHECKING:
    from cube.postgres.databases import NodeDatabases
    from cube.postgres.wal_archives import NodeArchives
    from cube.volumes.adapters.image_copies import ImageCopier
    from cube.volumes.adapters.toolbox import Toolbox


class NodeVolumes:
    """The volume services of one node, and the implementation of ports.volumes.LocalVolumes.

    Adapters are imported at first use, because they import the Docker SDK, which is slow to load.
    """

    def __init__(self, base: Base) -> None:
        self._base = base
        self._toolbox: Toolbox | None = None
        self.operations: OperationLoop | None = None  # None until the loops have started
        self.shutdown: OrderlyShutdown | None = None
        self._parts: tuple[Node, Outside] | None = None  # None until the loops have started
        self._salvages: SalvageLoop | None = None
        self._imports = ImportRunner(lambda: self.disk, self._unpack)
        self.upload = self._imports.upload
        self.backups = NodeBackups(base, lambda: self.toolbox, lambda: self.disk)
        self.transfers = Transfers(
            node_id=base.node_id,
            states=base.feed,
            tls=_transfer_tls(base),
            toolbox=lambda: self.toolbox,
            staging=lambda: self.backups.staging,
        )

    @property
    def has_docker(self) -> bool:
        return self._base.config.drivers.docker.enabled is not Switch.OFF

    @property
    def toolbox(self) -> Toolbox:
        """Return the Toolbox, which runs helper containers.

        Raise VolumeFailed if this node has no Docker or has not joined a cluster yet.
        """
        if self._toolbox is None:
            base = self._base
            if not self.has_docker or not (cluster_id := base.records.now.cluster_id):
                raise VolumeFailed(FailureCode.ENGINE, "this node does not run containers")
            from cube.drivers.docker.engine.engine import Engine
            from cube.volumes.adapters.toolbox import Toolbox

            engine = Engine(DockerSettings(host=base.config.drivers.docker.host or None))
            self._toolbox = Toolbox(engine, ClusterId(cluster_id), base.node_id, self._check_mount)
        return self._toolbox

    def _check_mount(self, engine_name: str, labels: Mapping[str, str]) -> None:
        base = self._base
        if failure := access_failure(
            base.feed.state,
            base.node_id,
            engine_name,
            cluster_label=labels.get(LABEL_CLUSTER, ""),
            app_label=labels.get(LABEL_APP, ""),
            allows_foreign="volumes" in base.config.drivers.docker.allow,
        ):
            raise VolumeFailed(failure.code, failure.detail)

    @property
    def disk(self) -> VolumeDisk:
        """Return the adapter for this node's Docker volumes. May raise VolumeFailed."""
        toolbox = self.toolbox
        from cube.volumes.adapters.toolbox_disk import EngineVolumeDisk

        return EngineVolumeDisk(toolbox, self.is_adopted)

    @functools.cached_property
    def databases(self) -> NodeDatabases:
        from cube.postgres.databases import NodeDatabases

        if self._parts is None:
            raise VolumeFailed(FailureCode.ENGINE, "this node does not run containers")
        node, outside = self._parts
        pull_image = functools.partial(prefetch_image, node.id, outside.drivers, outside.values)
        return NodeDatabases(
            node=context_of(node, outside),
            values=self._base.values,
            driver=outside.drivers["docker"],
            hold=node.hold,
            supervisor=node.supervisor,
            examine=node.volume_watch.check,
            toolbox=lambda: self.toolbox,
            disk=lambda: self.disk,
            staging=lambda: self.backups.staging,
            pull_image=functools.partial(fetch_image, pull_image, self._copy_image),
        )

    async def _run_databases(self) -> None:
        feed = self._base.feed
        await feed.caught_up.wait()
        await until(feed, lambda state: _has_databases(state.storage.data))
        async with asyncio.TaskGroup() as group:
            group.create_task(self.databases.health.run())
            group.create_task(self.databases.primaries.run())
            group.create_task(self.databases.target.run())

    async def _run_servers(self) -> None:
        feed = self._base.feed
        await feed.caught_up.wait()
        await until(feed, lambda state: bool(server_tasks(state, self._base.node_id)))
        async with asyncio.TaskGroup() as group:
            group.create_task(self.databases.passwords.run())
            group.create_task(self.databases.collations.run())

    @functools.cached_property
    def archives(self) -> NodeArchives:
        from cube.postgres.wal_archives import NodeArchives

        return NodeArchives(self.databases, self.backups.repository)

    async def _run_archives(self) -> None:
        feed = self._base.feed
        await feed.caught_up.wait()
        await until(feed, _may_have_archives)
        from cube.postgres.adapters.last_commit import read_commits
        from cube.postgres.migration_loop import MigrationLoop

        databases = self.databases
        migrations = MigrationLoop(
            node=databases.node,
            read=lambda task, *args: read_commits(
                databases.shell(task), databases.node.clock, *args
            ),
            supervisor=databases.supervisor,
        )
        async with asyncio.TaskGroup() as group:
            group.create_task(self.archives.loop.run())
            group.create_task(migrations.run())

    def _detaching(self, fill: Runner) -> Runner:
        """Wrap a runner, so that a database in its new copies does not wait for an old standby."""

        async def run(operation: RunningOperation[StartVolumeOperation]) -> BackupRecord | None:
            record = await fill(operation)
            for name in written_names(operation.request):
                await self.databases.detach(engine_name(name, operation.request.id))
            return record

        return run

    async def _convert_redis_data(self, launch: Launch) -> None:
        state = self._base.feed.state
        task = state.tasks.get(launch.task_id)
        group = state.group_of(task) if task and not task.one_off else None
        if task is None or group is None or group.disposable:
            return
        if (settings := settings_of_task(state, task)) is None:
            return
        from cube.volumes.adapters.redis_data import convert

        job = state.jobs[task.job_id]

        async def image_id() -> str:
            return await self.databases.image_id(state, job, task.group, task.version)

        await convert(
            self.toolbox,
            launch,
            settings,
            image_id,
            is_required=has_changed_format(state, job, task.group),
            is_deploying=job.deployment is not None and job.deployment.is_open,
        )

    def is_adopted(self, engine_name: str) -> bool:
        """Return True if the cluster has taken over the Docker volume. Any thread may call this."""
        return self._base.feed.state.storage.is_adopted(engine_name, self._base.node_id)

    async def compose_volumes(self, project: str, names: Collection[str]) -> list[ComposeVolume]:
        toolbox = self.toolbox
        from cube.drivers.docker.storage.compose_volumes import compose_volumes

        return await toolbox.call(lambda client: compose_volumes(client, project, names))

    @contextlib.asynccontextmanager
    async def export(self, name: str, engine_name: str) -> AsyncIterator[VolumeArchive]:
        state = self._base.feed.state
        node_id = self._base.node_id
        toolbox = self.toolbox
        from cube.volumes.adapters.archives import pack

        volume_set = set_or_alone(state, node_id, name)
        is_current = state.storage.data_of(node_id, name).engine_name == engine_name
        tasks = [task.id for task in tasks_of_set(state, volume_set) if is_current]
        pause_max_ms = backup_options(state, volume_set).pause_max_ms
        async with self.backups.staging.copy({name: engine_name}, tasks, pause_max_ms) as copy:
            if not is_current or state.storage.data_of(node_id, name).is_replicated:
                await self.databases.detach(copy.volumes[name])
            size_bytes = await self.size_bytes(copy.volumes[name])
            async with pack(toolbox, copy.volumes[name]) as chunks:
                yield VolumeArchive(size_bytes or 0, chunks)

    async def salvage(self, old: SetAsideCopy, *, is_dry_run: bool) -> SalvageView:
        if self._salvages is None:
            raise VolumeFailed(FailureCode.ENGINE, "this node does not run containers")
        return await self._salvages.salvage(old, is_dry_run=is_dry_run)

    async def _unpack(self, engine_name: str, chunks: AsyncIterator[bytes]) -> None:
        from cube.volumes.adapters.archives import unpack

        await unpack(self.toolbox, engine_name, chunks)

    async def image_archive(self, image: str, unless: str) -> AsyncIterator[bytes] | None:
        engine = self.toolbox.engine
        from cube.drivers.docker.archives import save
        from cube.volumes.adapters.image_copies import fingerprint

        if not (here := await fingerprint(engine, image)):
            raise DriverFailed("image_missing", f"this node has no image {image}", transient=False)
        return None if here == unless else save(engine, image)

    async def pinned_archive(self, digest: str, app: str) -> AsyncIterator[bytes] | None:
        engine = self.toolbox.engine
        from cube.drivers.docker.archives import save
        from cube.drivers.docker.images import id_of

        # An archive that is asked for by id has no names, so it moves none of the receiver's tags.
        image_id = await id_of(engine, digest, app)
        return save(engine, image_id) if image_id else None

    def archives_of_others(self, digest: str, app: str) -> Iterator[AsyncGenerator[bytes]]:
        """Yield the streams of OwnRegistry.archives."""
        for node in likely_holders(self._base.feed.state, self._base.node_id, digest):
            yield self._copier().archive(node.facts.http_address, digest, app)

    def _copier(self) -> ImageCopier:
        from cube.volumes.adapters.image_copies import ImageCopier

        trust = self._base.trust
        if self._base.config.insecure:
            return ImageCopier()
        return ImageCopier(trust.tls.client, functools.partial(trust.connector, 1))

    async def _copy_image(self, address: str, task_id: str, image: str) -> None:
        from cube.drivers.docker.arrivals import Arrivals

        engine = self.toolbox.engine
        arrivals = Arrivals(engine, self._base.config.node.data_dir)
        await self._copier().copy(engine, arrivals, address, task_id, image)

    async def size_bytes(self, engine_name: str) -> int | None:
        return await self.disk.size_bytes(engine_name)

    async def free_bytes(self) -> int:
        return await self.disk.free_bytes()

    def progress(self, operation_id: str) -> CopyProgress | None:
        return None if self.operations is None else self.operations.progress().get(operation_id)

    async def snapshots(self, name: str, id_: str = "") -> list[VolumeSnapshot]:
        return await self.backups.snapshots(name, id_)

    async def check_repository(self, address: str) -> str:
        return await self.backups.check_repository(address)

    def loops(self, node: Node, outside: Outside) -> Loops:
        """Return the background loops for volumes. A node without Docker has none."""
        if not self.has_docker:
            return {}
        self._parts = node, outside
        context = context_of(node, outside)
        pull_image = functools.partial(prefetch_image, node.id, outside.drivers, outside.values)
        standbys = self.backups.standbys = StandbyLoop(
            context,
            disk=lambda: self.disk,
            transfer=self.transfers.receive_standby,
            pull_image=functools.partial(fetch_image, pull_image, self._copy_image),
        )
        loops = VolumeLoops(
            context,
            disk=lambda: self.disk,
            runners=self._runners(node, outside, standbys),
            is_serving=self.transfers.is_serving,
        )
        self.transfers.wait_until_held = node.wait_until_held
        self.operations = loops.operations
        by_name = {**loops.by_name, **self.backups.loops(context, node.volume_watch)}
        by_name["volume standby rounds"] = standbys.run
        self._salvages = SalvageLoop(
            context, transfer=functools.partial(self.transfers.salvage, outside.time)
        )
        by_name["abandoned files"] = self._salvages.run
        node.volume_watch.prepare_data = self._convert_redis_data
        by_name["Redis servers"] = RedisLoop(context, executor(outside), node.supervisor).run
        tests = self._verify_loop(node, outside)
        by_name |= {"restore tests": tests.run_tests, "restore test schedule": tests.run_schedule}
        by_name["database standbys"] = self._run_databases
        by_name["database servers"] = self._run_servers
        by_name["database archives"] = self._run_archives
        self.shutdown = OrderlyShutdown(context, node.volume_watch, node.wait_until_held)
        by_name |= {"volume watch": node.volume_watch.run, "end of shutdown": self.shutdown.run}
        idle = IdleTasks(node.id, context.states, outside.drivers, context.proposer, context.clock)
        by_name["idle tasks"] = idle.run
        by_name["volume keeper"] = functools.partial(keep_copies, context, self._keep)
        keep_running = node.supervisor.keep_running
        return {
            "volume tools": self._remove_leftovers(),
            **{name: keep_running(name, run) for name, run in by_name.items()},
        }

    async def _keep(self, names: Collection[str]) -> None:
        await self.toolbox.keep(names)

    def _verify_loop(self, node: Node, outside: Outside) -> VerifyLoop:
        def checks() -> tuple[str, ...]:
            from cube.postgres.core.scripts import CHECK_DATA

            return CHECK_DATA, database_checks.MYSQL

        return VerifyLoop(
            node=context_of(node, outside),
            supervisor=node.supervisor,
            disk=lambda: self.disk,
            snapshots=self.snapshots,
            fetch_image=lambda *arguments: self.databases.image_id(*arguments),
            measure=outside.host.measure,
            callers=outside.refused_groups,
            execute=executor(outside),
            hide=lambda task, text: outside.values.hide(task.id, text, outside.time.monotonic_ms()),
            checks=checks,
            check_rebuild=self.backups.check_rebuild,
            is_in_use=lambda job_id: node.local_tasks.has_sessions(job_id),
        )

    def _runners(self, node: Node, outside: Outside, standbys: StandbyLoop) -> Runners:
        pull_image = functools.partial(prefetch_image, node.id, outside.drivers, outside.values)
        ports = PortTests(outside.ports, outside.drivers)

        async def prepare(state: ClusterState, task: Task) -> str:
            if group := state.group_of(task):
                await ports.check_ahead(state, node.id, task, group)
            return await fetch_image(pull_image, self._copy_image, state, task)

        move = MoveRunner(
            disk=lambda: self.disk,
            transfer=self.transfers.receive,
            pull_image=prepare,
            refresh=standbys.refresh,
            clock=outside.time,
            promoter=lambda: self.databases.target,
        )
        failover = FailoverRunner(
            disk=lambda: self.disk,
            pull_image=pull_image,
            settle=standbys.settle,
            promoter=lambda: self.databases.target,
        )
        back_up = self.backups.runner(
            outside,
            lambda name: self.databases.base_backup(name),
            lambda name, id_: self.archives.extend(name, id_),
        )

        async def undo(operation: RunningOperation[StartUndo]) -> None:
            await backup_runners.undo(operation, self.disk, pull_image)
            # A database in any of the copies may have been a standby, or have waited for one.
            for copy in operation.state.storage.set_aside_for(operation.request).values():
                await self.databases.detach(copy.engine_name)

        async def restore(operation: RunningOperation[StartRestore]) -> BackupRecord | None:
            restic = self.backups.source_for(operation.request)
            if operation.request.until_ms:
                return await self.archives.restore(operation, restic)
            record = await backup_runners.restore(operation, restic, self.disk)
            await self.archives.check_majors(operation)
            return record

        async def check(operation: RunningOperation[StartCheck]) -> None:
            from cube.postgres.upgrades import Upgrade

            await Upgrade(self.databases, operation, node.wait_until_held).run()

        return {
            StartCheck: check,
            StartMove: move,
            StartFailover: failover,
            StartImport: self._imports,
            StartUndo: undo,
            StartBackup: back_up,
            StartClone: self._detaching(
                lambda clone: backup_runners.open_set_aside(clone, self.disk)
            ),
            StartRestore: self._detaching(restore),
        }

    async def close(self) -> None:
        await self.transfers.close()
        if self._toolbox is not None:
            await self._toolbox.engine.close()

    async def _remove_leftovers(self) -> None:
        with contextlib.suppress(VolumeFailed):  # the next helper container retries the removal
            await self.toolbox.remove_leftovers()


def context_of(node: Node, outside: Outside) -> NodeContext:
    return NodeContext(
        id=node.id,
        states=outside.feed,
        caught_up=outside.feed.caught_up,
        clock=outside.time,
        proposer=node.proposer.propose,
        new_id=outside.new_id,
    )


@once_per_change
def _has_databases(data: dict[str, VolumeData]) -> bool:
    return any(one.is_replicated for one in data.values())


def _may_have_archives(state: ClusterState) -> bool:
    return bool(state.settings.volumes.repository) and _has_data_directories(state.storage.data)


@once_per_change
def _has_data_directories(data: dict[str, VolumeData]) -> bool:
    return any(one.timeline or one.databases for one in data.values())


def _transfer_tls(base: Base) -> TransferTls | None:
    if base.config.insecure:
        return None
    tls = base.trust.tls
    return TransferTls(
        server=lambda: tls.server.now,
        client=lambda: tls.client.now,
        peer_id=lambda connection: tls.peer(connection).node_id,
    )
