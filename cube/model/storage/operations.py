"""The replicated records of volume moves, backups and restores.

Cube never changes a volume's data in place. A move or restore fills a new Docker volume, called a
*copy*, and a single log entry then makes it the current one. The previous copy is *set aside*. Each
copy has its own Docker name, so a task cannot start on an outdated or unfinished copy.
"""

import enum
import hashlib
import re

import msgspec

from cube.model.ids import JobId, NodeId
from cube.model.prose import Prose
from cube.model.storage.requests import (
    OperationKind,
    StartVolumeOperation,
    locked_names,
    written_names,
)

COPY_SEPARATOR = ".cube-"  # a move or restore creates a Docker volume named NAME.cube-ID
# Users add this to a volume's name to refer to its original data after a move or restore.
ORIGINAL_SUFFIX = f"{COPY_SEPARATOR}original"
# The names of a backup's temporary Docker volumes begin with this prefix and the node's id.
STAGING_PREFIX = "cube-staging-"
ANONYMOUS_NAME = re.compile(r"[0-9a-f]{64}")  # the names that the engine makes up
ID_PATTERN = re.compile(r"[a-z0-9]{6,32}")  # the id of an operation or a standby
ACTIVE_OPERATIONS_MAX = 100
OWNER_BACKUPS_MAX = 2  # running backups of one application, or of a job without one, on a node
# The limits on running backups in the whole cluster. They leave room for moves and restores, and
# for the backups of other applications.
ACTIVE_BACKUPS_MAX = 80
OWNER_ACTIVE_BACKUPS_MAX = 20
PARTS_MAX = 20  # the volume sets in one operation on a project
FINISHED_OPERATIONS_MAX = 50  # applies separately to backups, which any deployer can start
# Beyond this, the oldest records are dropped, those of failovers last. Their data stays on disk.
SET_ASIDE_MAX = 10_000
# maximum number of volumes that were restored under a new name but never mounted
UNASSIGNED_MAX = 1_000
SAFE_REPOSITORIES_MAX = 100  # the oldest ids are dropped first, and then count as exposed
DETAIL_CHARS_MAX = 300
# What imports and exports keep. ACLs are extended attributes, and SELinux labels belong to the host.
GNU_TAR_OPTIONS = (
    "--numeric-owner",
    "--xattrs",
    "--xattrs-include=*",
    "--xattrs-exclude=security.selinux",
)
ARCHIVE_TYPE = "application/x-tar"
SIZE_HEADER = "X-Cube-Size"  # an export's approximate size in bytes
MOVED_COPY_KEEP_MS = 24 * 3_600_000  # how long the source node keeps a moved volume's old data
CLAIM_MS = 120_000  # lifetime of the lock for initialising a backup repository


class Contents(enum.IntEnum):
    """What a Docker volume holds, from least to most."""

    ABSENT = 0
    EMPTY = 1  # nothing but sockets, pid files and the like
    HIDDEN = 2  # only the names that begin with a dot, which remain after `rm -rf *`
    FILLED = 3


class OperationStep(enum.StrEnum):
    """The progress of an operation. Only moves, failovers and upgrades have the HOLDING step."""

    COPYING = "copying"  # the data is being copied while the volumes' tasks keep running
    HOLDING = "holding"  # the source node keeps the tasks stopped while the last changes are copied
    READY = "ready"  # a part of a project has been copied, and waits for the other parts
    DONE = "done"
    FAILED = "failed"  # the operation was abandoned, and the volumes still have their original data


