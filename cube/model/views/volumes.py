"""API views of volumes. See cube.model.views for the conventions."""

from __future__ import annotations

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
    while the volume had another owner.
    """

    snapshot: str
    at: str | None
    size_bytes: int = 0
    foreign: bool = False


class VolumeView(msgspec.Struct, frozen=True, kw_only=True):
    """A slot's volume and the node that holds it.

    `tasks` lists the slot's tasks that mount the volume and have not ended. `lost` is true if the
    node was removed, in which case the slot waits until the volume is recovered or restored.

    `backup` is the last successful backup, and `backup_failure` is set if the last attempt failed.
    `backup_interval` is 0 if the volume is not backed up automatically. It is always 0 for a host
    directory, whose `name` begins with a slash. `operation` is the id of the move, backup or
    restore that is using the volume. `engine_name` is the name in the container engine, which
    differs from `name` after a move or restore.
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
    operation: str | None = None
    engine_name: str = ""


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

    `sizes` and `files` are keyed by the volume's name in the container engine. They omit volumes
    that do not exist or could not be measured; `unmeasured` lists the latter.
    """

    node: str
    free_bytes: int | None
    sizes: dict[str, int]
    files: dict[str, int]
    unmeasured: tuple[str, ...] = ()


class OperationView(msgspec.Struct, frozen=True, kw_only=True):
    """A running or recently finished move, backup or restore.

    `kind` is move, backup or restore. `step` is copying, holding (the tasks are stopped for the
    last pass of a move), done or failed. `done_bytes` and `total_bytes` describe the current pass.
    They are 0 if unknown, and are always 0 in list responses. `source_removed` is true if the
    source node has been removed, in which case its name may now belong to another node.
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
    as_name: str = ""
    failure: FailureView | None = None
    done_bytes: int = 0
    total_bytes: int = 0

    @property
    def is_active(self) -> bool:
        return self.step not in ("done", "failed")


class SetAsideView(msgspec.Struct, frozen=True, kw_only=True):
    """A volume's previous data, which a move or restore (`replaced_by`) left on a node.

    `name` is its name in the container engine. `reference` is the name to use when removing it.
    `expires_at` is null if the data is kept until it is removed on request.
    """

    name: str
    reference: str
    volume: str
    node_name: str
    replaced_by: str
    at: str | None
    expires_at: str | None


class VolumeHistory(msgspec.Struct, frozen=True, kw_only=True):
    """A volume's backups, recent operations and previous data, each oldest first.

    If the repository could not be read, `backups` is empty and `repository_failure` says why.
    """

    name: str
    node_name: str
    backups: tuple[BackupView, ...]
    operations: tuple[OperationView, ...]
    set_aside: tuple[SetAsideView, ...]
    repository_failure: FailureView | None = None


class MovePlan(msgspec.Struct, frozen=True, kw_only=True):
    """The predicted effect of a move.

    `volumes` lists all volumes that move together, and `tasks` the tasks that restart. `free_bytes`
    is the free space on the target. `interruption_max` is the estimated delay that copying adds to
    the restart if every file changes. A value is null if it could not be measured in time.
    """

    volumes: tuple[str, ...]
    source: str
    target: str
    tasks: tuple[str, ...]
    size_bytes: int | None
    free_bytes: int | None
    interruption_max: float | None
    warnings: tuple[str, ...] = ()


class RestorePlan(msgspec.Struct, frozen=True, kw_only=True):
    """The predicted effect of a restore.

    `volumes` lists all volumes that are restored together, and `tasks` the tasks that restart.
    `source` is the node that holds the current data, and `target` is the node to restore to.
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
