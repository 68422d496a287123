"""Start this node's backups when they are due, and check and tidy the repository."""

import asyncio
import logging
from collections.abc import Callable

from cube.data.volumes.sets import VolumeSet
from cube.model.cluster import ClusterState
from cube.model.errors import VolumeFailed
from cube.model.storage.operations import (
    CheckStage,
    FailureCode,
    RecordRepositoryCheck,
    RecordUnchanged,
    VolumeFailure,
)
from cube.ports.volume_backups import BackupRepository
from cube.ports.volumes import VolumeDisk, VolumeSnapshot
from cube.volumes.context import NodeContext
from cube.volumes.core import backup_schedule as schedule
from cube.volumes.core.moves import space_needed_bytes
from cube.volumes.core.retention import expired_backups, settled_backups

POLL_S = 5.0
# A check starts after it has been due for this long, so that it does not lock the repository right
# after the first backup, or after each restart of the agent.
CHECK_DELAY_S = 600.0
INDEX_POLL_MS = 3_600_000
# These failures say nothing about the backups, and a recorded one would be shown for hours.
_TRANSIENT = (FailureCode.ENGINE, FailureCode.UNREACHABLE)
CHECK_ATTEMPTS_MAX = 3
TRIAL_SPACE_FACTOR = 2  # a trial restore leaves at least half of the free space to the tasks

_log = logging.getLogger(__name__)


class BackupScheduleLoop:
    """The loops that start backups and repository checks when they are due.

    The schedule is defined in cube.volumes.core.backup_schedule. `repository` and `disk` may raise
    VolumeFailed.
    """

    def __init__(
        self,
        node: NodeContext,
        *,
        repository: Callable[[], BackupRepository],
        disk: Callable[[], VolumeDisk],
    ) -> None:
        self._node = node
        self._repository = repository
        self._disk = disk
        self._left_index_files = 0  # the fewest that were seen since the last attempt to merge them

    async def run_backups(self) -> None:
        while True:
            await self._wait_for_repository()
            state = self._node.state
            now_ms = self._node.clock.now_ms()
            due = schedule.next_backup(state, self._node.id, now_ms)
            if due is not None:
                command = await self._unchanged(state, due, now_ms)
                await self._node.try_to_propose(
                    command or schedule.command_for(state, due, self._node.new_id())
                )

    async def _unchanged(
        self, state: ClusterState, due: VolumeSet, now_ms: int
    ) -> RecordUnchanged | None:
        """Return the command that replaces the set's hourly backup, if no file has changed."""
        backups = schedule.comparable_backups(state, due, now_ms)
        if not backups:
            return None
        names = [state.storage.data_of(due.node_id, name).engine_name for name in backups]
        age_ms = now_ms - min(backup.at_ms for backup in backups.values())
        try:
            if await self._disk().has_changed(names, age_ms + schedule.LATE_WRITE_MS):
                return None
        except VolumeFailed:
            return None  # the backup will report it
        snapshots = {name: backup.snapshot for name, backup in backups.items()}
        return RecordUnchanged(node_id=due.node_id, snapshots=snapshots, at_ms=now_ms)

    async def run_checks(self) -> None:
        clock = self._node.clock
        merge_at_ms = clock.monotonic_ms() + CHECK_DELAY_S * 1000
        while True:
            await self._wait_for_repository()
            is_time = clock.monotonic_ms() >= merge_at_ms
            if is_time and schedule.may_merge_index(self._node.state, self._node.id):
                merge_at_ms = clock.monotonic_ms() + INDEX_POLL_MS
                try:
                    await self.merge_index()
                except VolumeFailed as error:  # the backups and the check report what matters
                    _log.warning("repository_index_not_merged cause=%r", str(error))
            if self._is_check_due() and (result := await self._check_later()):
                await self._node.try_to_propose(result)

    async def merge_index(self) -> None:
        """Merge the repository's index files if there are many. May raise VolumeFailed."""
        repository = self._repository()
        index_files = await repository.count_index_files()
        self._left_index_files = min(self._left_index_files, index_files)
        if schedule.is_merge_due(index_files, self._left_index_files):
            self._left_index_files = index_files
            await repository.merge_index()
            self._left_index_files = await repository.count_index_files()

    async def _check_later(self) -> RecordRepositoryCheck | None:
        """Check after a delay, and again after a transient error. Return None if no longer due."""
        result = None
        for _ in range(CHECK_ATTEMPTS_MAX):
            await asyncio.sleep(CHECK_DELAY_S)
            if not self._is_check_due():
                return None
            result = await self.check()
            if result.failure is None or result.failure.code not in _TRANSIENT:
                break
        return result

    async def check(self) -> RecordRepositoryCheck:
        """Check the repository, restore one backup, read a share of all, and delete old backups.

        Nothing is deleted if the repository is damaged, because the old backups may be the only
        readable ones. If only a trial or a project's restore test has failed, other volumes'
        backups still expire.
        """
        state = self._node.state
        stage = CheckStage.CHECK
        failure = None
        volume = "" if state.storage.check is None else state.storage.check.volume
        try:
            repository = self._repository()
            backups = await repository.backups()
            await repository.check()
            stage = CheckStage.RESTORE
            trial = schedule.trial_backup(state, backups)
            if trial is not None:
                volume = min(trial.snapshot.series)
                failure = await self._try_restore(repository, trial.snapshot)
            if missing := schedule.missing_backup(state, backups):
                raise VolumeFailed(FailureCode.NO_DATA, missing)
            if failure is None:
                stage = CheckStage.CHECK
            await repository.read_share(schedule.next_share(state))
            failed = {
                name for name, is_good in schedule.tested_volumes(state).items() if not is_good
            }
            if trial is not None and failure is not None:
                failed.update(trial.snapshot.series)
            else:
                stage = CheckStage.PRUNE
            backups = [other for other in backups if failed.isdisjoint(other.snapshot.series)]
            settled = settled_backups(backups, state.now_ms)
            await repository.forget(expired_backups(self._node.state, settled))
            await repository.prune()
        except VolumeFailed as error:
            failure = failure or error.failure
        return RecordRepositoryCheck(
            repository=state.settings.volumes.repository,
            stage=stage,
            volume=volume,
            failure=failure,
        )

    async def _try_restore(
        self, repository: BackupRepository, snapshot: VolumeSnapshot
    ) -> VolumeFailure | None:
        """Return why the snapshot's files cannot be restored. Raise VolumeFailed if it is unreadable."""
        failure = None
        needed_bytes = TRIAL_SPACE_FACTOR * space_needed_bytes(snapshot.size_bytes)
        if needed_bytes <= await self._disk().free_bytes():
            try:
                await repository.try_restore(snapshot.id, has_free_space=True)
            except VolumeFailed as error:
                failure = error.failure
            else:
                return None
        await repository.try_restore(snapshot.id, has_free_space=False)
        return failure

    def _is_check_due(self) -> bool:
        return schedule.is_check_due(self._node.state, self._node.id, self._node.clock.now_ms())

    async def _wait_for_repository(self) -> None:
        """Wait until a backup repository is configured, then sleep for POLL_S."""
        await self._node.caught_up.wait()
        while not (state := self._node.state).settings.volumes.repository:
            await self._node.states.changed(state.index)
        await asyncio.sleep(POLL_S)