class FailureCode(enum.StrEnum):
    """The reason why a move, backup or restore failed.

    The comments describe what VolumeFailure.detail holds for each code.
    """

    CANCELLED = "cancelled"
    NODE_DOWN = "node_down"  # the name of the node that went down
    INTERRUPTED = "interrupted"  # the name of the node whose agent restarted
    NODE_RETURNED = "node_returned"  # the name of the node that came back during a failover
    # no detail; an automatic failover could lose more than max_loss, or an old task may still run
    NEEDS_CONSENT = "needs_consent"
    JOB_CHANGED = "job_changed"  # no detail; the job's tasks now mount different volumes
    TARGET_UNFIT = "target_unfit"  # the explain.Obstacle code that rules out the target node
    BATCH_RUNNING = "batch_running"  # the name of the task that a move would interrupt
    STALLED = "stalled"  # the name of the target node that stopped copying
    NAME_TAKEN = "name_taken"  # the volume name that is already in use
    IN_USE = "in_use"  # the name of the Docker volume that a container still has
    FOREIGN = "foreign"  # the name of the Docker volume that the cluster did not create
    NOT_ASSIGNED = "not_assigned"  # the name of the volume that the job's application does not own
    NO_SPACE = "no_space"  # "NEEDED_BYTES FREE_BYTES", or as much of its end as is known
    SOURCE_NO_SPACE = "source_no_space"  # the same, for the changes that a standby's source stages
    SOURCE_FULL = "source_full"  # the name of the node whose disk has no room for a helper
    NO_TOOLS = "no_tools"  # the name of the missing program
    NO_DATA = "no_data"  # the name of the volume that is missing from Docker or from the backup
    IMAGE = "image"  # Docker's error message for the failed pull
    ENGINE = "engine"  # Docker's error message
    TRANSFER = "transfer"  # the helper's or the connection's error
    FREEZE_TOO_LONG = "freeze_too_long"  # the volume's pause_max, in milliseconds
    BEFORE_FAILED = "before_failed"  # the exit code of the volume's `before` command
    UNSTEADY = "unsteady"  # no detail; tasks started or stopped during every attempt to freeze them
    WRONG_PASSWORD = "wrong_password"
    # no detail; the secret that holds the repository's password is missing
    NO_PASSWORD = "no_password"
    UNREACHABLE = "unreachable"  # the output of restic
    REPOSITORY_FULL = "repository_full"  # the output of restic
    WRITE_REFUSED = "write_refused"  # the output of restic
    # the id of the repository that is now at the address, if any
    REPOSITORY_GONE = "repository_gone"
    REPOSITORY = "repository"  # the output of restic
    BAD_ARCHIVE = "bad_archive"  # the output of tar, or nothing if the archive is truncated
    UPLOAD_BROKEN = "upload_broken"
    OTHER_PART = "other_part"  # the name of the project's volume whose operation failed
    # These are for restore tests.
    NO_BACKUP = "no_backup"
    NO_MEMORY = "no_memory"
    GAVE_WAY = "gave_way"
    NOT_STARTED = "not_started"
    SERVICE_FAILED = "service_failed"  # the message of the copy's task
    DAMAGED = "damaged"  # the output of a database's own check
    NOT_SAVED = "not_saved"  # the kind and name of what is lacking, such as "image shop-web"
    BEING_SAVED = "being_saved"  # the same, soon after a deploy
    NO_SUCH_BACKUP = "no_such_backup"  # no detail; none has the chosen id, or is old enough
    NO_SERVICE = "no_service"  # no detail; the backup's version lacks the chosen service
    # These are for major upgrades.
    NEEDS_UPGRADE = "needs_upgrade"  # "DATA_MAJOR IMAGE_MAJOR BYTES"; the user has not agreed yet
    UNTRUSTED_ROLES = "untrusted_roles"  # their names or OIDs, separated by commas
    OLDER_IMAGE = "older_image"  # "DATA_MAJOR IMAGE_MAJOR"
    MOUNT_POINT = "mount_point"  # the path at which the new image needs the volume
    TASK_FAILED = "task_failed"  # the message of the one-off that did not start
    DUMP = "dump"  # the output of one of PostgreSQL's programs
    ROWS_DIFFER = "rows_differ"  # the table and its database
    REFUSED = "refused"  # why the state machine did not accept a step
    # The rest are for streamed databases.
    NOT_POSTGRES = "not_postgres"  # the output of the shell or of psql
    POSTGRES_TOO_OLD = "postgres_too_old"  # the major version
    UNSAFE_SETTING = "unsafe_setting"  # the setting, as NAME=VALUE
    DATA_OUTSIDE = "data_outside"  # a path with data that the standby would not get
    OTHER_DATABASE = "other_database"  # no detail; the standby has a copy of another database
    REPLICATION = "replication"  # the output of one of PostgreSQL's programs
    STARTING = "starting"  # why the task of a streaming standby is not running
    NOT_STARTING = "not_starting"  # the last error in the log of a standby's server
    NOT_ARCHIVED = "not_archived"  # the nearest earlier time that can be restored, in ms, if any
    NOT_UPLOADED = "not_uploaded"  # as for NOT_ARCHIVED; the WAL is still only on the server
    WAL_GAP = "wal_gap"  # no detail; WAL is missing since the newest base backup
    WAL_STALLED = "wal_stalled"  # no detail
    RECOVERY = "recovery"  # the output of the server that replayed the WAL
    OTHER_MAJOR = "other_major"  # the major version of a backup that the job's image cannot read


class VolumeFailure(msgspec.Struct, frozen=True):
    code: FailureCode
    detail: Prose = ""


class VolumeSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster's settings for volumes. Backups are off while `repository` is empty."""

    repository: str = ""  # a restic repository address
    repository_id: str = ""  # restic's id of the repository, recorded when the address was set
    bandwidth_bytes_per_s: int = 0  # limit for each transfer; 0 means no limit
    # True if Cube generated the repository's password and nobody has confirmed saving it elsewhere
    is_password_unsaved: bool = False
    # True in a restored cluster, whose original may still be running, until it is told to take over
    is_read_only: bool = False
    # Like is_read_only, but only a restore sets it. A copy sends no notifications or heartbeats.
    is_copy: bool = False
    resumed_at_ms: int = 0  # when is_read_only was last cleared

    @property
    def makes_backups(self) -> bool:
        return bool(self.repository) and not self.is_read_only

    @property
    def identity(self) -> tuple[str, str]:
        """Return a value that changes whenever the cluster switches to another repository."""
        return self.repository, self.repository_id


class BackupRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A finished backup, which holds the data as it was at `at_ms`.

    `unchanged_at_ms` is when the volume was last found to hold the same data, or 0.
    """

    snapshot: str  # restic's snapshot id
    at_ms: int
    size_bytes: int = 0
    freeze_ms: int = 0
    unchanged_at_ms: int = 0

    @property
    def good_until_ms(self) -> int:
        """Return the time before which the backup has every write."""
        return max(self.at_ms, self.unchanged_at_ms)


class DataDirectory(msgspec.Struct, frozen=True):
    """A PostgreSQL data directory. `path` is relative to its volume."""

    path: str
    major: int


class Adopted(msgspec.Struct, frozen=True):
    """The id of a Docker volume that Cube has taken over, and that has kept its name."""

    engine_name: str


CopyId = str | Adopted  # a string is the suffix of the Docker volume's name, or "" for the original


class Copy(msgspec.Struct, frozen=True, kw_only=True):
    """A Docker volume that holds a copy of the volume `name`. Its subclass gives its role."""

    node_id: NodeId
    name: str
    copy_id: CopyId = ""

    @property
    def engine_name(self) -> str:
        return engine_name(self.name, self.copy_id)

    @property
    def is_adopted(self) -> bool:
        return isinstance(self.copy_id, Adopted)


class DataState(enum.Enum):
    """The state of a volume's data, as its node last found it. DATA_MOVES lists the transitions."""

    PRESENT = enum.auto()  # the volume has never held more than it does now
    SPOOL = enum.auto()  # its tasks empty it, and that is no cause for concern
    WIPED = enum.auto()  # a task has emptied it for the first time, of data that was old
    MISSING = enum.auto()  # it holds less than it must, so no task starts with it


# The states that can follow when a node looks at the volume. An operation that fills it starts over.
DATA_MOVES = {
    DataState.PRESENT: {DataState.SPOOL, DataState.WIPED, DataState.MISSING},
    DataState.SPOOL: {DataState.MISSING},
    DataState.WIPED: {DataState.SPOOL, DataState.MISSING},
    DataState.MISSING: {DataState.PRESENT, DataState.SPOOL, DataState.WIPED},
}


class VolumeData(Copy, frozen=True, kw_only=True):
    """The Docker volume that holds a named volume's data on a node, and the status of its backups.

    A volume without a stored record has the defaults (see Storage.data_of).

    - `must_exist`: True if a move or restore filled the volume, so it must not be created empty.
    - `series`: an id that distinguishes this volume's backups from those of other
      volumes with the same name. It stays the same when the volume moves.
    - `backup_failure`: why the last backup failed, or None if it succeeded.
    - `contents`: the most that the node has seen in the Docker volume since a task last emptied it.
    - `contents_at_ms`: when `contents` last changed.
    - `identity`: tells the Docker volume from another that was given its name. Empty if unknown.
    - `missing_since_ms`: when the node found less than `contents`, or 0 if the data is there.
    - `may_be_empty`: True if a task has been seen to empty the volume, like a spool.
    - `emptied_at_ms`: when a task last did so other than as a routine, or 0.
    - `is_suspicious`: True if that was the first time, and the data was older than a spool's.
    - `is_unchanged`: True if it holds only a project's files (see cube.data.protection.unchanged_files).
    - `is_replicated`: True while its database may have Cube's settings for a streaming standby.
    - `timeline`: an id of the database's history, which changes when a restore, import or undo
      replaces the data. It is empty if the volume has had neither a stream nor a WAL archive.
    - `archive_failure`: why the database's WAL is not being uploaded, or None.
    - `idle_since_ms`: a time after which the archived database has had no commit, or 0.
    - `databases`: the data directories that the node last found in the Docker volume.
    """

    series: str
    must_exist: bool = False
    backup: BackupRecord | None = None
    backup_failure: VolumeFailure | None = None
    backup_tried_at_ms: int = 0
    backup_failures: int = 0  # consecutive failed backups
    contents: Contents = Contents.ABSENT
    missing_since_ms: int = 0
    may_be_empty: bool = False
    is_unchanged: bool = False
    is_replicated: bool = False
    timeline: str = ""
    archive_failure: VolumeFailure | None = None
    identity: str = ""
    contents_at_ms: int = 0
    emptied_at_ms: int = 0
    is_suspicious: bool = False
    databases: tuple[DataDirectory, ...] = ()
    idle_since_ms: int = 0

    @property
    def state(self) -> DataState:
        if self.missing_since_ms:
            return DataState.MISSING
        if not self.may_be_empty:
            return DataState.PRESENT
        return DataState.WIPED if self.is_suspicious else DataState.SPOOL

    @property
    def is_missing(self) -> bool:
        return self.state is DataState.MISSING

    @property
    def lost(self) -> Contents:
        """Return what the volume should hold if its data is missing, or else ABSENT."""
        return max(self.contents, Contents.EMPTY) if self.is_missing else Contents.ABSENT


