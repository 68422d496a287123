"""Plan how `max_loss` protects each part of a project: streamed, copied, or not at all.

A PostgreSQL server is *streamed*. All other data is *copied* in rounds, and is *joined* into one
volume set, so that its copy shows one instant. A server that shares its part with such data is in
that set too. cube.data.protection.set_plans applies this plan to the sets that exist.

The state machine uses these rules, so changing them requires a new feature level.
"""

import enum
from collections.abc import Sequence

import msgspec

from cube.data.specs.databases import likely_databases, servers_of, stream_obstacle
from cube.data.specs.quorums import replicating_groups
from cube.model.cluster import ClusterState, Job
from cube.model.derived import once_per_object
from cube.model.job import JobSpec
from cube.model.storage.volumes import Volume, shared_by, volumes_of

MAX_LOSS_MS_MIN = 30_000
MAX_LOSS_MS_MAX = 7 * 24 * 3_600_000


class Exemption(enum.Enum):
    """The reason why a part of a project is not covered by the job's own `max_loss`."""

    OWN_OPTIONS = enum.auto()
    DISPOSABLE = enum.auto()
    EVERYWHERE = enum.auto()
    PEERS = enum.auto()  # peers run on several hosts, and each keeps its own data


class Part(msgspec.Struct, frozen=True, kw_only=True):
    """Groups that share volumes or a network, and are therefore protected in the same way.

    `groups` and `volumes` are sorted, and the latter includes host directories. `max_loss_ms` is 0
    if the part gets no standby. With an `exemption`, it can only come from the volumes' options.
    """

    groups: tuple[str, ...]
    volumes: tuple[str, ...]
    max_loss_ms: int
    exemption: Exemption | None


@once_per_object
def plan(spec: JobSpec) -> list[Part]:
    """Divide the job into its parts."""
    linked: list[tuple[set[str], set[str]]] = []
    for name, group in spec.groups.items():
        volumes = set(volumes_of(group))
        groups = {name, group.partner} & spec.groups.keys()
        for other_volumes, other_groups in linked.copy():
            if other_volumes & volumes or other_groups & groups:
                linked.remove((other_volumes, other_groups))
                volumes |= other_volumes
                groups |= other_groups
        linked.append((volumes, groups))
    return [_plan_part(spec, sorted(groups), sorted(volumes)) for volumes, groups in linked]


def _plan_part(spec: JobSpec, groups: Sequence[str], volumes: Sequence[str]) -> Part:
    exemption = _exemption(spec, groups)
    default_ms = 0 if exemption else spec.max_loss_ms
    # A volume's None inherits the default, and 0 means off. A part without volumes inherits it too.
    own_limits_ms = [own_max_loss_ms(spec, name) for name in volumes] or [None]
    limits_ms = [default_ms if own_ms is None else own_ms for own_ms in own_limits_ms]
    max_loss_ms = min(filter(None, limits_ms), default=0)
    is_covered = 0 < max_loss_ms <= spec.max_loss_ms
    if exemption is None and not is_covered:
        exemption = Exemption.OWN_OPTIONS
    return Part(
        groups=tuple(groups), volumes=tuple(volumes), max_loss_ms=max_loss_ms, exemption=exemption
    )


def own_max_loss_ms(spec: JobSpec, volume: str) -> int | None:
    return spec.volumes[volume].max_loss_ms if volume in spec.volumes else None


def _exemption(spec: JobSpec, names: Sequence[str]) -> Exemption | None:
    groups = [spec.groups[name] for name in names]
    if all(spec.is_everywhere(group) for group in groups):
        return Exemption.EVERYWHERE
    if all(group.disposable for group in groups):
        return Exemption.DISPOSABLE
    if any(map(shared_by, groups)):
        return None  # tasks that share a volume are on one host, and cannot protect each other
    has_replicas = any(group.is_replicated for group in groups)
    return Exemption.PEERS if has_replicas or replicating_groups(spec) & set(names) else None


@once_per_object
def parts_of(spec: JobSpec) -> dict[str, Part]:
    """Return the part to which each group belongs, or nothing if the job has no `max_loss`."""
    return {name: part for part in plan(spec) for name in part.groups} if spec.has_max_loss else {}


@once_per_object
def parts_by_volume(spec: JobSpec) -> dict[str, Part]:
    return {name: part for part in plan(spec) for name in part.volumes} if spec.has_max_loss else {}


def database_of(job: Job, group: str) -> str:
    """Return the volume in which the group seems to run PostgreSQL, or ""."""
    found = job.databases.get(group)
    if found and found.is_anonymous:
        return found.volume
    volumes = [found.volume] if found else likely_databases(job.spec.groups[group])
    return volumes[0] if volumes and group in servers_of(job.spec, volumes[0]) else ""


def streamed_volume(job: Job, group: str) -> str:
    """Return the volume of the group's database if that is to be streamed, or ""."""
    part = parts_of(job.spec).get(group)
    if part is None or not part.max_loss_ms or not (volume := database_of(job, group)):
        return ""
    is_refused = group in job.databases and job.databases[group].refusal
    return "" if is_refused or stream_obstacle(job.spec, group, volume) else volume


def asks_for_stream(job: Job | None, name: str) -> bool:
    """Return True if the job runs a database in the volume, and wants it streamed."""
    return job is not None and any(
        streamed_volume(job, group) == name for group in parts_of(job.spec)
    )


def is_copied(job: Job, part: Part) -> bool:
    """Return True if the part is protected, and does not consist only of streamed databases."""
    streamed = {streamed_volume(job, group) for group in part.groups} - {""}
    return bool(part.max_loss_ms) and not (streamed and streamed.issuperset(part.volumes))


def is_joined(job: Job, group: str) -> bool:
    """Return True if whatever the group stores belongs to the project's one volume set."""
    part = parts_of(job.spec).get(group)
    return part is not None and not part.exemption and is_copied(job, part)


def stores_joined_data(state: ClusterState, job: Job, group: str) -> bool:
    """Return True if the group, or one whose network it shares, is known to have joined data."""
    if not is_joined(job, group):
        return False
    part = parts_of(job.spec)[group]
    records = state.volumes.get(job.id, {}).values()
    return bool(part.volumes) or any(
        record.is_anonymous and record.group in part.groups for record in records
    )


def is_joined_volume(job: Job, record: Volume) -> bool:
    """Return True if the volume holds joined data and the job's newest version mounts it."""
    if not is_joined(job, record.group):
        return False
    group = job.spec.groups[record.group]
    is_surplus = record.slot >= max(group.count, 1)
    return not is_surplus and (record.is_anonymous or record.name in volumes_of(group))
