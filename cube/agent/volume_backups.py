"""Set up the services that back up and restore this node's volumes."""

import asyncio
from collections.abc import Callable, Container, Coroutine
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any

from cube.agent.base import Base
from cube.agent.dependencies import Outside
from cube.model.cluster import JobVersion
from cube.model.errors import OutcomeUnknown, Unavailable, VolumeFailed
from cube.model.launch import ExecResult
from cube.model.outcome import Done
from cube.model.storage.operations import (
    BackupRecord,
    ClaimRepository,
    FailureCode,
    RecordNewRepository,
)
from cube.model.storage.repository import CREDENTIALS_SECRET, PASSWORD_SECRET, restic_environment
from cube.model.storage.requests import StartBackup, StartRestore, is_standby_backup, new_name
from cube.model.storage.stored_values import StoredKind, StoredRef, StoredVersion
from cube.model.task import Task
from cube.ports.volumes import VolumeDisk, VolumeSnapshot
from cube.volumes import backup_runners
from cube.volumes.adapters.restic_cache import ResticCache
from cube.volumes.backup_schedule_loop import BackupScheduleLoop
from cube.volumes.context import NodeContext
from cube.volumes.lock_loop import LockLoop
from cube.volumes.operation_loop import Runner, RunningOperation
from cube.volumes.redis_loop import Execute
from cube.volumes.standby_loop import StandbyLoop
from cube.worker.frozen_tasks import when_thawed
from cube.worker.volume_watch import VolumeWatch

if TYPE_CHECKING:
    from cube.volumes.adapters.restic import Restic
    from cube.volumes.adapters.staging import EngineStaging
    from cube.volumes.adapters.toolbox import Toolbox

FROZEN_FILE = "frozen-containers"  # the file in the data directory that lists the frozen containers
RECOVERY_INTERVAL_S = 3600.0
RECOVERY_RETRY_S = 15.0


