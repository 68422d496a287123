"""Combine the backup options that jobs give their volumes into those of a volume set."""

from cube.data.protection.set_plans import is_expendable, protecting_jobs, protection_of
from cube.data.specs.plan import asks_for_stream, parts_of
from cube.data.volumes.sets import VolumeSet, jobs_of_set, set_or_alone, tasks_of_set
from cube.model.cluster import ClusterState, Job
from cube.model.derived import once_per_object
from cube.model.job import JobSpec, VolumeOptions
from cube.model.levels import LEVEL_0_7
from cube.model.storage.operations import VolumeData
from cube.model.storage.volumes import volumes_of
from cube.model.task import Task

DEFAULT_OPTIONS = VolumeOptions()
WAL_UPLOAD_MS = 60_000


def backup_options(state: ClusterState, volume_set: VolumeSet) -> VolumeOptions:
    """Return the options for a set's backups and moves, or the defaults if no job mounts it.

    The most conservative value wins: the shortest interval, the longest retention and the shortest
    pause. Backups are off only if they are off for every volume. The guests of a protected set can
    only ask for more backups. For `before`, see before_commands().
    """
    if is_expendable(state, volume_set):
        return VolumeOptions(backup_ms=0)
    users = jobs_of_set(state, volume_set)
    by_owner = [_options_in(job, volume_set) for job in protecting_jobs(state, volume_set) or users]
    if not any(by_owner):
        return DEFAULT_OPTIONS
    every = [options for job in users for options in _options_in(job, volume_set)]
    backed_up = [options for options in every if options.backup_ms] or every
    backup_ms = min(options.backup_ms for options in backed_up)
    is_chosen = all(options.has_backup_interval for options in backed_up)
    return VolumeOptions(
        backup_ms=backup_ms,
        is_backup_explicit=is_chosen and backup_ms == DEFAULT_OPTIONS.backup_ms,
        keep_daily=max(options.keep_daily for options in backed_up),
        keep_weekly=max(options.keep_weekly for options in backed_up),
        keep_monthly=max(options.keep_monthly for options in backed_up),
        pause_max_ms=min(_pause_max_ms(of_job) for of_job in by_owner if of_job),
        move=all(options.move for of_job in by_owner for options in of_job),
    )


def has_options(state: ClusterState, volume_set: VolumeSet) -> bool:
    """Return True if any job's newest version mounts a named volume from the volume set."""
    return any(_options_in(job, volume_set) for job in jobs_of_set(state, volume_set))


def before_commands(
    state: ClusterState, volume_set: VolumeSet
) -> list[tuple[Task, tuple[str, ...]]]:
    """Return each command to run before a backup of the volume set, with the task to run it in.

    A command runs in one live task of the job that declares it. That task must mount the volume,
    preferably with write access. Without such a task, the command is left out.
    """
    tasks = [task for task in tasks_of_set(state, volume_set) if task.live]
    commands: dict[tuple[str, str], tuple[Task, tuple[str, ...]]] = {}
    for needs_write in (True, False):
        for task in sorted(tasks, key=lambda task: (task.group, task.slot, task.id)):
            job = state.jobs[task.job_id]
            group = job.group_of(task)
            for mount in () if group is None else group.mounts:
                before = job.spec.volumes.get(mount.source, DEFAULT_OPTIONS).before
                if before and mount.is_sticky and not (needs_write and mount.read_only):
                    _ = commands.setdefault((job.volumes_id, mount.source), (task, before))
    distinct = {(task.id, before): (task, before) for task, before in commands.values()}
    return list(distinct.values())


def _options_in(job: Job, volume_set: VolumeSet) -> list[VolumeOptions]:
    """Return the job's options for each volume that it mounts from the volume set.

    Anonymous volumes have no options. They follow the declared volumes in their set, unless it is
    only the job's `max_loss` that joins them.
    """
    mounted = _mounted_by(job.spec)
    declared = [name for name in volume_set.named_volumes if name in mounted]
    parts = parts_of(job.spec)
    anonymous = [
        record.name
        for record in volume_set.records
        if record.is_anonymous and record.job_id == job.id
        if not declared or (record.group in parts and not parts[record.group].volumes)
    ]
    return [job.spec.volumes.get(name, DEFAULT_OPTIONS) for name in declared + anonymous]


@once_per_object
def _mounted_by(spec: JobSpec) -> set[str]:
    return {volume for group in spec.groups.values() for volume in volumes_of(group)}


def _pause_max_ms(of_job: list[VolumeOptions]) -> int:
    """Return how long a backup may freeze a job's tasks, given the options of its volumes.

    The shortest explicit limit applies, even if it is longer than the default.
    """
    limits_ms = (options.pause_max_ms for options in of_job if options.has_pause_max)
    return min(limits_ms, default=DEFAULT_OPTIONS.pause_max_ms)


def archives_wal(state: ClusterState, volume_set: VolumeSet) -> bool:
    """Return True if the set is a database whose backups allow a restore to any second."""
    is_backed_up = bool(backup_options(state, volume_set).backup_ms)
    return is_backed_up and is_lone_database(state, volume_set)


def is_lone_database(state: ClusterState, volume_set: VolumeSet) -> bool:
    """Return True if the set is one database that is streamed, or would be with three nodes."""
    protection = protection_of(state, volume_set)
    if protection.streamed or len(protection.copied) != 1 or state.level < LEVEL_0_7:
        return protection.is_lone_database
    return any(asks_for_stream(job, volume_set.name) for job in jobs_of_set(state, volume_set))


def is_wal_archived(state: ClusterState, data: VolumeData) -> bool:
    """Return True if the volume's commits since its backup have been uploaded every minute."""
    # A restored cluster makes no backups, but the one that had the volume did.
    is_on = state.settings.volumes.makes_backups or data.node_id not in state.nodes
    if not (is_on and data.backup and data.timeline) or data.archive_failure:
        return False
    return archives_wal(state, set_or_alone(state, data.node_id, data.name))
