"""Describe failed moves, backups and restores for users."""

from cube.model.diagnostics.explain import Obstacle
from cube.model.storage.operations import FailureCode, VolumeFailure
from cube.model.storage.requests import UPGRADE_KINDS, OperationKind
from cube.model.units import format_duration, format_size, format_time, whole_number
from cube.model.views.volumes import FailureView, SetAsideView

# These failures affect the backups of all volumes alike.
REPOSITORY_FAILURES = (
    FailureCode.WRONG_PASSWORD,
    FailureCode.NO_PASSWORD,
    FailureCode.UNREACHABLE,
    FailureCode.REPOSITORY_FULL,
    FailureCode.WRITE_REFUSED,
    FailureCode.REPOSITORY_GONE,
    FailureCode.REPOSITORY,
)
_VERBS = {
    OperationKind.MOVE: "move",
    OperationKind.BACKUP: "back up",
    OperationKind.RESTORE: "restore",
    OperationKind.FAILOVER: "fail over",
    OperationKind.IMPORT: "import",
    OperationKind.UNDO: "restore the previous data of",
    OperationKind.CHECK: "use the new image with",
    OperationKind.UPGRADE: "upgrade the database in",
}
_UNFIT = {
    Obstacle.NOT_READY.value: "is not accepting new tasks",
    Obstacle.CPU.value: "has too little unreserved CPU for the tasks",
    Obstacle.MEMORY.value: "has too little unreserved memory for the tasks",
    Obstacle.DISK.value: "has too little unreserved disk space for the tasks",
    Obstacle.LOW_DISK.value: "has a nearly full disk",
    Obstacle.CONSTRAINT.value: "does not meet the placement constraints",
    Obstacle.NO_NETWORK.value: "is outside the task network, which enforces `internal` and logins",
    Obstacle.PLATFORM.value: "has an architecture that the image is not built for",
    Obstacle.PORT.value: "has no free port for the tasks",
}

