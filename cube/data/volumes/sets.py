"""Find volume sets, which are the volumes that must be frozen, copied and moved together."""

from collections.abc import Collection, Iterable, Iterator, Mapping

import msgspec

from cube.data.specs.plan import is_joined_volume
from cube.data.specs.project_files import copied_volumes
from cube.data.volumes.task_volumes import mounted_by
from cube.model.cluster import ClusterState, Job
from cube.model.derived import once_per_change
from cube.model.ids import JobId, NodeId, TaskId
from cube.model.job import GroupSpec
from cube.model.lifecycle import TaskState
from cube.model.security.apps import App, NameKind, owners
from cube.model.storage.operations import VolumeOperation
from cube.model.storage.requests import OperationKind
from cube.model.storage.standbys import OWNER_STANDBYS_MAX, STANDBYS_MAX, SetStandbys, Standby
from cube.model.storage.volumes import Volume, VolumeKey, is_host_directory, volumes_of
from cube.model.task import Task

SlotKey = tuple[JobId, str, int]  # Job.volumes_id, group and slot number


class VolumeSet(msgspec.Struct, frozen=True, kw_only=True):
    """Volumes on one node that must be frozen, backed up and moved together.

    A volume set contains the volumes of one task slot and of all slots on the node that share a
    volume or a network with that slot, or are joined to it (see cube.data.specs.plan).

    All fields are sorted. `names` includes host directories
    that count as volumes; their names begin with a slash. `records` includes the retired and
    job-wide records of these names.
    """

    node_id: NodeId
    names: tuple[str, ...]
    slots: tuple[SlotKey, ...]
    records: tuple[Volume, ...]

    @property
    def name(self) -> str:
        """Return the first volume, after which the set is named."""
        return self.names[0]

    @property
    def key(self) -> VolumeKey:
        return VolumeKey(self.node_id, self.name)

    @property
    def uses(self) -> tuple[str | SlotKey, ...]:
        """Return the names and the slots, either of which ties a task to the set."""
        return (*self.names, *self.slots)

    @property
    def named_volumes(self) -> tuple[str, ...]:
        """Return `names` without the host directories."""
        return tuple(name for name in self.names if not is_host_directory(name))


class _SetIndex:
    """The volume sets of each node, which are found on first use.

    The leader, the loops and the health checks look up every set again and again, so a lookup must
    not read all records.
    """

    def __init__(
        self, volumes: Mapping[JobId, Mapping[str, Volume]], jobs: Mapping[JobId, Job]
    ) -> None:
        self._jobs = jobs
        self._records: dict[NodeId, list[Volume]] = {}
        self._sets: dict[NodeId, dict[str | SlotKey, VolumeSet]] = {}
        for records in volumes.values():
            for record in records.values():
                self._records.setdefault(record.node_id, []).append(record)

    def by_use(self, node_id: NodeId) -> Mapping[str | SlotKey, VolumeSet]:
        """Map each volume name and task slot on the node to its set."""
        if node_id not in self._sets:
            sets = _find_sets(node_id, self._records.get(node_id, ()), self._jobs)
            self._sets[node_id] = {use: found for found in sets for use in found.uses}
        return self._sets[node_id]


_set_index = once_per_change(_SetIndex)


def sets_on(state: ClusterState, node_id: NodeId) -> list[VolumeSet]:
    """Return the node's volume sets, sorted by name. The node may have been removed."""
    by_use = _set_index(state.volumes, state.jobs).by_use(node_id)
    return [found for use, found in by_use.items() if use == found.name]


def _find_sets(
    node_id: NodeId, records: Iterable[Volume], jobs: Mapping[JobId, Job]
) -> list[VolumeSet]:
    by_name: dict[str, list[Volume]] = {}
    links: dict[str | SlotKey, set[str | SlotKey]] = {}
    joined: dict[
        JobId, str
    ] = {}  # the first volume of each project, to which the others are linked
    for record in records:
        by_name.setdefault(record.name, []).append(record)
        links.setdefault(record.name, set())
        if (job := jobs.get(record.job_id)) is not None and is_joined_volume(job, record):
            first = joined.setdefault(job.id, record.name)
            links[first].add(record.name)
            links[record.name].add(first)
        for slot in _slots_of(jobs, record):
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
    return _set_index(state.volumes, state.jobs).by_use(node_id).get(name)