class SetAsideReason(enum.StrEnum):
    """Why a copy was set aside."""

    REPLACED = enum.auto()  # the operation in `replaced_by` made another copy current
    MISSING = enum.auto()  # it had lost its data, and the volume went on without it
    STRAY = enum.auto()  # a task wrote to it, while its slot went on without it
    STANDBY = enum.auto()  # it was a standby's copy, which no task has ever had


class Abandonment(msgspec.Struct, frozen=True):
    """The status of the writes after `since_ms`, which a failover has left in an old copy."""

    since_ms: int
    files: int | None = None  # how many can be salvaged; None until they have been counted
    is_acknowledged: bool = False
    is_closed: bool = False  # the copy has been salvaged, or cannot have files to salvage


class SetAsideCopy(Copy, frozen=True, kw_only=True):
    """A Docker volume that holds old data left over from a move or restore (`replaced_by`).

    A node deletes the copy that a move left behind after MOVED_COPY_KEEP_MS. A copy that a restore
    replaced may hold newer writes than the backup, so it is deleted only on request. A move's copy
    is also kept (`is_kept`) if the volume was restored or abandoned after the move.

    `is_reusable` means that a streaming standby may overwrite the copy, because the current copy
    took over from it without a loss, and has not been replaced or found missing since.

    `job_id` and `job_version` are set if the copy needs that version, because of a major upgrade.

    `stands_in_for` is set for the copy of a replaced standby. It is the series of its volume, and the
    copy is deleted once that volume's next standby is complete.
    """

    replaced_by: OperationKind
    at_ms: int
    reason: SetAsideReason = SetAsideReason.REPLACED
    is_kept: bool = False
    series: str = ""  # that of the volume whose data this was, if it is known
    lost: Contents = Contents.ABSENT  # what it should have held, if its data was missing
    is_purged: bool = False  # its job was purged while the node was away, so the node deletes it
    is_unexamined: bool = False  # see cube.data.protection.unchanged_files
    is_reusable: bool = False
    job_id: JobId = JobId("")
    job_version: int = 0
    beside: str = ""  # a path that the standby lacked when it took over; see Database
    abandoned: Abandonment | None = None  # set by failovers, except those of a database in sync
    stands_in_for: str = ""

    @property
    def expires(self) -> bool:
        return self.replaced_by is OperationKind.MOVE and not (self.is_kept or self.beside)

    @property
    def reference(self) -> str:
        """Return the name by which users refer to this copy. It always differs from `name`."""
        if self.engine_name == self.name:
            return self.name + ORIGINAL_SUFFIX
        if self.is_adopted:
            return engine_name(self.name, id_from_seed(self.engine_name))
        return self.engine_name


