"""Decide when a node backs up its volume sets, and which node checks the repository."""

from collections.abc import Sequence

from cube.data.explain.backups import checking_node
from cube.data.explain.failures import REPOSITORY_FAILURES
from cube.data.protection.set_plans import is_single_host
from cube.data.recovery.project_backups import (
    backups_of,
    is_replayable,
    project_records,
    scheduled_with,
)
from cube.data.recovery.standby_backups import HOURLY_MS, backup_node, has_hourly_backups
from cube.data.recovery.volume_options import backup_options
from cube.data.volumes.sets import VolumeSet, active_backups, owners_of_set, sets_on
from cube.model.cluster import ClusterState
from cube.model.ids import NodeId
from cube.model.levels import LEVEL_0_8
from cube.model.storage.operations import (
    BackupRecord,
    CheckStage,
    FailureCode,
    RepositoryCheck,
    VolumeData,
    id_from_seed,
)
from cube.model.storage.repository import CREDENTIALS_SECRET
from cube.model.storage.requests import StartProjectOperation, StartVolumeOperation
from cube.model.storage.stored_values import StoredKind, StoredRef
from cube.ports.volume_backups import SHARES, StoredBackup
from cube.statemachine.handlers.project_operations import refusal

MINUTE_MS = 60_000
NEW_VOLUME_MS = 5 * MINUTE_MS  # a new volume gets this long to be filled before its first backup
RETRY_MS_MIN = MINUTE_MS  # doubles with each further failure
RETRY_MS_MAX = 60 * MINUTE_MS
OUTAGE_RETRY_MS_MAX = 5 * MINUTE_MS  # an attempt that cannot open the repository freezes no task
PROJECT_ATTEMPTS_MAX = 2  # after this many failures, a set is backed up without its project
TURN_MS = 30_000
# Only the first write to a mapped page changes its file's time, until the kernel has flushed the
# page. It does so after 30 seconds (vm.dirty_expire_centisecs).
LATE_WRITE_MS = 2 * MINUTE_MS
NODE_BACKUPS_MAX = 8  # with this many running, a node starts no scheduled backup
CHECK_INTERVAL_MS = 7 * 24 * 60 * MINUTE_MS
TESTED_MS = 2 * CHECK_INTERVAL_MS  # for this long, a restore test stands in for the trial
CHECK_RETRY_MS = 6 * 60 * MINUTE_MS  # after a failure that may be in the backups themselves
INDEX_FILES_MIN = 200  # fewer are not worth merging, which locks the repository
# With these failures, the repository cannot be opened.
_OUTAGES = (
    FailureCode.UNREACHABLE,
    FailureCode.REPOSITORY_GONE,
    FailureCode.WRONG_PASSWORD,
    FailureCode.NO_PASSWORD,
)


def due_at_ms(state: ClusterState, volume_set: VolumeSet) -> int | None:
    """Return when the volume set's next backup is due, or None if it is not backed up."""
    interval_ms = backup_options(state, volume_set).backup_ms
    if not (state.settings.volumes.repository and interval_ms and volume_set.named_volumes):
        return None
    volumes = [state.storage.data_of(volume_set.node_id, name) for name in volume_set.named_volumes]
    created_at_ms = max(record.created_at_ms for record in volume_set.records)
    first_ms = created_at_ms + min(interval_ms, NEW_VOLUME_MS)
    due_ms = min(
        first_ms if data.backup is None else data.backup.at_ms + interval_ms for data in volumes
    )
    if _needs_hourly_backup(state, volume_set):
        hourly_ms = (data.backup.good_until_ms + HOURLY_MS for data in volumes if data.backup)
        due_ms = min([due_ms, *hourly_ms])
    failed = max(volumes, key=lambda data: data.backup_failures)
    return _retry_at_ms(failed, due_ms) if failed.backup_failures else due_ms


def _retry_at_ms(failed: VolumeData, due_ms: int) -> int:
    """Return when to repeat a failed backup, whose schedule has the next one at `due_ms`.

    A failure is shown until a backup succeeds, so one of the repository does not wait for that time.
    """
    code = failed.backup_failure.code if failed.backup_failure else None
    most_ms = OUTAGE_RETRY_MS_MAX if code in _OUTAGES else RETRY_MS_MAX
    doublings = min(failed.backup_failures - 1, RETRY_MS_MAX.bit_length())
    retry_ms = failed.backup_tried_at_ms + min(RETRY_MS_MIN << doublings, most_ms)
    return retry_ms if code in REPOSITORY_FAILURES else max(due_ms, retry_ms)


