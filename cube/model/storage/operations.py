"""The replicated records of volume moves, backups and restores.

Cube never changes a volume's data in place. A move or restore fills a new engine volume, called a
*copy*, and a single log entry then makes it the current one. The previous copy is *set aside*. Each
copy has its own name in the engine, so a task cannot start on an outdated or unfinished copy.
"""

from __future__ import annotations

import enum

import msgspec

from cube.model.ids import NodeId

COPY_SEPARATOR = ".cube-"  # separates a volume's name from the copy's id in the engine
# Users add this to a volume's name to refer to its first copy, once that has been replaced.
ORIGINAL_SUFFIX = f"{COPY_SEPARATOR}original"
STAGING_PREFIX = "cube-staging-"  # followed by a node's id, begins the names of a backup's copies
ACTIVE_OPERATIONS_MAX = 100
FINISHED_OPERATIONS_MAX = 50  # the oldest finished operations are dropped first
SET_ASIDE_MAX = 10_000  # beyond this, the oldest records are dropped, but their data stays on disk
UNASSIGNED_MAX = 1_000  # volumes that were restored under a new name, and that no job has mounted
DETAIL_CHARS_MAX = 300
MOVED_COPY_KEEP_MS = 24 * 3_600_000  # how long a node keeps the copy that a move left behind
CLAIM_MS = 120_000  # lifetime of the lock for initialising a backup repository


class OperationKind(enum.StrEnum):
    MOVE = "move"
    BACKUP = "backup"
    RESTORE = "restore"


class OperationStep(enum.StrEnum):
    """The progress of an operation. Only moves have the HOLDING step."""

    COPYING = "copying"  # the tasks keep running
    HOLDING = "holding"  # the source keeps the tasks stopped while the last changes are copied
    DONE = "done"
    FAILED = "failed"  # the tasks keep the data that they had before the operation


class FailureCode(enum.StrEnum):
    """The reason why an operation failed. The comments describe VolumeFailure.detail."""

    CANCELLED = "cancelled"
    NODE_DOWN = "node_down"  # the node's name
    INTERRUPTED = "interrupted"  # an agent restarted; the node's name
    JOB_CHANGED = "job_changed"  # the tasks now use a different set of volumes
    TARGET_UNFIT = "target_unfit"  # an explain.Obstacle code
    BATCH_RUNNING = "batch_running"  # the name of the task that a move would interrupt
    STALLED = "stalled"  # the name of the target that stopped copying
    NAME_TAKEN = "name_taken"  # the volume's name
    FOREIGN = "foreign"  # the name of the engine volume that the cluster did not create
    NOT_ASSIGNED = "not_assigned"  # the name of the volume that is not its application's
    NO_SPACE = "no_space"  # "NEEDED_BYTES FREE_BYTES"
    NO_TOOLS = "no_tools"  # the missing program
    NO_DATA = "no_data"  # the name of the volume that is missing from the engine or the backup
    IMAGE = "image"  # the engine's message
    ENGINE = "engine"  # the engine's message
    TRANSFER = "transfer"  # the output of rsync, or the connection's error
    FREEZE_TOO_LONG = "freeze_too_long"  # the limit in milliseconds
    BEFORE_FAILED = "before_failed"  # the command's exit code
    UNSTEADY = "unsteady"  # tasks started or stopped during each attempt to freeze them
    WRONG_PASSWORD = "wrong_password"
    NO_PASSWORD = "no_password"  # the secret that holds the password is missing
    UNREACHABLE = "unreachable"  # the output of restic
    REPOSITORY_FULL = "repository_full"  # the output of restic
    REPOSITORY_GONE = "repository_gone"  # the id of the one that replaced it, if any
    REPOSITORY = "repository"  # the output of restic


class VolumeFailure(msgspec.Struct, frozen=True):
    code: FailureCode
    detail: str = ""


class VolumeSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster's settings for volumes. Backups are off while `repository` is empty."""

    repository: str = ""  # a restic repository address
    repository_id: str = ""  # restic's id of the repository that was there when it was set
    bandwidth_bytes_per_s: int = 0  # limit for each transfer; 0 means no limit
    # True if Cube generated the password, and nobody has confirmed that it is kept elsewhere
    is_password_unsaved: bool = False

    @property
    def identity(self) -> tuple[str, str]:
        """Return a value that changes whenever the backups begin to go to another repository."""
        return self.repository, self.repository_id


class BackupRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A finished backup. `at_ms` is the instant whose data it holds."""

    snapshot: str  # restic's snapshot id
    at_ms: int
    size_bytes: int = 0
    freeze_ms: int = 0


class VolumeData(msgspec.Struct, frozen=True, kw_only=True):
    """The current copy of a named volume on a node, and the state of its backups.

    A volume without a stored record has the defaults (see Storage.data_of).

    - `copy_id`: empty for the volume that the engine created for the first task.
    - `must_exist`: True if Cube filled the copy, so that it must never be created empty.
    - `series`: distinguishes the backups of volumes that have the same name. It moves with the data.
    - `backup_failure`: why the last backup failed, or None if it succeeded.
    """

    node_id: NodeId
    name: str
    series: str
    copy_id: str = ""
    must_exist: bool = False
    backup: BackupRecord | None = None
    backup_failure: VolumeFailure | None = None
    backup_tried_at_ms: int = 0
    backup_failures: int = 0  # consecutive failed backups

    @property
    def engine_name(self) -> str:
        return engine_name(self.name, self.copy_id)


class SetAsideCopy(msgspec.Struct, frozen=True, kw_only=True):
    """A copy that the operation of kind `replaced_by` replaced.

    A node deletes the copy that a move left behind after MOVED_COPY_KEEP_MS. A copy that a restore
    replaced may hold newer writes than the backup, so it is deleted only on request. The same goes
    for a copy with `is_kept`, whose volume was restored or given up after the move.
    """

    node_id: NodeId
    name: str
    copy_id: str
    replaced_by: OperationKind
    at_ms: int
    is_kept: bool = False

    @property
    def expires(self) -> bool:
        return self.replaced_by is OperationKind.MOVE and not self.is_kept

    @property
    def engine_name(self) -> str:
        return engine_name(self.name, self.copy_id)

    @property
    def reference(self) -> str:
        """Return the name by which users refer to this copy, which is never the volume's own."""
        return self.engine_name if self.copy_id else self.name + ORIGINAL_SUFFIX


