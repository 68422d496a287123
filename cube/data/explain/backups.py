"""Find the volumes whose backups are missing, late or failing, for `cube status` and the metrics."""

import enum

import msgspec

from cube.data.explain.failures import (
    REPOSITORY_FAILURES,
    describe_background_failure,
    describe_failure,
)
from cube.data.protection.set_plans import is_disposable
from cube.data.recovery.volume_options import DEFAULT_OPTIONS, backup_options
from cube.data.volumes.claims import NAMES_SHOWN_MAX, all_volumes
from cube.data.volumes.sets import set_or_alone
from cube.model.cluster import ClusterState
from cube.model.cluster_warnings import WarningText
from cube.model.ids import NodeId
from cube.model.lifecycle import NodeStatus
from cube.model.storage.operations import CheckStage, FailureCode, VolumeData
from cube.model.storage.repository import CREDENTIALS_SECRET, PASSWORD_SECRET
from cube.model.storage.requests import OperationKind
from cube.model.storage.stored_values import StoredKind, StoredRef
from cube.model.storage.volumes import VolumeKind
from cube.model.units import format_duration, listed
from cube.model.views.volumes import FailureView

FIRST_BACKUP_MS = 3_600_000  # a volume may be this old before it needs a backup
LATE_INTERVALS = 2  # a backup is late once it is this many intervals old
# A running backup is late once it has taken this share of its interval, and at least SLOW_MS_MIN.
SLOW_PERCENT = 25
SLOW_MS_MIN = 3_600_000
FAILURES_SHOWN_MAX = 3
READ_ONLY = WarningText(
    "backups are paused, as in any restored cluster",
    "once no other cluster uses the repository, "
    "take it over with cube cluster settings volume_backups=on",
)
REPOSITORY_HINT = (
    "check the storage, volume_repository in cube cluster settings, and the secrets "
    f"{CREDENTIALS_SECRET} and {PASSWORD_SECRET}; Cube tries again by itself"
)

_STAGES = {
    CheckStage.PRUNE: "the weekly deletion of old backups",
    CheckStage.CHECK: "the weekly check of the backup repository",
    CheckStage.RESTORE: "the weekly trial restore",
}


class BackupStatus(enum.StrEnum):
    OK = "ok"  # this includes a new volume that is waiting for its first backup
    MISSING = "missing"
    LATE = "late"
    FAILING = "failing"


class WatchedVolume(msgspec.Struct, frozen=True):
    """A volume that should have backups, and their status."""

    data: VolumeData
    node: str  # the node's name
    status: BackupStatus
    running_ms: int = 0  # how long its current backup has been running


