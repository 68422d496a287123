"""Serialise the cluster state to bytes and back.

Equal states produce equal bytes on every replica.
"""

import hashlib
import heapq
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from typing import Any

import immutables
import msgspec

from cube.model.cluster import (
    ClusterSettings,
    ClusterState,
    Job,
    Node,
    RememberedOutcome,
    port_key,
    published_keys,
)
from cube.model.dns import DnsName
from cube.model.encoding import codec
from cube.model.encoding.content import default_of
from cube.model.errors import BadPacket
from cube.model.ids import ClusterId, CommandId, JobId, NodeId, TaskId
from cube.model.images.repository import Repository
from cube.model.levels import check_level
from cube.model.lifecycle import UNINDEXED, TaskState
from cube.model.network.addressing import KeptAddress
from cube.model.network.certificates import Challenge, SiteCertificate
from cube.model.network.floating import NO_LEASE, AddressLease
from cube.model.network.lookups import Lookup
from cube.model.notifications import NO_NOTIFICATIONS, Notifications
from cube.model.resources import NOTHING, Resources
from cube.model.security.apps import App
from cube.model.security.trust import NO_TRUST, TrustState
from cube.model.storage.state import NO_STORAGE, Storage
from cube.model.storage.stored_values import Stored
from cube.model.storage.volumes import Volume, written_by
from cube.model.task import Task
from cube.model.task_ids import JobTaskIds, TaskIdSet
from cube.model.units import listed
from cube.statemachine.specs import growth


class Snapshot(msgspec.Struct, frozen=True, kw_only=True):
    """The fields of a ClusterState that cannot be derived from other fields.

    Lists are sorted by id, and outcomes by sequence number. Tasks are decoded one by one, because
    decoding all of them in one call would block every other thread.
    """

    cluster_id: ClusterId
    cluster_name: str
    settings: ClusterSettings
    level: int = 1
    rebalance_since_ms: int = 0
    trust: TrustState = NO_TRUST
    apps: dict[str, App] = {}
    storage: Storage = NO_STORAGE
    notifications: Notifications = NO_NOTIFICATIONS
    dns_names: dict[str, DnsName] = {}
    address_lease: AddressLease = NO_LEASE
    index: int
    term: int
    now_ms: int
    nodes: list[Node]
    jobs: list[Job]
    tasks: list[msgspec.Raw]
    volumes: list[Volume] = []
    stored: list[Stored] = []
    certificates: list[SiteCertificate] = []
    acme_challenges: list[Challenge] = []
    repositories: list[Repository] = []
    kept_addresses: list[KeptAddress] = []
    lookups: list[Lookup] = []
    outcomes: list[tuple[CommandId, RememberedOutcome]]


# Fields with default values are omitted, so a release with an extra field produces the same bytes.
_DEFAULTS = {
    field.name: default_of(field)
    for field in msgspec.structs.fields(Snapshot)
    if not field.required
}
_DECODER = msgspec.msgpack.Decoder(Snapshot)
_TASK_DECODER = msgspec.msgpack.Decoder(Task)


DIFFERENCES_NAMED_MAX = 5  # maximum number of differing keys listed per field

# Number of values encoded at once: about a millisecond of work, after which other threads can run.
SLICE_VALUES = 250


def dump(state: ClusterState) -> bytes:
    """Serialise the whole state. load() restores an equal state from the result."""
    return b"".join(dump_slices(state))


def dump_slices(
    state: ClusterState, encode: Callable[[object], bytes] = codec.encode_part
) -> Iterator[bytes]:
    """Yield the output of dump() in chunks that each take about a millisecond to produce.

    Some chunks are empty.
    """
    heads: dict[str, object] = {
        "cluster_id": state.cluster_id,
        "cluster_name": state.cluster_name,
        "settings": state.settings,
        "level": state.level,
        "rebalance_since_ms": state.rebalance_since_ms,
        "trust": state.trust,
        "apps": state.apps,
        "storage": state.storage,
        "notifications": state.notifications,
        "dns_names": state.dns_names,
        "address_lease": state.address_lease,
        "index": state.index,
        "term": state.term,
        "now_ms": state.now_ms,
    }
    lists: dict[str, tuple[Iterable[object], Callable[[Any], Any]]] = {
        "nodes": (state.nodes.values(), lambda node: node.id),
        "jobs": (state.jobs.values(), lambda job: job.id),
        "tasks": (state.tasks.values(), lambda task: task.id),
        "volumes": (
            chain.from_iterable(of_job.values() for of_job in state.volumes.values()),
            lambda volume: (volume.job_id, volume.key),
        ),
        "stored": (state.stored.values(), lambda stored: stored.ref.key),
        "certificates": (state.certificates.values(), lambda certificate: certificate.name),
        "acme_challenges": (state.acme_challenges.values(), lambda challenge: challenge.token),
        "repositories": (state.repositories.values(), lambda repository: repository.name),
        "kept_addresses": (
            chain.from_iterable(of_node.values() for of_node in state.kept_addresses.values()),
            lambda kept: (kept.node_number, kept.number),
        ),
        "lookups": (state.lookups.values(), lambda lookup: lookup.name),
        "outcomes": (state.outcomes.items(), lambda item: item[1].sequence),
    }
    assert {*heads, *lists} == set(Snapshot.__struct_fields__)
    heads = {
        name: value
        for name, value in heads.items()
        if name not in _DEFAULTS or value != _DEFAULTS[name]
    }
    lists = {
        name: records
        for name, records in lists.items()
        if name not in _DEFAULTS or getattr(state, name)
    }
    yield codec.encode_map_head(len(heads) + len(lists))
    for name, value in heads.items():
        yield encode(name) + encode(value)
    for name, (values, key) in lists.items():
        in_order: list[object] = []
        yield from _sort_in_slices(values, key, in_order)
        yield encode(name) + codec.encode_list_head(len(in_order))
        for start in range(0, len(in_order), SLICE_VALUES):
            slice_ = in_order[start : start + SLICE_VALUES]
            yield b"".join(map(encode, slice_))


