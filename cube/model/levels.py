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
from msgspec.structs import replace

from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.dns import DNS_SECRET
from cube.model.encoding.content import default_of
from cube.model.errors import DataTooOld, TooOld
from cube.model.images.platforms import architecture_of
from cube.model.job import (
    OLD_MOUNTS_MAX,
    PLAIN_JOB_BYTES_MAX,
    SHUTDOWN_DELAY_MS,
    UNMASKED_PATHS,
    Constraint,
    DriverName,
    EndpointMode,
    GroupSpec,
    JobSpec,
    PortSpec,
)
from cube.model.network.ingress import OLD_PROXY_CHECK, PROXY_CHECK, is_wildcard
from cube.model.restarts import AnnounceRestart
from cube.model.security.apps import ANY_PORTS, ChangeApp
from cube.model.storage.copies import inner_paths
from cube.model.storage.stored_values import CERT
from cube.model.units import listed

LEVEL = 6  # the highest feature level that this release supports
# The oldest release that can be upgraded to this one, and its level.
OLDEST_RELEASE = "0.3.0"
OLDEST_LEVEL = 4
# The level that introduced each `Struct`, `Struct.field` or `Enumeration.MEMBER` after OLDEST_LEVEL.
SINCE: dict[str, int] = {
    "AddressLease": 5,
    "AddressReport": 5,
    "AdoptVolume": 5,
    "AdvanceVolumeOperation.is_swap": 5,
    "AnnounceShutdown": 5,
    "ApplyPlan.pulls": 5,
    "BasicAuth": 5,
    "Checkout": 6,
    "ClosedPort": 6,
    "Database": 5,
    "Deployment.resumes": 6,
    "DeploymentStep.resumes": 6,
    "DnsError": 5,
    "DnsFailure": 5,
    "DnsName": 5,
    "DnsReport": 5,
    "DnsSettings": 5,
    "Destination": 5,
    "DockerOptions.metadata": 5,
    "DockerOptions.platform": 5,
    "DockerOptions.volumes": 5,
    "EndpointMode": 5,
    "Enrolled": 5,
    "Failover.is_lossless": 5,
    "FailureCode.BAD_ARCHIVE": 5,
    "FailureCode.DATA_OUTSIDE": 5,
    "FailureCode.NOT_ARCHIVED": 5,
    "FailureCode.NOT_POSTGRES": 5,
    "FailureCode.NOT_STARTING": 5,
    "FailureCode.NOT_UPLOADED": 5,
    "FailureCode.OTHER_DATABASE": 5,
    "FailureCode.POSTGRES_TOO_OLD": 5,
    "FailureCode.RECOVERY": 5,
    "FailureCode.REPLICATION": 5,
    "FailureCode.UNSAFE_SETTING": 5,
    "FailureCode.UPLOAD_BROKEN": 5,
    "FailureCode.WAL_GAP": 5,
    "FailureCode.WAL_STALLED": 5,
    "Finding.is_expected": 5,
    "Finding.is_outage": 5,
    "Finding.since_ms": 5,
    "FindingCode.DNS_FAILED": 5,
    "FindingCode.DNS_FOREIGN": 5,
    "FindingCode.ENGINE_DOWN": 5,
    "FindingCode.FLOATING_ADDRESS": 5,
    "FindingCode.OUT_OF_MEMORY": 5,
    "FindingCode.ROLLOUT_PAUSED": 6,
    "FindingCode.RUN_STUCK": 5,
    "FindingCode.SITE_AT_RISK": 5,
    "FindingCode.SITE_DOWN": 5,
    "FindingCode.SITE_FAILING": 6,
    "FindingCode.SITE_ON_ONE_NODE": 5,
    "FindingCode.TASKS_DOWN": 5,
    "Forgotten": 5,
    "GroupSpec.disposable": 5,
    "GroupSpec.endpoint_mode": 5,
    "GroupSpec.ingress_h2c": 5,
    "GroupSpec.ingress_sticky_cookie": 5,
    "GroupSpec.time_limit_ms": 5,
    "Hindrance": 5,
    "IngressSettings.address": 5,
    "IngressSettings.dns": 5,
    "IngressSettings.dashboard_site": 5,
    "Job.forgotten": 5,
    "JobSpec.confidential": 5,
    "JobVersion.checkout": 6,
    "JobVersion.is_rollback": 6,
    "JobVersion.platforms": 5,
    "JoinTokenRecord.awaited": 5,
    "KeptAddress": 5,
    "LeaseAddress": 5,
    "LockOut": 6,
    "Lookup": 5,
    "Middleware.allow": 5,
    "Middleware.basic_auth": 5,
    "MountType.FILES": 5,
    "MountedVolumes": 6,
    "NextImage": 5,
    "Node.dns_until_ms": 5,
    "Node.engine_down_at_ms": 5,
    "Node.shutdown": 5,
    "NodeFacts.floating": 5,
    "NodeFacts.local": 5,
    "NodeFacts.public": 5,
    "NodeFacts.sites": 6,
    "NoteTokenUse": 5,
    "NoteTxtRecords": 5,
    "OneOff.standby_volume": 5,
    "OperationKind.IMPORT": 5,
    "OperationKind.UNDO": 5,
    "PathReport.mtus": 5,
    "PlannedPull": 5,
    "PortSpec.any_host": 5,
    "RecordLookups": 5,
    "Record": 5,
    "RecordArchive": 5,
    "RecordDnsNames": 5,
    "RecordStandbyRound.deleted": 5,
    "RecordStandbyRound.image_differs": 5,
    "RecordStandbyRound.missing_image": 5,
    "RecordStream": 5,
    "RecordType": 5,
    "ReleaseCommits": 5,
    "ReportImage": 5,
    "ReportVolumes": 5,
    "ReportVolumes.mounted": 6,
    "Resources.assumed_cpu_milli": 5,
    "Resources.assumed_memory_bytes": 5,
    "SeenVolume": 5,
    "SeenVolume.identity": 6,
    "SetAsideCopy.is_reusable": 5,
    "SetAsideCopy.is_unexamined": 5,
    "SetAsideCopy.lost": 5,
    "SetAsideCopy.series": 5,
    "Shutdown": 5,
    "SiteCertificate.by_dns": 5,
    "SiteCertificate.txt_values": 5,
    "SiteReport": 6,
    "Snapshot.address_lease": 5,
    "Snapshot.dns_names": 5,
    "Snapshot.kept_addresses": 5,
    "Snapshot.lookups": 5,
    "Standby.image_differs": 5,
    "Standby.missing_image": 5,
    "Standby.stream": 5,
    "StandbyCopy.in_sync": 5,
    "StartOneOff.time_limit_ms": 5,
    "StartStandbyTask": 5,
    "StartVolumeOperation.until_ms": 5,
    "StoreVersion.is_confidential": 5,
    "Stored.is_confidential": 5,
    "Stream": 5,
    "StreamStep": 5,
    "SubmitJob.checkout": 6,
    "SubmitJob.platforms": 5,
    "TakeOverRecords": 5,
    "Task.closed_port": 6,
    "Task.has_lost_health": 5,
    "Task.is_standby": 5,
    "Task.listening": 5,
    "Task.next_image": 5,
    "TaskReport.closed_port": 6,
    "TaskReport.listening": 5,
    "TaskReport.stopped_for_ms": 5,
    "TokenRecord.made_by": 5,
    "TokenRecord.used_at_ms": 5,
    "TokenRole.METRICS": 5,
    "UpdatePolicy.is_adaptive": 5,
    "Volume.is_dropped": 6,
    "Volume.target": 5,
    "Volume.unmounted_in": 6,
    "VolumeData.archive_failure": 5,
    "VolumeData.contents": 5,
    "VolumeData.contents_at_ms": 6,
    "VolumeData.emptied_at_ms": 6,
    "VolumeData.identity": 6,
    "VolumeData.is_replicated": 5,
    "VolumeData.is_suspicious": 6,
    "VolumeData.is_unchanged": 5,
    "VolumeData.lineage": 5,
    "VolumeData.may_be_empty": 5,
    "VolumeData.missing_since_ms": 5,
    "VolumeOperation.is_lossless": 5,
    "VolumeOptions.is_postgres": 5,
    "VolumeSettings.is_read_only": 5,
    "Wildcard": 5,
    "WrittenVolume": 5,
}
GIVE_UP_LEVEL = SINCE["TaskReport.stopped_for_ms"]  # from then on, nodes may report `lost`
# From then on, tokens record their use and their creator, expired ones are deleted, removal stops
# their one-offs, and an application may back up its volumes but not claim imported ones.
TOKENS_LEVEL = SINCE["NoteTokenUse"]
DRAIN_LEVEL = 5  # from then on, all nodes wait for requests, and keep a last replica in service
LARGE_JOBS_LEVEL = 5  # from then on, jobs may have more variables, and their entries be compressed
_OLD_ENV_MAX, _OLD_ENV_BYTES_MAX = 512, 64 * 1024
BUNDLES_LEVEL = SINCE["MountType.FILES"]
CHECKOUT_LEVEL = SINCE["Checkout"]
LOCK_OUT_LEVEL = SINCE["LockOut"]
LISTENING_LEVEL = SINCE["Task.listening"]
ACCESS_LEVEL = SINCE["Middleware.allow"]  # also for logins, h2c and sticky sessions
PLATFORMS_LEVEL = SINCE["SubmitJob.platforms"]
UNMASKED_LEVEL = 5  # from then on, all nodes understand `systempaths=unconfined`
LOOPBACK_LEVEL = 5  # from then on, a published port may be limited to a loopback address
MOUNT_POINTS_LEVEL = 5  # from then on, all nodes create mount points in read-only volumes
TIME_ZONE_LEVEL = 5  # from then on, applications may mount the host's time zone without a grant
WILDCARDS_LEVEL = 5  # from then on, sites and their certificates may have wildcard names
BALANCERS_LEVEL = 5  # from then on, all proxies listen on FORWARDED_PORT
# Below this level, the API drops the marks on confidential values instead of rejecting a deploy.
NAMES_LEVEL = 6  # from then on, an anonymous volume's name is claimed like any other
CONFIDENTIAL_LEVEL = SINCE["JobSpec.confidential"]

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
                is_new = name in since or type(inner).__name__ in since
                if is_new and inner == default_of(field):
                    continue
                if name in since:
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
    if isinstance(body, ChangeApp) and ANY_PORTS in body.names:
        wanted = above.get("PortSpec.any_host", wanted)
    if isinstance(body, c.StoreVersion | c.RemoveStored) and body.name == DNS_SECRET:
        wanted = above.get("IngressSettings.dns", wanted)
    groups = body.spec.groups.values() if isinstance(body, c.SubmitJob) else ()
    if state.level < UNMASKED_LEVEL and any(
        UNMASKED_PATHS in g.docker.security_opt for g in groups
    ):
        wanted = max(wanted, UNMASKED_LEVEL)
    if state.level < LOOPBACK_LEVEL and any(
        port.publish and port.address for g in groups for port in g.ports.values()
    ):
        wanted = max(wanted, LOOPBACK_LEVEL)  # an older node would open it to everyone
    names = [site for group in groups for site in group.ingress]
    if isinstance(body, c.StoreVersion):
        names.append(body.name.removeprefix(CERT))
    if state.level < WILDCARDS_LEVEL and any(map(is_wildcard, names)):
        wanted = max(wanted, WILDCARDS_LEVEL)
    if isinstance(body, c.SubmitJob) and state.level < LARGE_JOBS_LEVEL and _is_large(body.spec):
        wanted = max(wanted, LARGE_JOBS_LEVEL)
    if isinstance(body, c.SubmitJob) and state.level < MOUNT_POINTS_LEVEL:
        known = state.job_named(body.spec.name)
        if _mount_points(body.spec) - (_mount_points(known.spec) if known else set()):
            wanted = max(wanted, MOUNT_POINTS_LEVEL)
    return _refusal(state, wanted) if wanted else body