class NodeBackups:
    """The backup services of one node. `toolbox`, `disk` and all methods may raise VolumeFailed."""

    def __init__(
        self, base: Base, toolbox: Callable[[], Toolbox], disk: Callable[[], VolumeDisk]
    ) -> None:
        self._base = base
        self._toolbox = toolbox
        self._disk = disk
        self._creating = asyncio.Lock()
        self._cache = ResticCache(base.node_id, base.clock)
        self._locks = LockLoop(
            node_id=base.node_id,
            state=base.state,
            barrier=base.cluster.barrier,
            clock=base.clock,
            sweep=lambda: self.repository().sweep_locks(),
        )
        self.standbys: StandbyLoop | None = None  # None until the loops have started
        self._watch: VolumeWatch | None = None

    def repository(self, address: str = "", *, is_test: bool = False) -> Restic:
        """Return a restic client that uses the password and credentials stored in the cluster.

        `address` defaults to the cluster's `volume_repository` setting. A test gets no cache, which
        could hide damage.
        """
        base = self._base
        toolbox = self._toolbox()
        from cube.volumes.adapters.restic import Restic

        settings = base.feed.state.settings.volumes
        address = address or settings.repository
        if not address:
            raise VolumeFailed(FailureCode.REPOSITORY, "volume_repository is not set")
        if (password := base.values.kept(PASSWORD_SECRET)) is None:
            raise VolumeFailed(FailureCode.NO_PASSWORD)
        try:
            credentials = base.values.kept(CREDENTIALS_SECRET) or b""
            variables = restic_environment(address, password, credentials)
        except ValueError as error:
            raise VolumeFailed(FailureCode.REPOSITORY, f"a secret is invalid: {error}") from None
        version = base.feed.state.stored[StoredRef(StoredKind.SECRET, PASSWORD_SECRET).key].newest
        return Restic(
            toolbox,
            variables,
            expected_id=settings.repository_id if address == settings.repository else "",
            bandwidth_bytes_per_s=settings.bandwidth_bytes_per_s,
            claim=lambda: self._claim(address, version),
            on_created=lambda id_: self._propose(RecordNewRepository(id_, version.fingerprint)),
            creating=self._creating,
            locks=self._locks,
            cache=None if is_test else self._cache,
        )

    def source_for(self, request: StartRestore) -> Restic:
        """Return the client with which this restore reads the repository."""
        running = self._base.feed.state.storage.running_tests()
        checked = {test.copy for _, test in running if not test.service}
        return self.repository(is_test=new_name(request) in checked)

    async def check_rebuild(self, project: str, version: JobVersion) -> None:
        """Raise VolumeFailed unless a rebuild from the repository could start the project."""
        from cube.agent.rebuild_checks import check_rebuild

        base = self._base
        restic = self.repository(is_test=True)
        cluster_id = base.feed.state.cluster_id
        await check_rebuild(restic, self._disk(), base.data_dir, cluster_id, project, version)

    async def snapshots(self, name: str, id_: str = "") -> list[VolumeSnapshot]:
        from cube.postgres.wal_archives import list_backups

        return await list_backups(self.repository(), name, id_)

    async def check_repository(self, address: str) -> str:
        return await self.repository(address).ensure()

    def runner(
        self,
        outside: Outside,
        base_backup: backup_runners.BaseBackup,
        extend: backup_runners.ExtendBackup,
    ) -> Runner:
        execute = executor(outside)

        async def back_up(operation: RunningOperation[StartBackup]) -> BackupRecord:
            request = operation.request
            repository = self.repository()
            staging = self.staging
            if not is_standby_backup(request):
                return await backup_runners.back_up(
                    operation, repository, staging, execute, base_backup, extend
                )
            if self.standbys is None:
                raise VolumeFailed(FailureCode.NO_DATA, request.volume)
            return await backup_runners.back_up_standby(
                operation, repository, staging, self.standbys
            )

        return back_up

    def loops(
        self, context: NodeContext, watch: VolumeWatch
    ) -> dict[str, Callable[[], Coroutine[Any, Any, None]]]:
        self._watch = watch
        schedule = BackupScheduleLoop(context, repository=self.repository, disk=self._disk)
        return {
            "volume backups": schedule.run_backups,
            "repository checks": schedule.run_checks,
            "repository locks": partial(self._locks.run, context.caught_up),
            "backup leftovers": self._recover,
        }

    @cached_property
    def staging(self) -> EngineStaging:
        base = self._base
        toolbox = self._toolbox()
        from cube.volumes.adapters.freezer import Freezer
        from cube.volumes.adapters.staging import EngineStaging

        return EngineStaging(
            toolbox=toolbox,
            disk=self._disk(),
            freezer=Freezer(toolbox, base.data_dir / FROZEN_FILE),
            clock=base.time,
            node_id=base.node_id,
            on_copied=self._check_contents,
        )

    async def _check_contents(self, names: Container[str]) -> None:
        if self._watch is not None:
            await self._watch.check(names)

    async def _recover(self) -> None:
        while True:
            try:
                await self.staging.recover(self._cache.name)
            except VolumeFailed:
                await asyncio.sleep(RECOVERY_RETRY_S)
            else:
                await self._cache.wait_for_leftover(RECOVERY_INTERVAL_S)

    async def _claim(self, address: str, password: StoredVersion) -> bool:
        if password.is_exposed:
            why = (
                f"a new repository needs a new password, because {PASSWORD_SECRET} may have been "
                "stolen"
            )
            raise VolumeFailed(FailureCode.REPOSITORY, why)
        return await self._propose(ClaimRepository(address, self._base.node_id))

    async def _propose(self, body: ClaimRepository | RecordNewRepository) -> bool:
        """Return True if the command is known to have been accepted."""
        try:
            proposed = await self._base.cluster.propose(body, actor=f"node:{self._base.node_id}")
        except Unavailable, OutcomeUnknown:
            return False
        return isinstance(proposed.outcome, Done)


def executor(outside: Outside) -> Execute:
    """Return a function that runs a command in a task's container, once that is not frozen."""

    async def execute(task: Task, argv: tuple[str, ...], timeout_ms: int) -> ExecResult:
        driver = outside.drivers["docker"]
        return await when_thawed(partial(driver.execute, task.id, task.attempt, argv, timeout_ms))

    return execute
