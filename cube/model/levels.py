"""Feature levels, which limit a cluster to the commands and fields that all its nodes support.

A release that extends the log or the state, or changes how an entry is applied, must increment
LEVEL, list its additions in SINCE, and check `draft.level` before using a new rule.

The cluster's level is part of the replicated state. It rises once every node reports support for
the next level, and never falls. The log therefore never holds an entry that some node cannot apply
or would apply differently. Until the level rises, every node can be downgraded.
"""

from __future__ import annotations

import enum
import functools
from collections.abc import Container, Iterable, Iterator, Mapping
from typing import Any

import msgspec

from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.encoding.content import default_of
from cube.model.restarts import AnnounceRestart
from cube.model.storage.repository import BACKUP_SECRETS
from cube.model.units import listed

LEVEL = 4  # the highest feature level that this release supports
# From this feature level on, RemoveNode waits for tasks with leases and keeps the records of
# completed batch work. If mass-failure protection prevents a node from being marked as down, the
# state also records when that protection began.
CAREFUL_REMOVAL = 2
# From this level on, volume records outlive their node and job, and stored values record whether
# they were set manually.
KEPT_DATA = 3
# From this level on, the state machine checks ownership of application names, site host names and
# the proxy's job.
OWNERSHIP = 4
# From this level on, the secrets of the backup repository can be stored.
BACKUPS = 4
# From this level on, volume records say whether a purge must keep the volume.
PURGE = 4
# From this level on, the nodes of a large cluster send heartbeats less often.
STRETCHED_HEARTBEATS = 4
# A node that supports this level keeps its failed attempts, whatever the cluster's level is.
KEPT_FAILURES = 4
# The level that introduced each `Struct`, `Struct.field` or `Enumeration.MEMBER`. The default is 1.
SINCE: dict[str, int] = {
    "ApplyPlan.seen_index": 2,
    "JobVersion.approved": 4,
    "DockerOptions.new_privileges": 4,
    "DockerOptions.post_start": 4,
    "DockerOptions.pre_stop": 4,
    "GroupSpec.depends_on_started": 4,
    "Hook": 4,
    "Autoscale": 4,
    "AutoscaleGroup": 4,
    "GroupSpec.autoscale": 4,
    "Job.scaling": 4,
    "ScaleDecision": 4,
    "ScaleReason": 4,
    "Firewall": 4,
    "GroupSpec.ingress_image_port": 4,
    "GroupSpec.ingress_tls": 4,
    "GroupSpec.middlewares": 4,
    "Middleware": 4,
    "Task.image_port": 4,
    "TaskReport.image_port": 4,
    "GroupSpec.links": 4,
    "GroupSpec.network_aliases": 4,
    "GroupSpec.templates": 4,
    "IngressSettings.trusted_proxies": 4,
    "Mesh.path": 4,
    "Mesh.unbound": 4,
    "MountSpec.copy_to": 3,
    "MountSpec.fs_type": 4,
    "MountSpec.no_copy": 4,
    "MountSpec.options": 4,
    "MountSpec.options_secret": 4,
    "MountSpec.subpath": 4,
    "MountType.FILESYSTEM": 4,
    "Job.one_off": 4,
    "OneOff": 4,
    "StartOneOff": 4,
    "Task.one_off": 4,
    "PathReport": 4,
    "PortSpec.count": 4,
    "GroupSpec.internal": 4,
    "PurgeJob": 4,
    "JobSpec.external": 4,
    "Volume.is_external": 4,
    "RelocateVolume": 3,
    "RevokeTokens": 4,
    "RemoveNode.compromised": 4,
    "BeginCaRotation.compromised": 4,
    "CaRotation.compromised": 4,
    "TrustState.is_rotation_due": 4,
    "SiteCertificate.thefts": 4,
    "StoredVersion.is_exposed": 4,
    "StoredVersion.origin": 3,
    "Volume.lost_with": 3,
    "App": 4,
    "ChangeApp": 4,
    "Snapshot.apps": 4,
    "CreateToken.app": 4,
    "RejectReason.FORBIDDEN": 4,
    "TokenRecord.app": 4,
    "AddNotifyTarget": 4,
    "Finding": 4,
    "FindingCode": 4,
    "Notice": 4,
    "Notifications": 4,
    "NotifyTarget": 4,
    "RecordDelivery": 4,
    "RecordFindings": 4,
    "RemoveNotifyTarget": 4,
    "SendError": 4,
    "SendFailure": 4,
    "Snapshot.notifications": 4,
    "AcknowledgeFailover": 4,
    "AssignStandby": 4,
    "DiscardedCopy": 4,
    "EndStandby": 4,
    "Failover": 4,
    "FenceFailover": 4,
    "RecordStandbyRound": 4,
    "Standby": 4,
    "StandbyCopy": 4,
    "AdvanceVolumeOperation": 4,
    "BackupRecord": 4,
    "ChangeSettings.volumes": 4,
    "ClusterSettings.volumes": 4,
    "CheckStage": 4,
    "ClaimRepository": 4,
    "FailureCode": 4,
    "RecordNewRepository": 4,
    "RecordRepositoryCheck": 4,
    "RepositoryCheck": 4,
    "RepositoryClaim": 4,
    "ForgetVolumeCopy": 4,
    "JobSpec.volumes": 4,
    "OperationKind": 4,
    "OperationStep": 4,
    "SetAsideCopy": 4,
    "Snapshot.storage": 4,
    "StartVolumeOperation": 4,
    "Storage": 4,
    "VolumeData": 4,
    "VolumeFailure": 4,
    "VolumeOperation": 4,
    "VolumeOptions": 4,
    "VolumeSettings": 4,
}