# The reason and the hint for each code. See describe_failure for the placeholders.
_TEXTS = {
    FailureCode.CANCELLED: ("it was cancelled", "{again}"),
    FailureCode.NODE_DOWN: ("node {detail} went down", "cube node show {detail}\n{again}"),
    FailureCode.INTERRUPTED: ("the agent on {detail} restarted", "{again}"),
    FailureCode.NODE_RETURNED: ("node {detail} came back, so nothing was lost", "cube volume ls"),
    FailureCode.NEEDS_CONSENT: (
        "data loss could exceed max_loss, or an old task could still be running",
        "{again}",
    ),
    FailureCode.JOB_CHANGED: ("the job changed, and its tasks now use other volumes", "{again}"),
    FailureCode.TARGET_UNFIT: ("{node} {detail}", "cube node show {node}"),
    FailureCode.BATCH_RUNNING: ("{detail} is using the volume and has not finished", "{again}"),
    FailureCode.STALLED: ("{detail} stopped copying while the tasks were stopped", "{again}"),
    FailureCode.NAME_TAKEN: ("{node} already has a volume named {detail}", "cube volume ls"),
    FailureCode.IN_USE: (
        "a container on {node} still mounts volume {detail}",
        "wait until the old task has been removed, then: {again}",
    ),
    FailureCode.FOREIGN: (
        "volume {detail} was not created by this cluster",
        'to let the job use that data, add "volumes" to [drivers.docker] allow on its node',
    ),
    FailureCode.NOT_ASSIGNED: (
        "volume {detail} was not created for the application that mounts it",
        "to let the application use that data: cube app assign APP volume={detail}",
    ),
    FailureCode.NO_SPACE: ("{node} {detail}", "cube node gc {node}    (frees disk space)"),
    FailureCode.SOURCE_NO_SPACE: ("{node} {detail}", "free disk space with cube node gc {node}"),
    FailureCode.SOURCE_FULL: (
        "{detail} cannot start a helper container, because its disk is full or read-only",
        "make room there; or shut that host down, and run cube volume failover {name}",
    ),
    FailureCode.NO_TOOLS: (
        "{detail} is not installed",
        "install {detail} on every host, then: {again}",
    ),
    FailureCode.NO_DATA: ("the data of volume {detail} is missing", "cube volume history {name}"),
    FailureCode.IMAGE: ("{node} could not pull an image: {detail}", "{again}"),
    FailureCode.ENGINE: ("the container engine failed: {detail}", "cube node show {node}"),
    FailureCode.TRANSFER: ("the data transfer failed: {detail}", "{again}"),
    FailureCode.BAD_ARCHIVE: (
        "the archive cannot be unpacked: {detail}",
        "check it with tar -tvf; it must be complete, without device files, absolute paths or ..",
    ),
    FailureCode.OTHER_PART: ("it was abandoned together with volume {detail}", "{again}"),
    FailureCode.UPLOAD_BROKEN: ("the upload was interrupted", "{again}"),
    FailureCode.FREEZE_TOO_LONG: (
        "the tasks would have been frozen for more than {detail}",
        "raise the volume's pause_max (under x-cube in a compose file), or try again at a quieter time",
    ),
    FailureCode.BEFORE_FAILED: (
        "the volume's before command failed ({detail})",
        "run the command with cube exec to see its output",
    ),
    FailureCode.WRONG_PASSWORD: (
        "the secret backup/password is not the repository's password",
        "cube secret set backup/password    (enter the password that you saved for the backups)",
    ),
    FailureCode.UNSTEADY: (
        "its tasks kept starting or stopping, or a process on the host kept writing to it",
        "{again}",
    ),
    FailureCode.NO_PASSWORD: (
        "the secret backup/password is not set",
        "cube secret set backup/password    (enter the password that you saved for the backups)",
    ),
    FailureCode.UNREACHABLE: (
        "the repository cannot be reached: {detail}",
        "check that the storage is up, that volume_repository in cube cluster settings is right, "
        "and that {node} can reach it",
    ),
    FailureCode.REPOSITORY_FULL: (
        "the repository is full: {detail}",
        "free up space in the repository or raise its quota, then: {again}",
    ),
    FailureCode.WRITE_REFUSED: (
        "the repository is full or is rejecting writes: {detail}",
        "check its free space and quota, and that the credentials allow writes, then: {again}",
    ),
    FailureCode.REPOSITORY_GONE: (
        "the repository that held the backups {detail}",
        "restore or mount the repository; to start over, run cube cluster settings "
        "volume_repository=off, and then set the address again",
    ),
    FailureCode.REPOSITORY: (
        "the repository failed: {detail}",
        "check volume_repository in cube cluster settings, and the secret backup/credentials",
    ),
    FailureCode.NO_BACKUP: ("there is no complete backup yet", "cube volume backup {name}"),
    FailureCode.BEING_SAVED: (
        "the last deploy's {detail} is not in the repository yet",
        "wait a few minutes, then: {again}",
    ),
    FailureCode.NO_SUCH_BACKUP: ("no backup has all of the data", "cube volume history {name}"),
    FailureCode.NO_SERVICE: (
        "it was not a service with a running container at that time",
        "name another service that mounts the data, or choose a later time",
    ),
    FailureCode.NO_MEMORY: ("{node} has too little free memory for a copy", "{again}"),
    FailureCode.GAVE_WAY: ("{node} was needed for production", "{again}"),
    FailureCode.NOT_STARTED: (
        "its files were restored, but no service with data starts without the outside or the host",
        "cube volume restore {name} --as NEW_NAME    (to try a copy that has a way out)",
    ),
    FailureCode.SERVICE_FAILED: (
        "it does not start with the restored data: {detail}",
        "{again}    (while it runs, cube logs shows the output of the copy that it names)",
    ),
    FailureCode.DAMAGED: (
        "the database's own check has found damage: {detail}",
        "check and repair the running database, which probably has it too; then:\n"
        "cube volume backup {name}\n{again}",
    ),
    FailureCode.NOT_SAVED: (
        "the repository has no usable copy of {detail}, which new hosts would need",
        "cube status    (shows why the cluster's state or images are not being saved); then:\n"
        "{again}",
    ),
    FailureCode.NEEDS_UPGRADE: (
        "{detail}\n"
        "an upgrade stops the database while it is dumped into a new copy and its rows are counted\n"
        "logical replication slots are not carried over, and subscriptions are disabled\n"
        "the old copy is set aside, so an operator can go back with cube volume undo",
        "set the image in the file, and deploy it with cube run, which offers the upgrade",
    ),
    FailureCode.UNTRUSTED_ROLES: (
        "other projects may have reached the server, and these roles own objects in it: {detail}\n"
        "an upgrade runs their functions as a superuser, so whoever has used them could take over",
        "if you trust them, have an operator add --trust-roles {detail} to cube run\n"
        "otherwise, move their data to another server, and drop their objects",
    ),
    FailureCode.OLDER_IMAGE: (
        "{detail}, which cannot read it",
        "keep the current image\n"
        "cube volume history {name}    (lists any data from before an upgrade, for cube volume undo)",
    ),
    FailureCode.MOUNT_POINT: (
        "this version of PostgreSQL would keep its data outside the volume",
        "mount volume {name} at {detail} instead, and deploy again",
    ),
    FailureCode.TASK_FAILED: ("the image did not start on {node}: {detail}", "{again}"),
    FailureCode.DUMP: (
        "the data could not be moved to the new version: {detail}",
        "fix that in the database or the image (it needs the same extensions), and deploy again",
    ),
    FailureCode.ROWS_DIFFER: (
        "table {detail} does not have the same rows in the new copy",
        "find out whether pg_dump omits it or a function changes it, and deploy again",
    ),
    FailureCode.REFUSED: ("it was refused: {detail}", "{again}"),
    FailureCode.NOT_POSTGRES: (
        "Cube cannot use PostgreSQL in the volume's container: {detail}",
        "use an image like the official one, with a superuser's current login in POSTGRES_USER and "
        "POSTGRES_PASSWORD",
    ),
    FailureCode.POSTGRES_TOO_OLD: (
        "PostgreSQL {detail} is older than version 13",
        "upgrade the database",
    ),
    FailureCode.UNSAFE_SETTING: (
        "a standby cannot replicate every commit when the database uses {detail}",
        "restore PostgreSQL's default for that setting; a read-only pg_hba.conf must begin with "
        "`host replication,all cube_standby all scram-sha-256`",
    ),
    FailureCode.DATA_OUTSIDE: (
        "the standby would not include {detail}",
        "keep the whole database and nothing else in volume {name}, without tablespaces or a "
        "linked pg_wal",
    ),
    FailureCode.OTHER_DATABASE: (
        "the server is running a new database (as happens with a new major version), but the "
        "standby still has the previous one",
        "go back to the previous image or PGDATA; to discard the standby's copy, deploy once with "
        'max_loss "off" for the volume',
    ),
    FailureCode.REPLICATION: ("PostgreSQL's replication failed: {detail}", "{again}"),
    FailureCode.STARTING: (
        "the standby on {node} has not started: {detail}",
        "Cube keeps retrying; find the standby's task with cube ps",
    ),
    FailureCode.NOT_STARTING: (
        "the standby's server on {node} fails to start: {detail}",
        "Cube keeps retrying; find the standby's task with cube ps, and check its log",
    ),
    FailureCode.NOT_ARCHIVED: (
        "the archived WAL does not cover that time{detail}",
        "choose another time, or set --at to a backup id from cube volume history {name}",
    ),
    FailureCode.NOT_UPLOADED: (
        "the WAL for that time could not be uploaded{detail}",
        "fix the cause that cube status shows and try again, or choose an earlier time",
    ),
    FailureCode.WAL_GAP: (
        "its archived WAL has a gap, so recent commits cannot be restored until the next backup",
        "{again}",
    ),
    FailureCode.WAL_STALLED: (
        "the repository is locked or too slow",
        "wait; Cube removes its own abandoned locks, and others expire after 30 minutes",
    ),
    FailureCode.OTHER_MAJOR: (
        "the backup is from PostgreSQL {detail}, but the current image has another major version",
        "cube volume history {name}    (lists the other backups)\n"
        "or restore it with --as NAME, and mount that volume in a service with version {detail}",
    ),
    FailureCode.RECOVERY: (
        "PostgreSQL could not replay the WAL: {detail}",
        "choose another time, or set --at to a backup id from cube volume history {name}",
    ),
}
# The texts that differ for a standby's round, which involves two nodes and is repeated anyway.
_ROUND_TEXTS = {
    FailureCode.REPLICATION: (
        "PostgreSQL's replication failed: {detail}",
        "Cube keeps retrying; find the standby's task with cube ps, and check its log",
    ),
    FailureCode.FREEZE_TOO_LONG: (
        "the tasks would have been frozen for more than {detail}",
        "raise the volume's pause_max (under x-cube in a compose file), raise its max_loss, "
        "or keep Docker's volumes on a file system with reflinks "
        "(docs/reference/volumes.md#large-volumes)",
    ),
    FailureCode.NO_SPACE: ("{node} {detail}", "free disk space with cube node gc {node}"),
    FailureCode.NAME_TAKEN: (
        "{node} has a Docker volume {detail} that Cube did not create, and will not delete",
        "if you do not need its files, run docker volume rm {detail} on {node}",
    ),
}