class StartVolumeOperation(msgspec.Struct, frozen=True, kw_only=True, tag="volume_start"):
    """A command to move, back up or restore the volumes `names`, whose records are on `source`.

    The node `target` does the work. For a backup, it equals `source`. `id` is random, and becomes
    the id of the new copies. A restore reads `snapshot`. With `as_name`, it puts the only volume in
    `names` into a new volume of that name, and leaves the original alone. `for_drain` marks a move
    that the source's drain started.
    """

    id: str
    kind: OperationKind
    names: tuple[str, ...]
    source: NodeId
    target: NodeId
    snapshot: str = ""
    as_name: str = ""
    for_drain: bool = False


class VolumeOperation(msgspec.Struct, frozen=True, kw_only=True):
    """A running or recently finished operation."""

    request: StartVolumeOperation
    step: OperationStep = OperationStep.COPYING
    started_at_ms: int = 0
    step_at_ms: int = 0
    failure: VolumeFailure | None = None

    @property
    def id(self) -> str:
        return self.request.id

    @property
    def is_active(self) -> bool:
        return self.step in (OperationStep.COPYING, OperationStep.HOLDING)

    def uses(self, node_id: NodeId, name: str) -> bool:
        """Return True if the operation reads or replaces the named volume on this node."""
        request = self.request
        if node_id == request.source and name in request.names:
            return True
        return node_id == request.target and name in written_names(request)


class AdvanceVolumeOperation(msgspec.Struct, frozen=True, tag="volume_step"):
    """A command to move an active operation to `step`.

    FAILED needs `failure`, and a backup's DONE needs `backup`. A restore's DONE may name the backup
    that it read. If the step is no longer possible, the operation fails instead, so read the state
    afterwards.
    """

    id: str
    step: OperationStep
    failure: VolumeFailure | None = None
    backup: BackupRecord | None = None


class ForgetVolumeCopy(msgspec.Struct, frozen=True, tag="volume_forget"):
    """A command to drop the record of a copy that was set aside and has now been deleted."""

    node_id: NodeId
    engine_name: str


class CheckStage(enum.StrEnum):
    """The stages of the repository's weekly check, in order."""

    CHECK = "check"  # check the repository's structure
    RESTORE = "restore"  # restore one backup as a trial
    PRUNE = "prune"  # delete the backups that are no longer kept


class RepositoryCheck(msgspec.Struct, frozen=True, kw_only=True):
    """The result of the repository's last weekly check.

    If there is a `failure`, `stage` says where it occurred. `volume` is a volume of the backup that
    was chosen for the trial restore. `passed_at_ms` is 0 if no check has passed yet.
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


class ClaimRepository(msgspec.Struct, frozen=True, tag="repository_claim"):
    """A command to get the sole right to initialise a repository for CLAIM_MS.

    Two concurrent runs of `restic init` can leave a repository that no password opens.
    """

    repository: str
    node_id: NodeId


class RepositoryClaim(msgspec.Struct, frozen=True, kw_only=True):
    repository: str
    node_id: NodeId
    at_ms: int


class Storage(msgspec.Struct, frozen=True, kw_only=True):
    """The part of the cluster state that describes the data in volumes."""

    data: dict[str, VolumeData] = {}  # by data_key, sorted
    operations: tuple[VolumeOperation, ...] = ()  # oldest first
    set_aside: tuple[SetAsideCopy, ...] = ()  # oldest first
    check: RepositoryCheck | None = None
    claim: RepositoryClaim | None = None

    def data_of(self, node_id: NodeId, name: str) -> VolumeData:
        stored = self.data.get(data_key(node_id, name))
        return stored or VolumeData(node_id=node_id, name=name, series=node_id)

    def copies(self) -> list[VolumeData | SetAsideCopy]:
        """Return the stored records of current copies, followed by the copies that were set aside."""
        return [*self.data.values(), *self.set_aside]

    def operation(self, id_: str) -> VolumeOperation | None:
        return next((operation for operation in self.operations if operation.id == id_), None)

    def active(self) -> list[VolumeOperation]:
        return [operation for operation in self.operations if operation.is_active]

    def held_names(self, node_id: NodeId) -> frozenset[str]:
        """Return the volumes on this node that no running task may mount."""
        return frozenset(
            name
            for operation in self.operations
            if operation.step is OperationStep.HOLDING and operation.request.source == node_id
            for name in operation.request.names
        )


NO_STORAGE = Storage()


def data_key(node_id: NodeId, name: str) -> str:
    return f"{node_id}/{name}"


def engine_name(name: str, copy_id: str) -> str:
    """Return the name that a copy of the volume has in the container engine."""
    return f"{name}{COPY_SEPARATOR}{copy_id}" if copy_id else name


def is_operation_claim(claim: str) -> bool:
    """Return True if a claim on a volume is that of an operation (`move ID`), and not of a job."""
    return " " in claim


def written_names(request: StartVolumeOperation) -> tuple[str, ...]:
    """Return the volumes that get a new copy, with the id `request.id`, on the target."""
    if request.kind is OperationKind.BACKUP:
        return ()
    return (request.as_name,) if request.as_name else request.names