def set_or_alone(state: ClusterState, node_id: NodeId, name: str) -> VolumeSet:
    """Return the volume's set, or a set without tasks if no job has mounted the volume."""
    alone = VolumeSet(node_id=node_id, names=(name,), slots=(), records=())
    return set_of(state, node_id, name) or alone


def is_tied_to_node(state: ClusterState, volume_set: VolumeSet) -> bool:
    """Return True if the set has an anonymous volume of a group that runs on every node."""
    return any(
        job.spec.is_everywhere(job.spec.groups[record.group])
        for record in volume_set.records
        if record.is_anonymous
        and (job := state.jobs.get(record.job_id)) is not None
        and record.group in job.spec.groups
    )


def copies_in(state: ClusterState, volume_set: VolumeSet) -> set[str]:
    """Return the set's volumes into which a project's files are copied."""
    return {
        name
        for job_id, group, _ in volume_set.slots
        if (job := state.jobs.get(job_id)) is not None and group in job.spec.groups
        for name in copied_volumes(job.spec.groups[group])
        if name in volume_set.names
    }


def _slots_of(jobs: Mapping[JobId, Job], record: Volume) -> Iterator[SlotKey]:
    """Yield the task slot that owns the volume, and the slots that share a network with it."""
    if record.is_for_all:
        return
    yield record.job_id, record.group, record.slot
    job = jobs.get(record.job_id)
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
    by_node = _task_index(state.tasks, state.jobs, state.volumes)
    if volume_set.node_id not in by_node:
        by_node[volume_set.node_id] = _tasks_by_use(state, volume_set.node_id)
    by_use = by_node[volume_set.node_id]
    ids = {id_ for use in volume_set.uses for id_ in by_use.get(use, ())}
    return [state.tasks[id_] for id_ in sorted(ids)]


@once_per_change
def _task_index(
    _tasks: Mapping[TaskId, Task], _jobs: Mapping[JobId, Job], _volumes: object
) -> dict[NodeId, dict[str | SlotKey, list[TaskId]]]:
    """Return a cache of _tasks_by_use for each node, which is emptied when an argument changes."""
    return {}


def _tasks_by_use(state: ClusterState, node_id: NodeId) -> dict[str | SlotKey, list[TaskId]]:
    by_use: dict[str | SlotKey, list[TaskId]] = {}
    for task in state.tasks_of_node(node_id):
        job = state.jobs.get(task.job_id)
        if task.released or task.is_standby or job is None:
            continue
        by_use.setdefault((job.volumes_id, task.group, task.slot), []).append(task.id)
        for name in mounted_by(state, task):
            by_use.setdefault(name, []).append(task.id)
    return by_use


def sets_of_task(state: ClusterState, task: Task) -> list[VolumeSet]:
    """Return the sets that have the task's slot or one of its volumes. Its job must exist."""
    by_use = _set_index(state.volumes, state.jobs).by_use(task.node_id)
    slot = state.jobs[task.job_id].volumes_id, task.group, task.slot
    uses: list[str | SlotKey] = [slot, *mounted_by(state, task)]
    return list({found.name: found for use in uses if (found := by_use.get(use))}.values())


def jobs_of_set(state: ClusterState, volume_set: VolumeSet) -> list[Job]:
    """Return the existing jobs that have a task slot in the volume set, sorted by id."""
    ids = sorted({job_id for job_id, _, _ in volume_set.slots})
    return [state.jobs[job_id] for job_id in ids if job_id in state.jobs]


def owners_of_set(state: ClusterState, volume_set: VolumeSet) -> set[str]:
    """Return the applications that own the volume set's jobs.

    A job that belongs to no application is listed as `job=NAME`.
    """
    return {_owner_of_record(state.apps, record) for record in volume_set.records}


def app_of(apps: dict[str, App], name: str) -> str:
    """Return the application that owns a `KIND=VALUE` name, or "". Repeated calls are fast."""
    return _owners(apps).get(name, "")


_owners = once_per_change(owners)


def _owner_of_record(apps: dict[str, App], record: Volume) -> str:
    job = NameKind.JOB.of(record.job)
    return app_of(apps, job) or job


def standby_owner(state: ClusterState, standby: Standby) -> str:
    """Return the owner whose share of a node's rounds the standby uses. See owners_of_set."""
    volume_set = set_of(state, *standby.key)
    return "" if volume_set is None else min(owners_of_set(state, volume_set))