def _needs_hourly_backup(state: ClusterState, volume_set: VolumeSet) -> bool:
    """Return True if the project may have changed since the set's backup, and its standby is ready.

    A database is restored to the instant of the files, so its commits need a newer instant too.
    On a single host, no standby tells whether the data has changed; see comparable_backups.
    """
    if is_single_host(state):
        return has_hourly_backups(state, volume_set)
    node_id = volume_set.node_id
    standby = state.storage.standby_of(node_id, volume_set.name)
    backups = [state.storage.data_of(node_id, name).backup for name in volume_set.names]
    if not (standby and standby.copy and all(backups) and has_hourly_backups(state, volume_set)):
        return False
    if backup_node(state, volume_set, state.now_ms) == node_id:
        return False
    has_changed = any(backup and backup.at_ms < standby.copy.changed_at_ms for backup in backups)
    oldest_ms = min(backup.at_ms for backup in backups if backup)
    return has_changed or _may_have_commits(state, scheduled_with(state, volume_set)[1], oldest_ms)


def _may_have_commits(state: ClusterState, sets: Sequence[VolumeSet], since_ms: int) -> bool:
    """Return True unless every archived database among the sets has been idle since this time."""
    databases = (state.storage.data_of(*found.key) for found in sets if is_replayable(state, found))
    return any(not 0 < data.idle_since_ms <= since_ms for data in databases)


def comparable_backups(state: ClusterState, due: VolumeSet, now_ms: int) -> dict[str, BackupRecord]:
    """Return the backups, by volume, that need not be repeated if their files have not changed.

    Return {} if the set needs a backup in any case. The regular one is always made, so a change
    that the files' times do not show is missed only until then.
    """
    if state.level < LEVEL_0_8 or not (is_single_host(state) and has_hourly_backups(state, due)):
        return {}
    sets = scheduled_with(state, due)[1] or [due]
    if any(found.node_id != due.node_id for found in sets):
        return {}
    backups = {}
    for found in (found for found in sets if has_hourly_backups(state, found)):
        interval_ms = backup_options(state, found).backup_ms
        for name in found.named_volumes:
            data = state.storage.data_of(found.node_id, name)
            if not data.backup or data.backup_failures or now_ms >= data.backup.at_ms + interval_ms:
                return {}
            backups[name] = data.backup
    oldest_ms = min(backup.at_ms for backup in backups.values())
    return {} if _may_have_commits(state, sets, oldest_ms) else backups


def next_backup(state: ClusterState, node_id: NodeId, now_ms: int) -> VolumeSet | None:
    """Return the node's most overdue volume set, or None if no backup can start now.

    A node normally runs one backup at a time. A job controls how long its backup takes, so after
    TURN_MS a backup blocks only the volume sets of the same application or job.
    """
    running = active_backups(state, node_id)
    if not state.settings.volumes.makes_backups or len(running) >= NODE_BACKUPS_MAX:
        return None
    busy_owners: set[str] = set()
    for backup, volume_set in running:
        if now_ms < backup.started_at_ms + TURN_MS:
            return None
        busy_owners |= owners_of_set(state, volume_set)
    active = state.storage.active()
    due = [
        (at_ms, volume_set)
        for volume_set in sets_on(state, node_id)
        if (at_ms := due_at_ms(state, volume_set)) is not None
        and at_ms <= now_ms
        and not state.storage.missing(node_id, volume_set.names)
        and busy_owners.isdisjoint(owners_of_set(state, volume_set))
        and not any(one.uses(node_id, name) for one in active for name in volume_set.names)
    ]
    return min(due, key=lambda pair: pair[0])[1] if due else None


def command_for(
    state: ClusterState, due: VolumeSet, id_: str
) -> StartVolumeOperation | StartProjectOperation:
    """Return the command that backs up the set, together with its project if that is possible."""
    project, sets = scheduled_with(state, due)
    if _needs_hourly_backup(state, due):  # the databases' WAL is in the repository already
        sets = [found for found in sets if _joins_hourly_backup(state, found)]
    failures = state.storage.data_of(due.node_id, due.named_volumes[0]).backup_failures
    whole = StartProjectOperation(
        project, tuple(backups_of(sets, id_from_seed(id_), is_scheduled=True))
    )
    if len(sets) > 1 and failures < PROJECT_ATTEMPTS_MAX and refusal(state, whole) is None:
        return whole
    return backups_of([due], id_, is_scheduled=True)[0]