class VolumeOperation(msgspec.Struct, frozen=True, kw_only=True):
    """A running or recently finished move, backup or restore.

    The nodes' names are recorded at the start, because the operation may outlive the nodes.
    """

    request: StartVolumeOperation
    step: OperationStep = OperationStep.COPYING
    started_at_ms: int = 0
    step_at_ms: int = 0
    failure: VolumeFailure | None = None
    source_name: str = ""
    target_name: str = ""
    # For a failover at HOLDING or later; see the fields of standbys.Failover.
    last_seen_ms: int = 0
    stopped_by_ms: int = 0
    # From HOLDING on, True if a move or failover promotes a standby that lacks no write.
    is_lossless: bool = False
    backup: BackupRecord | None = None  # what a part had stored or read when it became READY

    @property
    def id(self) -> str:
        return self.request.id

    @property
    def is_active(self) -> bool:
        return self.step not in (OperationStep.DONE, OperationStep.FAILED)

    def uses(self, node_id: NodeId, name: str) -> bool:
        """Return True if the operation reads or replaces the named volume on this node."""
        request = self.request
        if request.kind is OperationKind.CHECK:
            return False  # it must not delay a failover or a backup
        if node_id == request.source and name in locked_names(request):
            return True
        return node_id == request.target and name in written_names(request)


class AdvanceVolumeOperation(msgspec.Struct, frozen=True, tag="volume_step"):
    """A command to advance an active move, backup or restore to `step`.

    The FAILED step requires `failure`. For the DONE step, a backup must set `backup`, and a restore
    may set it to the backup that it read. If the step is no longer possible, the operation fails
    instead, so callers should check the state afterwards.

    The COPYING step hands a backup from the standby's node back to the volumes' own node. Unlike a
    failure, it does no harm if it is repeated after that node has taken over.

    With `is_switchover`, the HOLDING step makes a move promote its target's standby instead of copying.
    """

    id: str
    step: OperationStep
    failure: VolumeFailure | None = None
    backup: BackupRecord | None = None
    is_switchover: bool = False


class ForgetVolumeCopy(msgspec.Struct, frozen=True, tag="volume_forget"):
    """A command to drop the record of a set-aside or discarded Docker volume after its deletion."""

    node_id: NodeId
    engine_name: str


class CheckStage(enum.StrEnum):
    """The stages of the repository's weekly check, in order."""

    CHECK = "check"  # check the repository's structure
    RESTORE = "restore"  # restore one backup as a trial
    PRUNE = "prune"  # delete the backups that are no longer kept


class RepositoryCheck(msgspec.Struct, frozen=True, kw_only=True):
    """The result of the repository's last weekly check.

    If there is a `failure`, `stage` says where it occurred. `volume` names one of the volumes in
    the backup that was used for the test restore. `passed_at_ms` is 0 if no check has passed yet.
    """

    at_ms: int
    passed_at_ms: int = 0
    stage: CheckStage = CheckStage.RESTORE
    volume: str = ""
    failure: VolumeFailure | None = None


class RecordRepositoryCheck(msgspec.Struct, frozen=True, kw_only=True, tag="repository_check"):
    """A command to record a RepositoryCheck. It is ignored if the repository has been changed."""

    repository: str
    stage: CheckStage = CheckStage.RESTORE
    volume: str = ""
    failure: VolumeFailure | None = None


class RecordUnchanged(msgspec.Struct, frozen=True, kw_only=True, tag="backup_unchanged"):
    """A command to record that the node's volumes held at `at_ms` what their backups do.

    `snapshots` maps their names to the ids of those backups. Volumes with another one are skipped.
    """

    node_id: NodeId
    snapshots: dict[str, str]
    at_ms: int


class ClaimRepository(msgspec.Struct, frozen=True, tag="repository_claim"):
    """A command that gives one node the exclusive right to initialise a repository for CLAIM_MS.

    Two concurrent runs of `restic init` can leave a repository that cannot be opened with any
    password.
    """

    repository: str
    node_id: NodeId


class RecordNewRepository(msgspec.Struct, frozen=True, tag="repository_new"):
    """A command to record that a node has initialised a repository, and with which password."""

    repository_id: str
    password_fingerprint: bytes


class RepositoryClaim(msgspec.Struct, frozen=True, kw_only=True):
    repository: str
    node_id: NodeId
    at_ms: int


def id_from_seed(seed: str) -> str:
    """Return an id for an operation or a standby, derived from a random string."""
    return hashlib.blake2b(seed.encode(), digest_size=6).hexdigest()


def data_key(node_id: NodeId, name: str) -> str:
    return f"{node_id}/{name}"


def engine_name(name: str, copy_id: CopyId) -> str:
    """Return the Docker name of a volume: `NAME.cube-ID`, or `NAME` if `copy_id` is empty."""
    if isinstance(copy_id, Adopted):
        return copy_id.engine_name
    return f"{name}{COPY_SEPARATOR}{copy_id}" if copy_id else name


def is_operation_claim(claim: str) -> bool:
    """Return True if a claim on a volume comes from an operation (`move ID`) and not a job."""
    return " " in claim