def _sort_in_slices(
    values: Iterable[object], key: Callable[[Any], Any], in_order: list[object]
) -> Iterator[bytes]:
    """Sort the values into `in_order`, yielding empty chunks along the way.

    Sorting everything in one call would block every other thread.
    """
    runs: list[list[object]] = []
    left = iter(values)
    while run := sorted(islice(left, SLICE_VALUES), key=key):
        runs.append(run)
        yield b""
    for count, value in enumerate(heapq.merge(*runs, key=key)):
        in_order.append(value)
        if count % SLICE_VALUES == 0:
            yield b""


def load(data: bytes) -> ClusterState:
    """Restore a state from the output of dump().

    Raise TooOld if this release does not support the state's level, and BadPacket if the data is
    invalid.
    """
    try:
        snapshot = codec.decode(data, _DECODER)
    except BadPacket:
        _check_dump_level(data)
        raise
    _check_level(snapshot)
    tasks = [codec.decode_part(raw, _TASK_DECODER) for raw in snapshot.tasks]
    first = snapshot.outcomes[0][1].sequence if snapshot.outcomes else 0
    state = ClusterState(
        cluster_id=snapshot.cluster_id,
        cluster_name=snapshot.cluster_name,
        settings=snapshot.settings,
        level=snapshot.level,
        rebalance_since_ms=snapshot.rebalance_since_ms,
        trust=snapshot.trust,
        apps=snapshot.apps,
        storage=snapshot.storage,
        notifications=snapshot.notifications,
        dns_names=snapshot.dns_names,
        address_lease=snapshot.address_lease,
        specs_bytes=sum(growth((), job.versions) for job in snapshot.jobs),
        index=snapshot.index,
        term=snapshot.term,
        now_ms=snapshot.now_ms,
        nodes=immutables.Map((node.id, node) for node in snapshot.nodes),
        jobs=immutables.Map((job.id, job) for job in snapshot.jobs),
        tasks=immutables.Map((task.id, task) for task in tasks),
        node_names=immutables.Map((node.name, node.id) for node in snapshot.nodes),
        job_names=immutables.Map((job.name, job.id) for job in snapshot.jobs if job.listed),
        volumes=_volumes(snapshot.volumes),
        stored=immutables.Map((stored.ref.key, stored) for stored in snapshot.stored),
        certificates=immutables.Map(
            (certificate.name, certificate) for certificate in snapshot.certificates
        ),
        acme_challenges=immutables.Map(
            (challenge.token, challenge) for challenge in snapshot.acme_challenges
        ),
        repositories=immutables.Map(
            (repository.name, repository) for repository in snapshot.repositories
        ),
        kept_addresses=_kept_addresses(snapshot.kept_addresses),
        lookups=immutables.Map((lookup.name, lookup) for lookup in snapshot.lookups),
        outcomes=immutables.Map(snapshot.outcomes),
        outcome_order=immutables.Map((outcome.sequence, id_) for id_, outcome in snapshot.outcomes),
        outcome_first=first,
        outcome_next=first + len(snapshot.outcomes),
    )
    return _with_indexes(state, tasks)


class _Level(msgspec.Struct, frozen=True):
    """The part of a snapshot that is readable regardless of which Cube release wrote it."""

    cluster_id: str = ""
    level: int = 1


_LEVEL_DECODER = msgspec.msgpack.Decoder(_Level)


def _check_dump_level(data: bytes) -> None:
    """Raise TooOld unless this release supports the level of a dump. May raise BadPacket."""
    _check_level(codec.decode(data, _LEVEL_DECODER))


def _check_level(saved: _Level | Snapshot) -> None:
    if saved.cluster_id or saved.level > 1:  # the state before InitCluster has no level yet
        check_level(saved.level)