def _joins_hourly_backup(state: ClusterState, volume_set: VolumeSet) -> bool:
    if is_single_host(state):
        return has_hourly_backups(state, volume_set)
    return backup_node(state, volume_set, state.now_ms) != volume_set.node_id


def is_check_due(state: ClusterState, node_id: NodeId, now_ms: int) -> bool:
    """Return True if a repository check is due and this node should run it."""
    last = state.storage.check
    if last is not None and now_ms < last.at_ms + _check_wait_ms(state, last):
        return False
    return state.settings.volumes.makes_backups and node_id == checking_node(state)


def next_share(state: ClusterState) -> int:
    """Return the share of the data that the next check reads. It is the same until a check passes."""
    last = state.storage.check
    return (0 if last is None else last.passed_at_ms) // CHECK_INTERVAL_MS % SHARES


def may_merge_index(state: ClusterState, node_id: NodeId) -> bool:
    """Return True if this node tidies the repository, which is not known to be damaged."""
    last = state.storage.check
    is_damaged = last is not None and last.failure is not None and last.stage is CheckStage.CHECK
    is_writer = state.settings.volumes.makes_backups and node_id == checking_node(state)
    return is_writer and not is_damaged


def is_merge_due(index_files: int, left_files: int) -> bool:
    """Return True if the index has grown enough since the last attempt left `left_files` files.

    A repository that refuses deletions gains a copy of its index with each attempt, so the
    attempts must become rarer.
    """
    return index_files >= 2 * left_files + INDEX_FILES_MIN


def _check_wait_ms(state: ClusterState, last: RepositoryCheck) -> int:
    """Return the time from the last check to the next. The loop adds a delay of its own."""
    if last.failure is None:
        return CHECK_INTERVAL_MS
    code = last.failure.code
    is_unwritable = code in (FailureCode.REPOSITORY_FULL, FailureCode.WRITE_REFUSED)
    if code in _OUTAGES or (is_unwritable and last.stage is CheckStage.CHECK):
        return 0
    login = state.stored.get(StoredRef(StoredKind.SECRET, CREDENTIALS_SECRET).key)
    has_new_login = login is not None and login.newest.created_at_ms > last.at_ms
    return 0 if has_new_login else CHECK_RETRY_MS


def series_of(state: ClusterState, volume_set: VolumeSet) -> dict[str, str]:
    """Return the backup series (see VolumeData) of each named volume in the volume set, by name."""
    data_of = state.storage.data_of
    return {name: data_of(volume_set.node_id, name).series for name in volume_set.named_volumes}


def tested_volumes(state: ClusterState) -> dict[str, bool]:
    """Map the volumes of the projects with a recent restore test to whether that has passed."""
    return {
        record.name: not tests.has_failed
        for project, tests in state.storage.verifications.items()
        if tests.decided and state.now_ms < tests.decided.ended_at_ms + TESTED_MS
        for record in project_records(state, project)
    }


def trial_backup(state: ClusterState, backups: Sequence[StoredBackup]) -> StoredBackup | None:
    """Choose the backup for the trial restore. Volumes take turns, each with its newest backup.

    `backups` is sorted oldest first. After a failed check, the same volume is tried again, so that
    another volume's trial cannot hide the failure. Projects with a recent restore test need none.
    """
    tested = tested_volumes(state)
    newest = {pair: backup for backup in backups for pair in backup.snapshot.series.items()}
    known = sorted(
        (data.name, data.series)
        for data in state.storage.data.values()
        if data.backup is not None and data.name not in tested
    )
    chosen = {min(newest[pair].snapshot.series): newest[pair] for pair in known if pair in newest}
    check = state.storage.check
    last = "" if check is None else check.volume
    if check is not None and check.failure is not None and last in chosen:
        return chosen[last]
    later = [name for name in chosen if name > last]
    return chosen[min(later or chosen)] if chosen else None


def missing_backup(state: ClusterState, backups: Sequence[StoredBackup]) -> str:
    """Return the name of a volume that is recorded as backed up but has no snapshot, or ""."""
    stored = {pair for backup in backups for pair in backup.snapshot.series.items()}
    recorded = (data for data in state.storage.data.values() if data.backup is not None)
    return next((data.name for data in recorded if (data.name, data.series) not in stored), "")