# Commands that nodes send automatically. Until the level rises, their new fields are stripped
# instead of causing a rejection. A rejection would stop all task placement. It would also prevent a
# node from registering, so the level could never rise.
AUTOMATIC_COMMANDS = (
    c.RegisterNode,
    AnnounceRestart,
    c.ReportTasks,
    c.NoteExec,
    c.ApplyPlan,
    c.SetNodeStatus,
    c.CorrectTime,
    c.AdvanceCertificate,
)

# How long all nodes must have supported a level before the cluster moves to it. After that, nodes
# cannot be downgraded.
SETTLED_MS = 600_000
NAMES_SHOWN_MAX = 5

_fields = functools.cache(msgspec.structs.fields)


def features_used(value: object, since: Mapping[str, int]) -> Iterator[str]:
    """Recursively yield the names in `since` that the value uses.

    Fields with their default value do not count as used.
    """
    match value:
        case msgspec.Struct():
            kind = type(value)
            if kind.__name__ in since:
                yield kind.__name__
            for field in _fields(kind):
                inner = getattr(value, field.name)
                name = f"{kind.__name__}.{field.name}"
                if name in since and inner != default_of(field):
                    yield name
                yield from features_used(inner, since)
        case enum.Enum():
            name = f"{type(value).__name__}.{value.name}"
            if name in since:
                yield name
        case tuple() | list():
            for inner in value:
                yield from features_used(inner, since)
        case dict():
            for inner in value.values():
                yield from features_used(inner, since)
        case _:
            return


def usable(
    state: ClusterState, body: c.Body, since: Mapping[str, int] | None = None
) -> c.Body | str:
    """Return the command adapted to the cluster's level, or a message explaining its rejection.

    `since` defaults to this release's SINCE.
    """
    above = {
        name: level
        for name, level in (SINCE if since is None else since).items()
        if level > state.level
    }
    is_first = isinstance(body, c.InitCluster)  # a new cluster has no older release to downgrade to
    if not above or is_first:
        return body
    if isinstance(body, AUTOMATIC_COMMANDS):
        body = _without(body, above)
    wanted = max((above[name] for name in features_used(body, above)), default=0)
    if isinstance(body, c.StoreVersion) and body.name in BACKUP_SECRETS and state.level < BACKUPS:
        wanted = max(wanted, BACKUPS)
    return _refusal(state, wanted) if wanted else body


def _without(value: Any, above: Container[str]) -> Any:
    """Return the value with the fields named in `above` reset to their defaults."""
    if isinstance(value, tuple):
        return tuple(_without(inner, above) for inner in value)
    if not isinstance(value, msgspec.Struct):
        return value
    changed = {}
    for field in _fields(type(value)):
        inner = getattr(value, field.name)
        is_above = f"{type(value).__name__}.{field.name}" in above
        new_value = default_of(field) if is_above else _without(inner, above)
        if new_value != inner:
            changed[field.name] = new_value
    return msgspec.structs.replace(value, **changed) if changed else value


def _refusal(state: ClusterState, wanted: int) -> str:
    older = behind(state, wanted)
    if older:
        return (
            f"{listed(older, NAMES_SHOWN_MAX)} {'runs' if len(older) == 1 else 'run'} an older version of "
            "Cube without this; upgrade all nodes first"
        )
    if state.settings.hold_level:
        return "the cluster uses only what its older version knew, until `cube cluster settings level=auto`"
    return (
        "the nodes were upgraded a few minutes ago, and can still go back to an older version, "
        "without this; try again later"
    )


def behind(state: ClusterState, level: int) -> list[str]:
    """Return the names of the nodes that do not support `level`, including those that are down."""
    return sorted(node.name for node in state.nodes.values() if node.facts.level < level)


def too_old(level: int, known: int = LEVEL) -> str:
    """Return the error message for a Cube release that is too old for the cluster's feature level."""
    return (
        f"this version of Cube is too old for its cluster, which uses level {level}; this one knows "
        f"{known}"
    )


def versions(node_versions: Iterable[tuple[str, str]]) -> str:
    """Return a warning if the nodes run different Cube versions, or "" if they do not.

    `node_versions` holds (node name, version) pairs.
    """
    by_version: dict[str, list[str]] = {}
    for name, version in node_versions:
        by_version.setdefault(version, []).append(name)
    if len(by_version) < 2:
        return ""
    groups = sorted(by_version.items(), key=lambda item: (-len(item[1]), item[0]))
    runs = ", ".join(
        f"{listed(sorted(names), NAMES_SHOWN_MAX)} {'runs' if len(names) == 1 else 'run'} {version}"
        for version, names in groups
    )
    return f"nodes run different versions: {runs}"