def watched_volumes(state: ClusterState, now_ms: int) -> list[WatchedVolume]:
    """Return the volumes that should have backups, sorted by name.

    Host directories, volumes that are lost or no longer mounted, and volumes with backups disabled
    are skipped. If no backup repository is configured, every volume older than FIRST_BACKUP_MS has
    the status MISSING.
    """
    wanted: dict[tuple[str, NodeId], tuple[int, int]] = {}
    for record in all_volumes(state):
        job = state.jobs.get(record.job_id)
        if (
            job is None
            or job.deleted
            or record.lost_with
            or record.kind is VolumeKind.HOST_DIRECTORY
        ):
            continue
        options = job.spec.volumes.get(record.name, DEFAULT_OPTIONS)
        if record.is_anonymous:
            options = backup_options(state, set_or_alone(state, record.node_id, record.name))
        if (interval_ms := options.backup_ms) and not is_disposable(state, record.name):
            key = (record.name, record.node_id)
            own = (interval_ms, record.created_at_ms)
            wanted[key] = min(own, wanted.get(key, own))
    has_repository = bool(state.settings.volumes.repository)
    started_at_ms = {
        (name, one.request.source): one.started_at_ms
        for one in state.storage.active()
        if one.request.kind is OperationKind.BACKUP
        for name in one.request.names
    }
    watched = []
    for (name, node_id), (interval_ms, created_at_ms) in sorted(wanted.items()):
        data = state.storage.data_of(node_id, name)
        if state.storage.missing(node_id, set_or_alone(state, node_id, name).names):
            continue  # it must not be backed up, and has a warning of its own
        running_ms = now_ms - started_at_ms.get((name, node_id), now_ms)
        is_slow = running_ms > max(SLOW_MS_MIN, interval_ms * SLOW_PERCENT // 100)
        if has_repository and (data.backup_failure or data.archive_failure):
            status = BackupStatus.FAILING
        elif has_repository and data.backup is not None:
            is_late = is_slow or now_ms - data.backup.at_ms > LATE_INTERVALS * interval_ms
            status = BackupStatus.LATE if is_late else BackupStatus.OK
        else:
            is_new = now_ms - created_at_ms <= FIRST_BACKUP_MS
            status = BackupStatus.OK if is_new else BackupStatus.MISSING
        watched.append(WatchedVolume(data, state.name_of_node(node_id), status, running_ms))
    return watched


def describe_backup_failure(data: VolumeData, node: str) -> FailureView | None:
    """Describe why the volume's last backup or the upload of its WAL failed, if either did."""
    if data.backup_failure is not None:
        return describe_failure(data.backup_failure, OperationKind.BACKUP, data.name, node)
    if data.archive_failure is None:
        return None
    view = describe_failure(data.archive_failure, OperationKind.BACKUP, data.name, node)
    if data.archive_failure.code is FailureCode.WAL_GAP:
        return view
    why = f"its WAL is not being uploaded, so recent commits cannot be restored: {view.why}"
    return msgspec.structs.replace(view, why=why)


def is_repository_exposed(state: ClusterState) -> bool:
    """Return True if the backup repository or its password may have been compromised.

    After a theft of the cluster's keys, only a repository that Cube has since initialised with a
    new password is safe, because changing the password does not change restic's master key.
    """
    password = state.stored.get(StoredRef(StoredKind.SECRET, PASSWORD_SECRET).key)
    if password is not None and password.newest.is_exposed:
        return True
    safe = state.storage.safe_repository_ids
    return safe is not None and state.settings.volumes.repository_id not in safe


def backup_warnings(state: ClusterState, now_ms: int) -> list[WarningText]:
    """Return a bounded number of warnings about volume backups."""
    volumes = watched_volumes(state, now_ms)
    missing, late, failing = (
        [volume for volume in volumes if volume.status is status]
        for status in (BackupStatus.MISSING, BackupStatus.LATE, BackupStatus.FAILING)
    )
    if not state.settings.volumes.repository:
        hint = (
            "run cube cluster settings volume_repository=ADDRESS, or set the volume's backup to "
            '"off" (under x-cube in a compose file)'
        )
        return [WarningText(f"{_subject(missing)} not backed up", hint)] if missing else []
    warnings = [_failure(volume, now_ms) for volume in failing[:FAILURES_SHOWN_MAX]]
    if others := failing[FAILURES_SHOWN_MAX:]:
        warnings.append(
            WarningText(f"{_subject(others)} also failing to back up", "see cube volume ls")
        )
    if slow := [volume for volume in (*missing, *late) if volume.running_ms]:
        slowest = max(slow, key=lambda volume: volume.running_ms)
        warnings.append(
            WarningText(
                f"{_subject(slow)} still being backed up after {format_duration(slowest.running_ms)}",
                f"to stop the backup, run cube volume cancel {slowest.data.name}",
            )
        )
        missing, late = ([one for one in some if not one.running_ms] for some in (missing, late))
    if missing:
        hint = f"run cube volume backup {missing[0].data.name}"
        warnings.append(WarningText(f"{_subject(missing)} still without a backup", hint))
    if late:
        oldest_ms = min(volume.data.backup.at_ms for volume in late if volume.data.backup)
        age = format_duration(now_ms - oldest_ms)
        warnings.append(
            WarningText(
                f"{_subject(late)} overdue for a backup (none for {age})", "see cube volume ls"
            )
        )
    return warnings + repository_warnings(state)


def _subject(volumes: list[WatchedVolume]) -> str:
    names = list(dict.fromkeys(volume.data.name for volume in volumes))
    if len(names) == 1:
        return f"volume {names[0]} is"
    return f"volumes {listed(names, NAMES_SHOWN_MAX)} are"


def _failure(volume: WatchedVolume, now_ms: int) -> WarningText:
    data = volume.data
    failure = describe_backup_failure(data, volume.node)
    assert failure is not None
    hint = f"to retry, run cube volume backup {data.name}"
    if failure.code in REPOSITORY_FAILURES:
        hint = failure.hint
    last = "it has no backup"
    if data.backup is not None:
        last = f"its last backup is {format_duration(max(0, now_ms - data.backup.at_ms))} old"
    return WarningText(
        f"the backup of volume {data.name} on {volume.node} failed: {failure.why}",
        f"{last}; {hint}",
    )


def checking_node(state: ClusterState) -> NodeId | None:
    """Return the node that checks the repository: the first ready one that has backed up a volume."""
    able = [
        node.id
        for data in state.storage.data.values()
        if data.backup is not None
        and (node := state.nodes.get(data.node_id)) is not None
        and node.status is NodeStatus.READY
    ]
    return min(able, default=None)


def repository_warnings(state: ClusterState) -> list[WarningText]:
    """Return the warnings that concern the backup repository as a whole."""
    warnings = [READ_ONLY] if state.settings.volumes.is_read_only else []
    if state.settings.volumes.is_copy:
        summary = "this is a restored copy, so its backups and notifications are paused"
        warnings = [WarningText(summary, READ_ONLY.detail)]
    if is_repository_exposed(state):
        warnings.append(
            WarningText(
                "the cluster's state, keys and images are not backed up, because an attacker may "
                "be able to read the repository",
                f"set new values with cube secret set {PASSWORD_SECRET} and "
                f"cube secret set {CREDENTIALS_SECRET}, then run "
                "cube cluster settings volume_repository=NEW_ADDRESS with an address that is still empty",
            )
        )
    check = state.storage.check
    if check is not None and check.failure is not None:
        node = state.name_of_node(checker) if (checker := checking_node(state)) else "NODE"
        why, hint = describe_background_failure(check.failure, check.volume, node)
        is_trial = check.stage is CheckStage.RESTORE and check.volume
        of_volume = f" of volume {check.volume}" if is_trial else ""
        warnings.append(
            WarningText(
                f"{_STAGES[check.stage]}{of_volume} failed: {why}",
                f"{hint}; Cube tries again by itself",
            )
        )
    if state.settings.volumes.is_password_unsaved:
        warnings.append(
            WarningText(
                f"the generated backup password ({PASSWORD_SECRET}) may exist only in this cluster",
                "save a copy elsewhere, then run cube cluster settings volume_password_saved=on",
            )
        )
    return warnings