def _mount_points(spec: JobSpec) -> set[tuple[str, str]]:
    """Return the volume and target of each mount point that a node may have to create."""
    return {
        (outer.source, inner.target)
        for group in spec.groups.values()
        for outer in group.mounts
        for inner in inner_paths(outer, group.mounts)
    }


def _is_large(spec: JobSpec) -> bool:
    """Return True if 0.3.0 would reject the job for its size, its variables or its mounts."""
    for group in spec.groups.values():
        if len(group.mounts) > OLD_MOUNTS_MAX:
            return True
        texts = (name + value for name, value in group.env.items() if isinstance(value, str))
        hooks = (*group.docker.post_start, *group.docker.pre_stop)
        count = max([len(group.env) + len(group.env_services), *(len(one.env) for one in hooks)])
        if count > _OLD_ENV_MAX or len("".join(texts).encode()) > _OLD_ENV_BYTES_MAX:
            return True
    return len(msgspec.json.encode(spec)) > PLAIN_JOB_BYTES_MAX


def spec_for_level(spec: JobSpec, level: int) -> JobSpec:
    """Return the spec as the level expresses it, so that a deploy during an upgrade is not refused.

    Below level 5, assumed resources are reserved, and the default `min_healthy` applies in full.
    Containers with ports get a shutdown delay, because older nodes do not wait for requests.
    `host = "any"` is dropped, because it is implied, and so are the marks on confidential values.
    Every name resolves to a virtual address. A loopback port is open only where its tasks run.
    A platform is a constraint on the node's architecture. A single task needs no sticky cookie.
    The proxy's check only connects, because older nodes do not configure its path.
    """
    if level >= SINCE["Resources.assumed_cpu_milli"]:
        return spec
    groups = {
        name: replace(
            _old_platform(group),
            resources=group.resources.expected,
            update=replace(group.update, is_adaptive=False),
            shutdown_delay_ms=group.shutdown_delay_ms or _old_shutdown_delay_ms(group),
            endpoint_mode=EndpointMode.AUTO,
            checks=tuple(OLD_PROXY_CHECK if one == PROXY_CHECK else one for one in group.checks),
            ingress_sticky_cookie=group.ingress_sticky_cookie if group.is_replicated else "",
            ports={key: _old_port(port) for key, port in group.ports.items()},
        )
        for name, group in spec.groups.items()
    }
    return replace(spec, groups=groups, confidential=())


