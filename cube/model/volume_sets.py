"""Find volume sets, which are the volumes that must be frozen, copied and moved together."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import msgspec

from cube.model.cluster import ClusterState, Job
from cube.model.ids import JobId, NodeId
from cube.model.launch import LaunchCopy
from cube.model.security.apps import NameKind, owner_of
from cube.model.storage.operations import OperationKind, VolumeOperation
from cube.model.storage.standbys import OWNER_STANDBYS_MAX, STANDBYS_MAX
from cube.model.storage.volumes import Volume, volumes_of
from cube.model.task import Task

SlotKey = tuple[JobId, str, int]  # Job.volumes_id, group and slot number


class VolumeSet(msgspec.Struct, frozen=True, kw_only=True):
    """Volumes on one node that must be frozen, backed up and moved together.

    A volume set contains the volumes of one task slot and of all slots on the node that share a
    volume or a network with that slot. All fields are sorted. `names` includes host directories
    that count as volumes; their names begin with a slash. `records` includes the retired and
    job-wide records of these names.
    """

    node_id: NodeId
    names: tuple[str, ...]
    slots: tuple[SlotKey, ...]
    records: tuple[Volume, ...]

    @property
    def named_volumes(self) -> tuple[str, ...]:
        """Return `names` without the host directories."""
        return tuple(name for name in self.names if not name.startswith("/"))


def sets_on(state: ClusterState, node_id: NodeId) -> list[VolumeSet]:
    """Return the node's volume sets, sorted by name. The node may have been removed."""
    by_name: dict[str, list[Volume]] = {}
    links: dict[str | SlotKey, set[str | SlotKey]] = {}
    for records in state.volumes.values():
        for record in records.values():
            if record.node_id != node_id:
                continue
            by_name.setdefault(record.name, []).append(record)
            links.setdefault(record.name, set())
            for slot in _slots_of(state, record):
                links[record.name].add(slot)
                links.setdefault(slot, set()).add(record.name)
    sets = []
    seen: set[str | SlotKey] = set()
    for name in sorted(by_name):
        if name in seen:
            continue
        members: list[str | SlotKey] = [name]
        seen.add(name)
        for member in members:  # the list grows until it holds every linked volume and slot
            members += links[member] - seen
            seen |= links[member]
        names = sorted(member for member in members if isinstance(member, str))
        found = [record for member in names for record in by_name[member]]
        sets.append(
            VolumeSet(
                node_id=node_id,
                names=tuple(names),
                slots=tuple(sorted(member for member in members if isinstance(member, tuple))),
                records=tuple(sorted(found, key=lambda record: (record.job_id, record.key))),
            )
        )
    return sets


def set_of(state: ClusterState, node_id: NodeId, name: str) -> VolumeSet | None:
    """Return the volume set that contains this volume on the node, or None if it is unknown."""
    return next((found for found in sets_on(state, node_id) if name in found.names), None)


def _slots_of(state: ClusterState, record: Volume) -> Iterator[SlotKey]:
    """Yield the task slot that owns the volume, and the slots that share a network with it."""
    if record.is_for_all:
        return
    yield record.job_id, record.group, record.slot
    job = state.jobs.get(record.job_id)
    group = None if job is None else job.spec.groups.get(record.group)
    if job is not None and group is not None:
        owner = group.partner or record.group
        for name, other in job.spec.groups.items():
            if owner in (name, other.partner):
                yield record.job_id, name, record.slot


def tasks_of_set(state: ClusterState, volume_set: VolumeSet) -> list[Task]:
    """Return the tasks that use the volume set and have not released their resources.

    These are the tasks on its node that fill one of its slots or mount one of its volumes.
    """
    slots, names = set(volume_set.slots), set(volume_set.names)
    tasks = []
    for task in state.tasks_of_node(volume_set.node_id):
        job = state.jobs.get(task.job_id)
        if task.released or job is None:
            continue
        group = job.group_of(task)
        is_user = group is not None and not names.isdisjoint(volumes_of(group))
        if is_user or (job.volumes_id, task.group, task.slot) in slots:
            tasks.append(task)
    return tasks


def jobs_of_set(state: ClusterState, volume_set: VolumeSet) -> list[Job]:
    """Return the existing jobs that have a task slot in the volume set, sorted by id."""
    ids = sorted({job_id for job_id, _, _ in volume_set.slots})
    return [state.jobs[job_id] for job_id in ids if job_id in state.jobs]


def owners_of_set(state: ClusterState, volume_set: VolumeSet) -> set[str]:
    """Return the applications that own the volume set's jobs.

    A job that belongs to no application is listed as `job=NAME`.
    """
    return {_owner_of_record(state, record) for record in volume_set.records}


def _owner_of_record(state: ClusterState, record: Volume) -> str:
    job = NameKind.JOB.of(record.job)
    return owner_of(state.apps, job) or job


def standby_limit(state: ClusterState, volume_set: VolumeSet) -> str:
    """Describe the limit that a new standby for the volume set would exceed, or return ""."""
    others = [
        (one.source, one.names[0])
        for one in state.storage.standbys
        if one.source != volume_set.node_id or not set(one.names) <= set(volume_set.names)
    ]
    if len(others) >= STANDBYS_MAX:
        return f"the cluster has {STANDBYS_MAX} standbys"
    if len(others) < OWNER_STANDBYS_MAX:
        return ""
    owners = owners_of_set(state, volume_set)
    own = {
        (record.node_id, record.name)
        for records in state.volumes.values()
        for record in records.values()
        if _owner_of_record(state, record) in owners
    }
    if len(own.intersection(others)) >= OWNER_STANDBYS_MAX:
        return f"its job or application has {OWNER_STANDBYS_MAX} standbys"
    return ""


def active_backups(state: ClusterState, node_id: NodeId) -> list[tuple[VolumeOperation, VolumeSet]]:
    """Return the node's running backups, each paired with its volume set.

    Backups whose volume set no longer exists are omitted.
    """
    return [
        (operation, volume_set)
        for operation in state.storage.active()
        if operation.request.kind is OperationKind.BACKUP
        and operation.request.source == node_id
        and (volume_set := set_of(state, node_id, operation.request.names[0])) is not None
    ]


def may_freeze(state: ClusterState, task: Task) -> bool:
    """Return True if a running backup or a standby may freeze the task."""
    storage = state.storage
    copied = [one.names for one in storage.standbys if one.source == task.node_id]
    copied += [
        operation.request.names
        for operation in storage.active()
        if (operation.request.kind, operation.request.source)
        == (OperationKind.BACKUP, task.node_id)
    ]
    names = {name for of_set in copied for name in of_set}
    return bool(names) and any(
        task in tasks_of_set(state, volume_set)
        for volume_set in sets_on(state, task.node_id)
        if not names.isdisjoint(volume_set.names)
    )


def launch_copies(
    state: ClusterState, node_id: NodeId, names: Iterable[str]
) -> dict[str, LaunchCopy]:
    """Return the Docker volumes to mount for those of the volumes that a driver must not create.

    A volume whose standby has data is one of them, because the next round would replace that data
    with whatever the task writes to a new, empty volume.
    """
    copies = {}
    for name in names:
        data, standby = (
            state.storage.data_of(node_id, name),
            state.storage.standby_of(node_id, name),
        )
        copy = None if standby is None else standby.copy
        is_copied = copy is not None and copy.size_bytes > 0 and name in copy.names
        if data.copy_id or is_copied:
            copies[name] = LaunchCopy(data.engine_name, data.must_exist or is_copied)
    return copies
