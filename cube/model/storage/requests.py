"""The commands that start operations on volumes. Each kind of operation has a type of its own."""

import enum
from typing import ClassVar

import msgspec

from cube.model.ids import NodeId
from cube.model.storage.copy_names import copied_name
from cube.model.storage.volumes import VolumeKey


class OperationKind(enum.StrEnum):
    MOVE = "move"
    BACKUP = "backup"
    RESTORE = "restore"
    FAILOVER = "failover"
    IMPORT = "import"
    UNDO = "undo"
    CHECK = "check"
    UPGRADE = "upgrade"


class Request(msgspec.Struct, frozen=True, kw_only=True):
    """The start of an operation on the volumes `names`, which are on the node `source`.

    The node `target` does the work. `id` is random, and becomes the suffix of new Docker volumes.
    The parts of a StartProjectOperation have its `project`, and the first part's id as their `batch`.
    """

    kind: ClassVar[OperationKind]
    id: str
    names: tuple[str, ...]
    source: NodeId
    target: NodeId
    project: str = ""
    batch: str = ""

    @property
    def volume(self) -> str:
        """Return the name of the first volume. An import or an upgrade has only this one."""
        return self.names[0]

    @property
    def key(self) -> VolumeKey:
        return VolumeKey(self.source, self.volume)


class StartMove(Request, frozen=True, kw_only=True, tag="volume_move"):
    kind = OperationKind.MOVE
    for_drain: bool = False
    for_full_disk: bool = False


class StartBackup(Request, frozen=True, kw_only=True, tag="volume_backup"):
    """A backup. `target` must equal `source`, but the state machine may choose the standby's node."""

    kind = OperationKind.BACKUP
    is_scheduled: bool = False


class StartRestore(Request, frozen=True, kw_only=True, tag="volume_restore"):
    """A restore of `snapshot`, or with `until_ms`, a replay of a database's WAL up to that time.

    With `as_name`, the data goes to a new volume or project. A part of a project reads `snapshots`,
    which pairs volumes with snapshot ids, and leaves its other volumes empty.
    """

    kind = OperationKind.RESTORE
    snapshot: str
    snapshots: tuple[tuple[str, str], ...] = ()
    until_ms: int = 0
    as_name: str = ""

    def snapshot_of(self, name: str) -> str:
        return dict(self.snapshots).get(name, "") if self.project else self.snapshot


class StartClone(Request, frozen=True, kw_only=True, tag="volume_clone"):
    """A copy of the Docker volume `set_aside` to a new volume on the same node."""

    kind = OperationKind.RESTORE
    set_aside: str
    as_name: str


class StartFailover(Request, frozen=True, kw_only=True, tag="volume_failover"):
    """A switch to the standby's last good copy, which `is_automatic` if the leader started it."""

    kind = OperationKind.FAILOVER
    is_automatic: bool = False


class StartImport(Request, frozen=True, kw_only=True, tag="volume_import"):
    kind = OperationKind.IMPORT


class StartUndo(Request, frozen=True, kw_only=True, tag="volume_undo"):
    """A return to the Docker volume `set_aside` on `target`, and to those set aside with it."""

    kind = OperationKind.UNDO
    set_aside: str


class StartCheck(Request, frozen=True, kw_only=True, tag="volume_check"):
    """A comparison of a database with its job's next image. See cube.data.deploys.major_upgrades."""

    kind = OperationKind.CHECK
    may_upgrade: bool = False  # the user has agreed that the check may become an upgrade
    trusted_roles: tuple[str, ...] = ()  # names or OIDs; their functions may run as a superuser


class StartUpgrade(Request, frozen=True, kw_only=True, tag="volume_upgrade"):
    """The continuation of a check, which dumps the database into a new copy with that image."""

    kind = OperationKind.UPGRADE


UPGRADE_KINDS = (OperationKind.CHECK, OperationKind.UPGRADE)
StartVolumeOperation = (
    StartMove
    | StartBackup
    | StartRestore
    | StartClone
    | StartFailover
    | StartImport
    | StartUndo
    | StartCheck
    | StartUpgrade
)


class StartProjectOperation(msgspec.Struct, frozen=True, tag="project_start"):
    """A command to start a backup, a restore or an undo of several volume sets of a job.

    Restores and undos wait at READY until one entry finishes them all, and they also fail together.
    A backup goes on if another fails, because it is still better than none.
    """

    project: str
    parts: tuple[StartVolumeOperation, ...]

    def requests(self) -> list[StartVolumeOperation]:
        """Return the parts as they are recorded. Their ids are derived from that of the first."""
        batch = self.parts[0].id if self.parts else ""
        return [
            msgspec.structs.replace(
                part, id=f"{batch}{number or ''}", project=self.project, batch=batch
            )
            for number, part in enumerate(self.parts)
        ]


def new_name(request: Request) -> str:
    """Return the name under which the operation restores its data, or "" to keep the name."""
    return request.as_name if isinstance(request, StartRestore | StartClone) else ""


def set_aside_source(request: Request) -> str:
    """Return the set-aside Docker volume that the operation reads, or ""."""
    return request.set_aside if isinstance(request, StartUndo | StartClone) else ""


def is_for_drain(request: Request) -> bool:
    return isinstance(request, StartMove) and request.for_drain


def is_standby_backup(request: Request) -> bool:
    return isinstance(request, StartBackup) and request.target != request.source


def locked_names(request: Request) -> tuple[str, ...]:
    """Return the volumes on the source node that no other operation may use meanwhile."""
    is_project_copy = request.project and new_name(request)
    return () if is_project_copy or isinstance(request, StartClone) else request.names


def written_names(request: Request) -> tuple[str, ...]:
    """Return the volumes for which the operation creates a Docker volume on the target node."""
    if not (other := new_name(request)):
        return () if isinstance(request, StartBackup) else request.names
    if request.project:
        return tuple(copied_name(name, request.project, other) for name in request.names)
    return (other,)