def _old_platform(group: GroupSpec) -> GroupSpec:
    if not group.docker.platform:
        return group
    constraint = Constraint("node.arch", value=architecture_of(group.docker.platform))
    placement = replace(group.placement, constraints=(*group.placement.constraints, constraint))
    return replace(group, docker=replace(group.docker, platform=""), placement=placement)


def _old_port(port: PortSpec) -> PortSpec:
    if port.publish and port.address:
        port = replace(port, host=port.publish, publish=0)
    return replace(port, any_host=False)


def _old_shutdown_delay_ms(group: GroupSpec) -> int:
    has_port = group.ports or group.ingress_image_port
    return SHUTDOWN_DELAY_MS if has_port and group.driver is DriverName.DOCKER else 0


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
    return replace(value, **changed) if changed else value


def _refusal(state: ClusterState, wanted: int) -> str:
    older = behind(state, wanted)
    if older:
        return (
            f"{listed(older, NAMES_SHOWN_MAX)} {'runs' if len(older) == 1 else 'run'} an older version of "
            "Cube that does not support this; upgrade all nodes first"
        )
    if state.settings.hold_level:
        return (
            "new features are disabled to allow a downgrade; run `cube cluster settings level=auto`"
        )
    return (
        "the nodes were upgraded a few minutes ago and can still be downgraded, so this is not "
        "available yet; try again later"
    )


def behind(state: ClusterState, level: int) -> list[str]:
    """Return the names of the nodes that do not support `level`, including those that are down."""
    return sorted(node.name for node in state.nodes.values() if node.facts.level < level)


def check_level(level: int) -> None:
    """Raise TooOld or DataTooOld unless this release supports a cluster at this feature level."""
    if level > LEVEL:
        raise TooOld(
            f"this version of Cube is too old for its cluster, which uses level {level}; this one "
            f"supports up to level {LEVEL}"
        )
    if level < OLDEST_LEVEL:
        raise DataTooOld(
            f"the data is in a format from before Cube {OLDEST_RELEASE} (level {level}); run this "
            f"command with {OLDEST_RELEASE} first, and then upgrade"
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