def describe_failure(
    failure: VolumeFailure, kind: OperationKind, name: str, node: str, options: str = ""
) -> FailureView:
    """Describe a failed volume operation: what failed, why, and what to try.

    `name` is the volume's name, and `node` is the name of the target node. `options` is appended to
    the suggested retry command.
    """
    last = {OperationKind.MOVE: f" {node}", OperationKind.IMPORT: " PATH"}.get(kind, "")
    again = f"cube volume {kind.value} {name}{last}"
    if kind in UPGRADE_KINDS:
        again = "deploy again"
    values = {"name": name, "node": node, "again": again + options, "detail": _detail(failure)}
    why, hint = _TEXTS[failure.code]
    return FailureView(
        code=failure.code.value,
        what=cannot(kind, name, node),
        why=why.format_map(values),
        hint=hint.format_map(values),
    )


def describe_command_failure(
    failure: VolumeFailure, name: str, node: str, again: str
) -> tuple[str, str]:
    """Return why the command `again` failed on `node`, and what to do about it."""
    values = {"name": name, "node": node, "again": again, "detail": _detail(failure)}
    why, hint = _TEXTS[failure.code]
    return why.format_map(values), hint.format_map(values)


def describe_background_failure(failure: VolumeFailure, name: str, node: str) -> tuple[str, str]:
    """Return why work that Cube repeats by itself failed on `node`, and what to do, in one line."""
    why, hint = describe_command_failure(failure, name, node, "wait for the next attempt")
    return why, " ".join(hint.partition("\n")[0].split())


