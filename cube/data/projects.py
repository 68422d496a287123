"""Decide how a job's own `max_loss` protects each part of the project.

A PostgreSQL server gets a streaming standby. All other data is *joined* into one volume set, so that
it is copied at one instant. Nothing is written into the spec, because some of the answers depend on
what the nodes find (see Job.databases).

The state machine uses these rules, so changing them requires a new feature level.
"""

from __future__ import annotations

import enum

import msgspec
from msgspec.structs import replace

from cube.data.peers import QUORUM_MIN, evident_quorums, families_of, numbered_alike
from cube.data.standby_rules import (
    POSTGRES_FAILOVER_AFTER_MS,
    DeclaredSet,
    database_problem,
    declared_sets,
    interval_for_ms,
    is_database_path,
)
from cube.model.cluster import ClusterState, Job
from cube.model.derived import once_per_object
from cube.model.job import JobSpec, VolumeOptions
from cube.model.storage.anonymous import clean_path
from cube.model.storage.standbys import INTERVAL_MS_MIN
from cube.model.storage.volumes import Volume, shared_by, volumes_of

FAILOVER_AFTER_MS = 30_000
_DEFAULTS = VolumeOptions()


class Exemption(enum.Enum):
    """The reason why a part of a project is not covered by the job's `max_loss`."""

    OWN_OPTIONS = enum.auto()
    DISPOSABLE = enum.auto()
    EVERYWHERE = enum.auto()
    PEERS = enum.auto()  # peers run on several hosts, and each keeps its own data


class Part(msgspec.Struct, frozen=True, kw_only=True):
    """Groups that share volumes or a network, and are therefore protected in the same way.

    `database` is the volume that is mounted where PostgreSQL keeps its data, or "". `may_stream` is
    True if nothing in the spec rules out a streaming standby.
    """

    declared: DeclaredSet
    exemption: Exemption | None
    database: str
    may_stream: bool


@once_per_object
def parts_of(spec: JobSpec) -> dict[str, Part]:
    """Return the part to which each group belongs, or nothing if the job has no `max_loss`."""
    if not spec.max_loss_ms:
        return {}
    in_quorum = _quorum_members(spec)
    parts: dict[str, Part] = {}
    for declared in declared_sets(spec):
        database = _likely_database(spec, declared)
        problem = database_problem(spec, declared, database or min(declared.volumes, default=""))
        part = Part(
            declared=declared,
            exemption=_exemption(spec, declared, in_quorum),
            database=database,
            may_stream=problem is None and not declared.requested,
        )
        parts |= dict.fromkeys(declared.groups, part)
    return parts


def distinct_parts(spec: JobSpec) -> list[Part]:
    return [part for name, part in parts_of(spec).items() if name == part.declared.groups[0]]


def _quorum_members(spec: JobSpec) -> set[str]:
    members: set[str] = set()
    for family in set(families_of(spec).values()):
        members.update(*evident_quorums(spec, sorted(family.declared)))
        # Groups that declare no storage may keep data in the image's VOLUME, but they could also be
        # an application's workers. They count only if they form a numbered series.
        alike = numbered_alike(set(family.names) - family.declared)
        members.update(*(series for series in alike if len(series) >= QUORUM_MIN))
    return members


def _likely_database(spec: JobSpec, declared: DeclaredSet) -> str:
    for group in (spec.groups[name] for name in declared.groups):
        for mount in group.mounts:
            if mount.is_sticky and is_database_path(group, clean_path(mount.target)):
                return mount.source
    return ""


def _exemption(spec: JobSpec, declared: DeclaredSet, in_quorum: set[str]) -> Exemption | None:
    groups = [spec.groups[name] for name in declared.groups]
    if all(spec.is_everywhere(group) for group in groups):
        return Exemption.EVERYWHERE
    if all(group.disposable for group in groups):
        return Exemption.DISPOSABLE
    if declared.databases or _accepts_more_loss(spec, declared):
        return Exemption.OWN_OPTIONS
    has_peers = any(one.is_replicated for one in groups) or in_quorum.intersection(declared.groups)
    # Tasks that share a volume are on one host, and cannot protect each other.
    return Exemption.PEERS if has_peers and not any(map(shared_by, groups)) else None


def _accepts_more_loss(spec: JobSpec, declared: DeclaredSet) -> bool:
    if declared.automatic:
        return all(one.max_loss_ms > spec.max_loss_ms for one in declared.automatic.values())
    interval_ms = declared.interval_ms(INTERVAL_MS_MIN)
    return bool(declared.volumes) and not 0 < interval_ms <= spec.max_loss_ms


def streamed_volume(job: Job, group: str) -> str:
    """Return the group's volume that gets a streaming standby from the job's `max_loss`, or ""."""
    part = parts_of(job.spec).get(group)
    if part is None or part.exemption or not part.may_stream:
        return ""
    if (found := job.databases.get(group)) is None:
        return part.database
    return "" if found.refusal else found.volume


def is_joined(job: Job, group: str) -> bool:
    """Return True if whatever the group stores belongs to the project's one volume set."""
    part = parts_of(job.spec).get(group)
    return part is not None and not part.exemption and not streamed_volume(job, group)


def stores_joined_data(state: ClusterState, job: Job, group: str) -> bool:
    """Return True if the group, or one whose network it shares, is known to have joined data."""
    if not is_joined(job, group):
        return False
    declared = parts_of(job.spec)[group].declared
    records = state.volumes.get(job.id, {}).values()
    return bool(declared.volumes) or any(
        record.target and record.group in declared.groups for record in records
    )


def is_joined_volume(job: Job, record: Volume) -> bool:
    """Return True if the volume holds joined data and the job's newest version mounts it."""
    if not is_joined(job, record.group):
        return False
    group = job.spec.groups[record.group]
    is_surplus = record.slot >= max(group.count, 1)
    return not is_surplus and (bool(record.target) or record.name in volumes_of(group))


def asks_for_stream(job: Job | None, name: str) -> bool:
    """Return True if the job requests a streaming standby for the volume.

    A job can mount the volume without requesting a standby.
    """
    return job is not None and (
        job.spec.volumes.get(name, _DEFAULTS).is_postgres
        or any(streamed_volume(job, group) == name for group in parts_of(job.spec))
    )


def effective_options(job: Job, group: str, name: str) -> VolumeOptions:
    """Return the options of a group's volume, with those that the job's `max_loss` adds."""
    own = job.spec.volumes.get(name, _DEFAULTS)
    if streamed_volume(job, group):
        return replace(
            own,
            is_postgres=True,
            standby_ms=INTERVAL_MS_MIN,
            failover_after_ms=POSTGRES_FAILOVER_AFTER_MS,
        )
    if not (is_joined(job, group) or (job.spec.max_loss_ms and own.max_loss_ms)):
        return own
    max_loss_ms = own.max_loss_ms or job.spec.max_loss_ms
    has_own_wait = own.failover_after_ms != _DEFAULTS.failover_after_ms
    return replace(
        own,
        max_loss_ms=max_loss_ms,
        standby_ms=interval_for_ms(max_loss_ms) if own.standby_ms is None else own.standby_ms,
        failover_after_ms=own.failover_after_ms if has_own_wait else FAILOVER_AFTER_MS,
    )
