"""Find the job versions that may bring another major version of PostgreSQL.

Such a version waits outside its job while a CHECK operation compares the image with the data. If the
image is newer and the user agrees, the check becomes an UPGRADE, which fills a new copy. One log entry
then adds the version and switches the copy. Until then, a failure leaves both as they were.

Each of the two images runs in a one-off task that mounts only the new copy.
"""

from typing import NamedTuple

from msgspec.structs import replace

from cube.data.specs.anonymous_volumes import clean_path, keeps_volume_at
from cube.data.specs.databases import is_database_path, postgres_major, server_options
from cube.data.specs.plan import asks_for_stream
from cube.data.specs.project_files import copied_volumes
from cube.data.volumes.one_offs import one_off_spec
from cube.model.cluster import ClusterState, Job, JobVersion
from cube.model.ids import TaskId, TaskIds
from cube.model.job import GroupSpec, JobSpec, JobType, MountSpec, MountType
from cube.model.storage.operations import VolumeOperation
from cube.model.storage.requests import UPGRADE_KINDS, StartVolumeOperation
from cube.model.storage.volumes import Volume, written_by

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
    newest = job.versions[-1]
    changes = []
    for record in database_volumes(state, job):
        name = record.group
        renamed = (
            one for one, group in wanted.spec.groups.items() if record.name in written_by(group)
        )
        new_name = name if name in wanted.spec.groups else next(renamed, "")
        group = wanted.spec.groups.get(new_name)
        if group is None or record.slot >= group.count or not mounted_at(group, record):
            continue
        working = working_version(state, job, name)
        # New mounts may show the data to an image that has never run on it.
        compared = [newest] if group.mounts == job.spec.groups[name].mounts else [newest, working]
        is_changed = any(_major_key(one, name) != _major_key(wanted, new_name) for one in compared)
        if is_changed and _UPGRADES_ITSELF not in group.image:
            old_major = postgres_major(working.spec.groups[name].image)
            changes.append(ImageChange(record, old_major, postgres_major(group.image)))
    by_volume: dict[tuple[str, str], ImageChange] = {}
    for change in sorted(changes, key=lambda change: not change.is_certain):
        by_volume.setdefault((change.volume.node_id, change.volume.name), change)
    return list(by_volume.values())


def database_volumes(state: ClusterState, job: Job) -> list[Volume]:
    """Return each slot's volume that may hold a data directory. Likely servers precede sidecars."""
    if job.spec.type is not JobType.SERVICE or job.id not in state.volumes:
        return []
    groups = job.spec.groups
    records = [
        record
        for _, record in sorted(state.volumes[job.id].items())
        if record.group in groups and not groups[record.group].one_shot
        if _may_hold_database(job, record)
    ]
    # An image's VOLUME inside another volume is the one that has the data.
    records.sort(key=lambda record: len(mounted_at(groups[record.group], record)))
    innermost = {(record.group, record.slot): record for record in records}
    return sorted(innermost.values(), key=lambda one: server_options(groups[one.group]) is None)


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


def _may_hold_database(job: Job, record: Volume) -> bool:
    group = job.spec.groups[record.group]
    path = mounted_at(group, record)
    return bool(path) and (asks_for_stream(job, record.name) or is_database_path(group, path))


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


def version_for(state: ClusterState, undo: StartVolumeOperation) -> tuple[Job, JobVersion] | None:
    """Return the job and version that an undo needs, if it crosses a major upgrade."""
    for copy in state.storage.set_aside_for(undo).values():
        job = state.jobs.get(copy.job_id)
        if job and job.listed and (entry := job.entry_of(copy.job_version)):
            return job, entry
    return None