def describe_round_failure(failure: VolumeFailure, name: str, node: str) -> tuple[str, str]:
    """Return why a round of the standby on `node` failed, and what to do about it."""
    values = {"name": name, "node": node, "again": "wait for the next standby update"}
    why, hint = _ROUND_TEXTS.get(failure.code) or _TEXTS[failure.code]
    values["detail"] = _detail(failure)
    return why.format_map(values), " ".join(hint.partition("\n")[0].format_map(values).split())


def volumes_named(names: tuple[str, ...]) -> str:
    """Return `volume a` or `volumes a, b`."""
    return f"volume {names[0]}" if len(names) == 1 else f"volumes {', '.join(names)}"


def describe_set_aside(copy: SetAsideView) -> tuple[str, str]:
    """Return the error and the hint for a command that was given set-aside data as its volume."""
    return (
        f"{copy.reference} is old data from volume {copy.volume}, "
        f"which an earlier {copy.replaced_by} set aside on {copy.node_name}",
        f"{copy.open_command}    (copies it into a new volume)\n"
        f"cube volume undo {copy.reference}@{copy.node_name}    (makes it current again)",
    )


def describe_missing_set_aside(reference: str, engine_name: str, node: str) -> FailureView:
    """Describe a restore of set-aside data that is recorded, but is no longer in Docker."""
    return FailureView(
        code=FailureCode.NO_DATA.value,
        what=cannot(OperationKind.RESTORE, reference, node),
        why=f"{node} no longer has the Docker volume {engine_name}, which held the data",
        hint=f"docker volume ls    on {node}, to check that it is gone\n"
        f"cube volume rm {reference} --node {node}    (removes Cube's record of it)",
    )


def cannot(kind: OperationKind, name: str, node: str) -> str:
    """Return the first line of an error message, such as `cannot move volume data to node2`."""
    where = f" to {node}" if kind is OperationKind.MOVE else ""
    return f"cannot {_VERBS[kind]} volume {name}{where}"


def _detail(failure: VolumeFailure) -> str:
    """Format a failure's detail, which may have an unexpected form if another release wrote it."""
    detail = failure.detail.strip()
    numbers = [whole_number(word) for word in detail.split()]
    match failure.code, numbers:
        case FailureCode.NO_SPACE | FailureCode.SOURCE_NO_SPACE, [int(needed), int(free)]:
            return f"has {format_size(free)} free, but needs {format_size(needed)}"
        case FailureCode.NO_SPACE, [int(free)]:
            return f"has {format_size(free)} free, which is not enough"
        case FailureCode.NO_SPACE | FailureCode.SOURCE_NO_SPACE, _:
            return "has run out of disk space"
        case FailureCode.FREEZE_TOO_LONG, [int(limit_ms)]:
            return format_duration(limit_ms)
        case FailureCode.BEFORE_FAILED, [int(code)]:
            return f"exit code {code}"
        case FailureCode.REPOSITORY_GONE, _:
            return "has been replaced by another one" if detail else "is no longer at its address"
        case FailureCode.NOT_ARCHIVED | FailureCode.NOT_UPLOADED, [int(at_ms)]:
            return f"; the nearest earlier one is {format_time(at_ms)}"
        case FailureCode.NEEDS_UPGRADE, [int(old), int(new), int(size)]:
            return (
                f"the data ({format_size(size)}) is from PostgreSQL {old}, and the image has {new}"
            )
        case FailureCode.OLDER_IMAGE, [int(old), int(new)]:
            return f"the data is from PostgreSQL {old}, and the image has {new}"
        case FailureCode.BAD_ARCHIVE, []:
            return "it is truncated"
        case FailureCode.TARGET_UNFIT, _:
            return _UNFIT.get(detail, f"cannot run the tasks ({detail})")
        case _:
            return detail