def standby_limit(state: ClusterState, volume_set: VolumeSet, names: Collection[str]) -> str:
    """Describe the limit that a new standby for these volumes of the set would exceed, or return ""."""
    storage = state.storage
    found = storage.standbys_of(volume_set.node_id, names)
    replaced = {standby.id for standby in found if set(standby.names) <= set(names)}
    others = len(storage.standbys) - len(replaced)
    if others >= STANDBYS_MAX:
        return f"the cluster has {STANDBYS_MAX} standbys"
    if others < OWNER_STANDBYS_MAX:
        return ""
    by_owner = _standbys_by_owner(storage.standbys, state.volumes, state.apps)
    own = set[str]().union(*(by_owner.get(one, ()) for one in owners_of_set(state, volume_set)))
    if len(own - replaced) >= OWNER_STANDBYS_MAX:
        return f"its job or application has {OWNER_STANDBYS_MAX} standbys"
    return ""


@once_per_change
def _standbys_by_owner(
    standbys: tuple[Standby, ...],
    volumes: Mapping[JobId, Mapping[str, Volume]],
    apps: dict[str, App],
) -> dict[str, set[str]]:
    ids = {one.key: one.id for one in standbys}
    by_owner: dict[str, set[str]] = {}
    for records in volumes.values():
        for record in records.values():
            if id_ := ids.get(VolumeKey(record.node_id, record.name)):
                by_owner.setdefault(_owner_of_record(apps, record), set()).add(id_)
    return by_owner


def active_backups(state: ClusterState, node_id: NodeId) -> list[tuple[VolumeOperation, VolumeSet]]:
    """Return the node's running backups, each paired with its volume set.

    Backups whose volume set no longer exists are omitted.
    """
    return [
        (operation, volume_set)
        for operation in state.storage.active()
        if operation.request.kind is OperationKind.BACKUP
        and operation.request.source == node_id
        and (volume_set := set_of(state, node_id, operation.request.volume)) is not None
    ]


def may_freeze(state: ClusterState, task: Task) -> bool:
    """Return True if a running backup or a standby may freeze the task."""
    backed_up = (volume_set.name for _, volume_set in active_backups(state, task.node_id))
    return has_rounds(state, task) or any(name in _frozen_with(state, task) for name in backed_up)


def has_rounds(state: ClusterState, task: Task) -> bool:
    """Return True if the rounds of a standby freeze the task."""
    names = _frozen_with(state, task) if state.storage.standbys else ()
    standbys = (state.storage.standby_of(task.node_id, name) for name in names)
    return any(standby and not standby.stream for standby in standbys)


def _frozen_with(state: ClusterState, task: Task) -> set[str]:
    """Return the volumes of the task's sets."""
    sets = sets_of_task(state, task) if task.job_id in state.jobs else ()
    return {name for volume_set in sets for name in volume_set.names}


def have_stopped(state: ClusterState, volume_set: VolumeSet) -> bool:
    """Return True if the set's node has reported that none of its tasks is running."""
    running = (TaskState.STARTING, TaskState.RUNNING, TaskState.STOPPING)
    return not any(task.state in running for task in tasks_of_set(state, volume_set))


def slots_in_use(
    state: ClusterState, volume_set: VolumeSet
) -> Iterator[tuple[Job, str, GroupSpec]]:
    """Yield (job, group name, group) for each task slot in the volume set.

    Slots whose job or group was deleted, or that were removed by scaling down, are skipped.
    """
    for job_id, name, slot in volume_set.slots:
        job = state.jobs.get(job_id)
        group = None if job is None or job.deleted else job.spec.groups.get(name)
        if job is not None and group is not None and slot < group.slots:
            yield job, name, group


def data_sets(state: ClusterState, job: Job) -> list[VolumeSet]:
    """Return the sets that the job's tasks need, unless any node can get their files again."""
    sets: dict[tuple[str, NodeId], VolumeSet] = {}
    for record in state.volumes.get(job.id, {}).values():
        group = job.spec.groups.get(record.group)
        if group is None or record.slot >= group.slots or job.spec.is_everywhere(group):
            continue
        is_mounted = (
            not group.disposable if record.is_anonymous else record.name in volumes_of(group)
        )
        if is_mounted and not state.storage.data_of(record.node_id, record.name).is_unchanged:
            volume_set = set_or_alone(state, record.node_id, record.name)
            sets[volume_set.name, record.node_id] = volume_set
    return [sets[key] for key in sorted(sets)]


def standbys_of(state: ClusterState, volume_set: VolumeSet) -> SetStandbys:
    return state.storage.standbys_of(volume_set.node_id, volume_set.names)
