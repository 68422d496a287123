"""Find the job versions that may bring another major version of PostgreSQL.

Such a version waits outside its job while a CHECK operation compares the image with the data. If the
image is newer and the user agrees, the check becomes an UPGRADE, which fills a new copy. One log entry
then adds the version and switches the copy. Until then, a failure leaves both as they were.

Each of the two images runs in a one-off task that mounts only the new copy.
"""

from __future__ import annotations

from typing import NamedTuple

from msgspec.structs import replace

from cube.model.cluster import ClusterState, Job, JobVersion
from cube.model.ids import TaskId, TaskIds
from cube.model.job import GroupSpec, JobSpec, JobType, MountSpec, MountType, VolumeOptions
from cube.model.levels import SINCE
from cube.model.one_offs import one_off_spec
from cube.model.standby_rules import postgres_major
from cube.model.storage.anonymous import clean_path, is_within, keeps_volume_at
from cube.model.storage.copies import copied_volumes
from cube.model.storage.operations import UPGRADE_KINDS, SetAsideCopy, VolumeOperation
from cube.model.storage.volumes import Volume

UPGRADE_LEVEL = SINCE["OperationKind.UPGRADE"]
HOME = "/var/lib/postgresql"  # the official image keeps its data below this directory
_UPGRADES_ITSELF = "autoupgrade"  # as in pgautoupgrade/pgautoupgrade


class ImageChange(NamedTuple):
    """A database that gets another image. The majors are those that the tags name, or ""."""

    volume: Volume
    old_major: str
    new_major: str

    @property
    def is_certain(self) -> bool:
        return bool(self.old_major and self.new_major) and self.old_major != self.new_major


def image_changes(state: ClusterState, job: Job, wanted: JobVersion) -> list[ImageChange]:
    """Return the job's databases whose major version `wanted` may change, the certain ones first."""
    if job.spec.type is not JobType.SERVICE or job.id not in state.volumes:
        return []
    newest = job.versions[-1]
    found = {}
    for _, record in sorted(state.volumes[job.id].items()):
        name = record.group
        group = wanted.spec.groups.get(name)
        if group is None or group.one_shot or record.slot >= group.count:
            continue
        if name not in job.spec.groups or _UPGRADES_ITSELF in group.image:
            continue
        is_same_major = _major_key(wanted, name) == _major_key(newest, name)
        if is_same_major and group.mounts == job.spec.groups[name].mounts:
            continue
        working = working_version(state, job, name)
        if is_same_major and _major_key(wanted, name) == _major_key(working, name):
            continue
        if mounted_at(group, record) and _may_hold_database(working.spec, record):
            old_major = postgres_major(working.spec.groups[name].image)
            change = ImageChange(record, old_major, postgres_major(group.image))
            found[record.node_id, record.name] = change
    return sorted(found.values(), key=lambda change: not change.is_certain)


def _major_key(entry: JobVersion, group: str) -> object:
    """Return a value that two versions share only if their images have the same major version."""
    image = entry.spec.groups[group].image
    return postgres_major(image) or (image, image in entry.pinned and entry.digests[image])


def working_version(state: ClusterState, job: Job, group: str) -> JobVersion:
    """Return the version whose image is most likely to read the group's data."""
    tasks = (task for task in state.tasks_of_job(job.id) if task.group == group)
    serving = {task.version for task in tasks if task.live and task.serving}
    return max(
        (entry for entry in job.versions if group in entry.spec.groups),
        key=lambda entry: (entry.version in serving, entry.stable, entry.version),
    )


def mounted_at(group: GroupSpec, record: Volume) -> str:
    """Return the path at which the group's tasks can write to the whole volume, or ""."""
    for mount in group.mounts:
        if mount.type is MountType.VOLUME and mount.source == record.name:
            return "" if mount.read_only or mount.subpath else clean_path(mount.target)
    return record.target if keeps_volume_at(group, record.target) else ""


def _may_hold_database(spec: JobSpec, record: Volume) -> bool:
    group = spec.groups[record.group]
    if not (path := mounted_at(group, record)):
        return False
    if spec.volumes.get(record.name, VolumeOptions()).is_postgres:
        return True
    directory = group.env.get("PGDATA")
    if isinstance(directory, str):
        return is_within(clean_path(directory), [path])
    return path in (HOME, f"{HOME}/data") or (is_within(path, [HOME]) and path.endswith("/docker"))


def upgrade_spec(spec: JobSpec, record: Volume, copy: str, user: str) -> JobSpec:
    """Return the spec of an idle task in which the Docker volume `copy` replaces the database's.

    Its first mount is that copy. The others may hold settings or certificates, but cannot be changed.
    """
    spec = one_off_spec(spec, record.group, (), ("sh", "-c", "while sleep 3600; do :; done"))
    group = spec.groups[record.group]
    path = mounted_at(group, record)
    left_out = {record.name, *copied_volumes(group)}
    mounts = [MountSpec(MountType.VOLUME, path, copy, no_copy=True)]
    for mount in group.mounts:
        if mount.copy_to:
            if mount.type is not MountType.FILES and clean_path(mount.copy_to) != path:
                mounts.append(replace(mount, copy_to="", read_only=True))
        elif not (mount.type is MountType.VOLUME and mount.source in left_out):
            mounts.append(replace(mount, read_only=mount.type is not MountType.TMPFS))
    group = replace(
        group,
        user=user,
        mounts=tuple(mounts),
        docker=replace(group.docker, init=True, volumes=()),
        stop_signal="SIGKILL",
        time_limit_ms=0,
    )
    return replace(spec, groups={record.group: group})


class UpgradeTasks(NamedTuple):
    """The ids of the one-offs that run the two images. `old` exists from HOLDING on."""

    new: TaskId
    old: TaskId


def upgrade_tasks(operation_id: str) -> UpgradeTasks:
    ids = TaskIds(f"upgrade/{operation_id}")
    return UpgradeTasks(new=ids.at(0), old=ids.at(1))


def upgrade_of(state: ClusterState, job: Job) -> VolumeOperation | None:
    """Return the active check or upgrade that the job's next version is waiting for."""
    for operation in state.storage.active():
        if operation.request.kind in UPGRADE_KINDS:
            task = state.tasks.get(upgrade_tasks(operation.id).new)
            if task is not None and state.jobs[task.job_id].parent == job.id:
                return operation
    return None


def version_for(state: ClusterState, copy: SetAsideCopy) -> tuple[Job, JobVersion] | None:
    """Return the job and version that a copy from the other side of an upgrade needs."""
    job = state.jobs.get(copy.job_id)
    entry = job and not job.deleted and job.entry_of(copy.job_version)
    return (job, entry) if job and entry else None
