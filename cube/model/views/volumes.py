"""API views of volumes. See cube.model.views for the conventions.

A `label` names a protected project's data as its file does, and is empty for any other data.
"""

import msgspec


class FailureView(msgspec.Struct, frozen=True, kw_only=True):
    """The reason why a move, backup or restore failed. `hint` has one suggestion per line."""

    code: str
    what: str
    why: str
    hint: str


class BackupView(msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot in the repository, holding the data as of the time `at`.

    `size_bytes` covers all volumes that were backed up together, and is 0 if it is unknown.
    `foreign` is true if the backup belongs to another volume with the same name, or was made
    while the volume had another owner. A project's volumes were copied up to `spread` seconds
    before `at`; if that is 0, they are from one instant.
    """

    snapshot: str
    at: str | None
    size_bytes: int = 0
    foreign: bool = False
    spread: float = 0.0


class StandbyView(msgspec.Struct, frozen=True, kw_only=True):
    """A volume's copy on another node, which is refreshed every `interval` seconds.

    `status` is ok, starting, no_node, no_copy, failing or late; `problem` explains the last four,
    or says that the standby's node cannot run the tasks. `node` makes the next copy, and `copy_node`
    has the last good one. That copy has every write made before `good_until`, which is null if there
    is none. `size_bytes`, `sent_bytes` and `pause` describe its round, for all volumes that are
    copied together.

    `automatic` is true if Cube would fail over without asking if the node were lost now. While the
    volume's node is down or removed, `outlook` says when it will, or why it will not. Unless the
    cluster `keeps_quorum` without that node, not even a manual failover is possible.

    A `streaming` standby is kept by PostgreSQL's replication, and has no rounds. While it is
    `in_sync`, it has every acknowledged commit, and has yet to replay `lag_bytes` of them. Otherwise,
    the database has been unprotected since `unprotected_since`, for the `reason` given. `checked` is
    true once Cube has accepted or `refused` the server, and `in_sync` reflects its last update.
    Any other standby has a `reason` only if it includes a database that could not be streamed.
    """

    status: str
    node: str = ""
    interval: float = 0.0
    copy_node: str = ""
    good_until: str | None = None
    size_bytes: int = 0
    sent_bytes: int = 0
    pause: float = 0.0
    automatic: bool = False
    max_loss: float = 0.0
    failover_after: float = 0.0
    problem: str = ""
    outlook: str = ""
    keeps_quorum: bool = True
    in_sync: bool = False
    streaming: bool = False
    checked: bool = False
    refused: bool = False
    unprotected_since: str | None = None
    reason: str = ""
    lag_bytes: int = 0


class FailoverView(msgspec.Struct, frozen=True, kw_only=True):
    """A finished failover, which gave up the writes made after `good_until`.

    `last_seen` is no earlier than the last contact with the old node. `stopped_by` is when its tasks
    had certainly stopped, or null if one of them had no lease. `summary` says all this in words.
    A `lossless` failover gave up no acknowledged commit, and is acknowledged from the start.
    `project` is set if the volumes are protected as one project.
    """

    id: str
    volumes: tuple[str, ...]
    source: str
    target: str
    at: str | None
    good_until: str | None
    last_seen: str | None
    stopped_by: str | None
    automatic: bool
    acknowledged: bool
    summary: str
    lossless: bool = False
    project: str = ""


class Acknowledged(msgspec.Struct, frozen=True, kw_only=True):
    items: tuple[FailoverView, ...]


class LeftOutFiles(msgspec.Struct, frozen=True):
    """Files that a salvage does not copy. `paths` has the first 100."""

    reason: str
    count: int
    paths: tuple[str, ...]


class SalvageView(msgspec.Struct, frozen=True, kw_only=True):
    """The files that a salvage copies. `paths` has the first 1,000, with odd characters escaped.

    Those that replace a half-written file are part of `count`, but are listed in `replaced_paths`.
    """

    count: int = 0
    size_bytes: int = 0
    paths: tuple[str, ...] = ()
    left_out: tuple[LeftOutFiles, ...] = ()
    replaced_count: int = 0
    replaced_paths: tuple[str, ...] = ()


class VolumeView(msgspec.Struct, frozen=True, kw_only=True):
    """A slot's volume and the node that holds it.

    `tasks` lists the slot's tasks that mount the volume and have not ended. `lost` is true if the
    node was removed, in which case the slot waits until the volume is recovered or restored.

    `backup` is the last successful backup, and `backup_failure` is set if the last attempt failed.
    `backup_interval` is 0 if the volume is not backed up automatically. It is always 0 for a host
    directory, whose `name` begins with a slash. `operation` is the id of the move, backup or
    restore that is using the volume. `engine_name` is the name in the container engine, which
    differs from `name` after a move or restore.

    `standby` is null if the volume has none and needs none. `failover` is the volume's newest
    failover that has not been acknowledged. `target` is the path of an anonymous volume, and
    `missing` is true if the data has vanished from the node. An `unchanged` volume holds only the
    project's files, which any node can get again. `wal_archived` is true if a restore would also
    recover the commits since `backup`, except for about the last minute's. `copied_from` names the
    originals of a project that was restored under a new name. A `disposable` volume is a preview's.
    A protected Redis keeps its writes in memory for up to `save_period` seconds, so copies lack them.
    """

    name: str
    node_id: str
    node_name: str
    node_status: str
    job: str
    group: str
    slot: int
    tasks: tuple[str, ...]
    created_at: str | None
    lost: bool = False
    backup: BackupView | None = None
    backup_failure: FailureView | None = None
    backup_interval: float = 0.0
    backup_late: bool = False
    operation: str | None = None
    engine_name: str = ""
    standby: StandbyView | None = None
    failover: FailoverView | None = None
    target: str = ""
    missing: bool = False
    unchanged: bool = False
    disposable: bool = False
    wal_archived: bool = False
    save_period: float = 0.0
    copied_from: tuple[str, ...] = ()
    label: str = ""
    backups_on_host: bool = False  # the repository seems to be on the volume's own host

    @property
    def is_standby_newest(self) -> bool:
        """Return True if the standby has a copy, and no backup is newer."""
        good_until = self.standby and self.standby.good_until
        backup_at = (self.backup and self.backup.at) or ""
        return bool(good_until) and (good_until or "")[:19] >= backup_at[:19]


class NodeVolumeView(msgspec.Struct, frozen=True, kw_only=True):
    """A volume that the cluster created on a node's disk.

    `claims` lists the slots and groups whose data the volume holds. A volume without claims may be
    removed on request. `name` is its name in the container engine, and `reference` the name that
    commands and requests use for it.
    """

    name: str
    claims: tuple[str, ...]
    reference: str = ""


class NodeVolumes(msgspec.Struct, frozen=True, kw_only=True):
    node: str
    items: tuple[NodeVolumeView, ...]


class VolumeRemoved(msgspec.Struct, frozen=True, kw_only=True):
    node: str
    name: str


class VolumeRecovered(msgspec.Struct, frozen=True, kw_only=True):
    """The result of recovering a lost volume.

    `node` is the node that now holds the data, or null if the volume starts empty. `jobs` lists the
    jobs that were waiting for the volume.
    """

    name: str
    node: str | None
    jobs: tuple[str, ...]
    index: int


class VolumeSpace(msgspec.Struct, frozen=True, kw_only=True):
    """The sizes of a node's volumes, and the free space for new ones.

    `sizes` is keyed by the volume's name in the container engine. It omits volumes
    that do not exist or could not be measured; `unmeasured` lists the latter.
    """

    node: str
    free_bytes: int | None
    sizes: dict[str, int]
    unmeasured: tuple[str, ...] = ()


class OperationView(msgspec.Struct, frozen=True, kw_only=True):
    """A running or recently finished move, backup, restore, failover, import, undo, check or upgrade.

    `kind` is one of those. `step` is copying, holding (the tasks are stopped for a move or an
    upgrade), done or failed. A failover stays at copying until the old tasks' leases have ended.
    `done_bytes` and `total_bytes` describe the current pass.
    They are 0 if unknown, and are always 0 in list responses. `source_removed` is true if the
    source node has been removed, in which case its name may now belong to another node.

    An operation on a `project` has one part for each set of volumes, and `parts` has all their ids.
    A part is at the step ready while it waits for the others.
    """

    id: str
    kind: str
    volumes: tuple[str, ...]
    source: str
    source_removed: bool = False
    target: str
    step: str
    started_at: str | None
    step_at: str | None
    snapshot: str = ""
    until: str | None = None  # the time to which a restore recovers a database
    as_name: str = ""
    failure: FailureView | None = None
    done_bytes: int = 0
    total_bytes: int = 0
    awaits_lock: bool = False  # a backup is waiting for somebody else's lock on the repository
    project: str = ""
    parts: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()

    @property
    def is_active(self) -> bool:
        return self.step not in ("done", "failed")


class SetAsideView(msgspec.Struct, frozen=True, kw_only=True):
    """A volume's previous data, which an operation or a task's replacement (`replaced_by`) left.

    `name` is its name in the container engine. `reference` is the name to use when removing it.
    `expires_at` is null if the data is kept until it is removed on request. `lossless` is true if a
    failover that gave up no commit left it. After any other failover, `abandoned_by` is its project
    or volume, and `files` is how many files can be salvaged, or null until they are counted.
    """

    name: str
    reference: str
    volume: str
    node_name: str
    replaced_by: str
    at: str | None
    expires_at: str | None
    lossless: bool = False
    label: str = ""
    abandoned_by: str = ""
    files: int | None = 0

    @property
    def address(self) -> str:
        return f"{self.reference}@{self.node_name}"

    @property
    def open_command(self) -> str:
        """Return the command that copies the data into a volume that a job can mount."""
        return f"cube volume restore {self.reference} --node {self.node_name} --as NAME"


class AbandonedCopies(msgspec.Struct, frozen=True):
    """Abandoned copies, and the failovers that can be acknowledged once they are salvaged."""

    items: tuple[SetAsideView, ...]
    notices: tuple[FailoverView, ...] = ()


class TimeRange(msgspec.Struct, frozen=True):
    """The seconds from `first` to `last`, inclusive."""

    first: str | None
    last: str | None


class VolumeHistory(msgspec.Struct, frozen=True, kw_only=True):
    """A volume's backups, recent operations, previous data and failovers, each oldest first.

    If the repository could not be read, `backups` is empty and `repository_failure` says why.
    `restorable` lists the seconds to whose end a database's archived WAL can be replayed.
    """

    name: str
    node_name: str
    backups: tuple[BackupView, ...]
    operations: tuple[OperationView, ...]
    set_aside: tuple[SetAsideView, ...]
    repository_failure: FailureView | None = None
    standby: StandbyView | None = None
    failovers: tuple[FailoverView, ...] = ()
    restorable: tuple[TimeRange, ...] = ()
    project: str = ""  # set if this is the history of a whole project


class MovePlan(msgspec.Struct, frozen=True, kw_only=True):
    """The predicted effect of a move.

    `volumes` lists all volumes that move together, and `tasks` the tasks that restart. `free_bytes`
    is the free space on the target. `interruption_max` is the estimated delay that copying adds to
    the restart if every file changes. A value is null if it could not be measured in time.
    `costs_majority` is true if a quorum would stop working while the tasks restart. In a `switchover`, the
    standby takes over, and nothing is copied unless a database has unlogged tables.
    """

    volumes: tuple[str, ...]
    source: str
    target: str
    tasks: tuple[str, ...]
    size_bytes: int | None
    free_bytes: int | None
    interruption_max: float | None
    warnings: tuple[str, ...] = ()
    costs_majority: bool = False
    switchover: bool = False
    label: str = ""


class RestorePlan(msgspec.Struct, frozen=True, kw_only=True):
    """The predicted effect of a restore.

    `volumes` lists all volumes that are restored together, and `tasks` the tasks that restart.
    `source` is the node that holds the current data, and `target` is the node to restore to. If
    `set_aside` names old data, that is copied instead, and `backup.at` is when it was set aside.
    If `until` is set, a database's WAL is replayed up to that time. For a whole `project`,
    `source` and `target` may list several nodes. `other_tasks` do not mount the volumes, but must
    also serve before the project is back.
    """

    volumes: tuple[str, ...]
    source: str
    source_id: str
    source_status: str
    target: str
    backup: BackupView
    tasks: tuple[str, ...]
    as_name: str = ""
    warnings: tuple[str, ...] = ()
    set_aside: str = ""
    until: str | None = None
    project: str = ""
    other_tasks: tuple[str, ...] = ()


class FailoverPlan(msgspec.Struct, frozen=True, kw_only=True):
    """The predicted effect of a failover, which gives up all writes made after `good_until`.

    `volumes` lists all volumes that fail over together, and `tasks` the tasks that restart on
    `target`. `consequences` holds the sentences to show before asking for confirmation. A
    `lossless` failover gives up no acknowledged commit, because the standby is in sync.
    """

    volumes: tuple[str, ...]
    source: str
    source_id: str
    source_status: str
    target: str
    good_until: str | None
    tasks: tuple[str, ...]
    consequences: tuple[str, ...]
    lossless: bool = False
    label: str = ""


class ReplacePlan(msgspec.Struct, frozen=True, kw_only=True):
    """The predicted effect of an import or an undo.

    `reference` names exactly what was planned. `tasks` lists the tasks that restart on `target`.
    `consequences` holds the sentences to show before asking, and is empty if no data is replaced.
    For `other_tasks`, see RestorePlan.
    """

    volumes: tuple[str, ...]
    reference: str
    target: str
    tasks: tuple[str, ...]
    consequences: tuple[str, ...]
    other_tasks: tuple[str, ...] = ()


class ComposeVolume(msgspec.Struct, frozen=True, kw_only=True):
    """A Docker volume that Docker Compose may have left on a node.

    An anonymous volume has the `service`, `slot` and path (`target`) of its container. `used_by`
    names the running containers outside the cluster that mount it, and `has_containers` is true if
    any of Compose's still exist. `host_name` is set if files in it are named after the container of
    `service`. A volume that a cluster created, or that has a driver or options, cannot be adopted.
    """

    name: str
    service: str = ""
    slot: int = 0
    target: str = ""
    used_by: tuple[str, ...] = ()
    has_containers: bool = False
    host_name: str = ""
    can_be_adopted: bool = True


class TakeoverView(msgspec.Struct, frozen=True, kw_only=True):
    """The data from Docker Compose that a job needs. Send `volumes` as `adopt` to take it over.

    `unchecked` names the job's new volumes that a node which did not respond may have.
    `unused_data` has a warning for each volume that would start empty although an imported or
    restored volume seems to hold its data.
    """

    volumes: tuple[str, ...] = ()
    sentences: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    unchecked: tuple[str, ...] = ()
    unused_data: dict[str, str] = {}


class ComposeVolumes(msgspec.Struct, frozen=True, kw_only=True):
    node: str
    items: tuple[ComposeVolume, ...]


class VerificationView(msgspec.Struct, frozen=True, kw_only=True):
    """A test of a project's backup, in a temporary job named `copy`.

    - `status`: `restoring` or `starting` while it runs; then `passed`, `failed`, or `skipped` if
      it has ended without a verdict on the backup. A copy that is kept is `open` until it ends.
    - `checked`: the services whose databases have passed their own checks.
    - `untested`: a sentence for each service, database and volume that the test left out.
    """

    id: str
    project: str
    copy: str
    node: str
    status: str
    started_at: str | None
    duration: float
    backup_at: str | None
    checked: tuple[str, ...]
    untested: tuple[str, ...]
    failure: FailureView | None