def _volumes(volumes: list[Volume]) -> immutables.Map[JobId, immutables.Map[str, Volume]]:
    of_job: dict[JobId, dict[str, Volume]] = {}
    for volume in volumes:
        of_job.setdefault(volume.job_id, {})[volume.key] = volume
    return immutables.Map((job_id, immutables.Map(found)) for job_id, found in of_job.items())


def _kept_addresses(
    addresses: list[KeptAddress],
) -> immutables.Map[int, immutables.Map[int, KeptAddress]]:
    of_node: dict[int, dict[int, KeptAddress]] = {}
    for kept in addresses:
        of_node.setdefault(kept.node_number, {})[kept.number] = kept
    return immutables.Map((number, immutables.Map(found)) for number, found in of_node.items())


def _with_indexes(state: ClusterState, tasks: list[Task]) -> ClusterState:
    by_job: dict[JobId, list[TaskId]] = {}
    by_node: dict[NodeId, list[TaskId]] = {}
    by_state: dict[TaskState, dict[TaskId, None]] = {}
    reserved: dict[NodeId, Resources] = {}
    ports: dict[str, dict[int, TaskId]] = {}
    numbers: dict[NodeId, int] = {}
    ending: dict[str, dict[TaskId, None]] = {}
    for task in tasks:
        by_job.setdefault(task.job_id, []).append(task.id)
        by_node.setdefault(task.node_id, []).append(task.id)
        if task.state not in UNINDEXED:
            by_state.setdefault(task.state, {})[task.id] = None
        group = state.group_of(task) if task.ending else None
        for source in () if group is None else written_by(group):
            ending.setdefault(source, {})[task.id] = None
        if not task.released:
            reserved[task.node_id] = reserved.get(task.node_id, NOTHING) + task.resources
            for port in task.ports:
                ports.setdefault(task.address, {})[port_key(port.host, port.protocol)] = task.id
            if task.number:
                numbers[task.node_id] = numbers.get(task.node_id, 0) | 1 << task.number
    return msgspec.structs.replace(
        state,
        tasks_by_job=immutables.Map(
            (key, JobTaskIds(tuple(sorted(ids)))) for key, ids in by_job.items()
        ),
        tasks_by_node=immutables.Map((key, TaskIdSet(ids)) for key, ids in by_node.items()),
        tasks_by_state=_map_of_sets(by_state),
        preempted=immutables.Map(
            (task.id, None) for task in tasks if task.preempted_by and not task.released
        ),
        pulling=immutables.Map((task.id, None) for task in tasks if task.awaits_pull),
        reserved=immutables.Map((key, sum_) for key, sum_ in reserved.items() if sum_ != NOTHING),
        ports=immutables.Map((key, immutables.Map(inner)) for key, inner in ports.items()),
        task_numbers=immutables.Map(numbers),
        service_numbers=immutables.Map(
            (number, job.id) for job in state.jobs.values() for number in job.addresses.values()
        ),
        published=_published(state),
        ending=_map_of_sets(ending),
        removed=_removed(state),
    )


def _published(state: ClusterState) -> immutables.Map[int, tuple[JobId, ...]]:
    wanted: dict[int, list[JobId]] = {}
    for job in state.jobs.values():
        for key in published_keys(job):
            wanted.setdefault(key, []).append(job.id)
    return immutables.Map((key, tuple(sorted(ids))) for key, ids in wanted.items())


def _removed(state: ClusterState) -> immutables.Map[str, tuple[JobId, ...]]:
    found: dict[str, list[JobId]] = {}
    for job in state.jobs.values():
        if job.deleted:
            found.setdefault(job.name, []).append(job.id)
    return immutables.Map((name, tuple(sorted(ids))) for name, ids in found.items())


def _map_of_sets[Key](
    sets: dict[Key, dict[TaskId, None]],
) -> immutables.Map[Key, immutables.Map[TaskId, None]]:
    """Convert nested dicts of task ids to immutable maps.

    The maps are built from generators. Passing a dict of 100,000 ids directly would block all other
    threads.
    """
    return immutables.Map(
        (key, immutables.Map((id_, None) for id_ in ids)) for key, ids in sets.items()
    )


def digest(state: ClusterState) -> str:
    """Return a hash of the state as 32 hex digits. Equal states have the same hash in any process."""
    return hashlib.blake2b(dump(state), digest_size=16).hexdigest()


def differences(state: ClusterState, other: ClusterState) -> list[str]:
    """List the fields and keys in which two states differ, such as `tasks 5f3a…, 77c0…`."""
    differing: list[str] = []
    for name in Snapshot.__struct_fields__:
        value_here, others = getattr(state, name), getattr(other, name)
        if not isinstance(value_here, immutables.Map):
            differing += [name] if value_here != others else []
            continue
        # Compare key by key instead of in one call, so that other threads can run.
        keys = [key for key, value in others.items() if value_here.get(key) != value]
        keys += [key for key in value_here if key not in others]
        if keys:
            differing.append(f"{name} {listed(sorted(keys), DIFFERENCES_NAMED_MAX)}")
    return differing
