"""Combine the options that jobs give their volumes into the options of a volume set."""

from __future__ import annotations

from cube.data.guests import borrowed_volumes, protecting_jobs
from cube.data.projects import effective_options, parts_of
from cube.data.standby_rules import standby_interval_ms
from cube.data.volume_sets import (
    VolumeSet,
    app_of,
    is_tied_to_node,
    jobs_of_set,
    set_or_alone,
    tasks_of_set,
)
from cube.model.cluster import ClusterState, Job
from cube.model.derived import once_per_object
from cube.model.job import JobSpec, VolumeOptions
from cube.model.security.apps import NameKind
from cube.model.storage.operations import VolumeData
from cube.model.storage.volumes import volumes_of
from cube.model.task import Task

DEFAULT_OPTIONS = VolumeOptions()


def options_of_set(state: ClusterState, volume_set: VolumeSet) -> VolumeOptions:
    """Return the combined options of a volume set, or the defaults if no job mounts it.

    The most conservative value wins: the shortest interval, the longest retention and the shortest
    pause. Backups are off only if they are off for every volume. `before` is always empty, because
    each command belongs to one task; see `before_commands`.

    `standby_ms` is never None: it is 0 if the set gets no standby. `max_loss_ms` is 0 unless every
    job in the set has accepted a loss, and the longest `failover_after_ms` applies. The guests of a
    protected set can only ask for more backups; see cube.data.guests.
    """
    is_purged = bool(volume_set.records) and all(one.is_purged for one in volume_set.records)
    if is_purged or is_disposable_set(state, volume_set):
        return VolumeOptions(backup_ms=0, standby_ms=0)
    users = jobs_of_set(state, volume_set)
    jobs = protecting_jobs(state, volume_set) or users
    by_job = [_options_in(job, volume_set) for job in jobs]
    every = [options for of_job in by_job for options in of_job]
    if not every:
        return VolumeOptions(standby_ms=0)
    standby_ms = _standby_ms(state, jobs, volume_set)
    automatic = [options for options in every if options.max_loss_ms]
    is_agreed = all(any(options.max_loss_ms for options in of_job) for of_job in by_job)
    if not (standby_ms and is_agreed):
        automatic = [DEFAULT_OPTIONS]
    streamed = [options for options in every if options.is_postgres and standby_ms]
    automatic = streamed or automatic
    guests = [job for job in users if job not in jobs]
    of_guests = [options for job in guests for options in _options_in(job, volume_set)]
    backed_up = [options for options in every + of_guests if options.backup_ms] or every
    return VolumeOptions(
        backup_ms=min(options.backup_ms for options in backed_up),
        keep_daily=max(options.keep_daily for options in backed_up),
        keep_weekly=max(options.keep_weekly for options in backed_up),
        keep_monthly=max(options.keep_monthly for options in backed_up),
        pause_max_ms=min(_pause_max_ms(of_job) for of_job in by_job if of_job),
        move=all(options.move for options in every),
        standby_ms=standby_ms,
        max_loss_ms=min(options.max_loss_ms for options in automatic),
        failover_after_ms=max(options.failover_after_ms for options in automatic),
        is_postgres=bool(streamed),
    )


def is_disposable(state: ClusterState, volume: str) -> bool:
    """Return True if the volume was created for a preview."""
    app = app_of(state.apps, NameKind.VOLUME.of(volume))
    return bool(app) and state.apps[app].is_disposable(volume)


def is_disposable_set(state: ClusterState, volume_set: VolumeSet) -> bool:
    names = volume_set.named_volumes
    return bool(names) and all(is_disposable(state, name) for name in names)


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


def _standby_ms(state: ClusterState, jobs: list[Job], volume_set: VolumeSet) -> int:
    """Return the interval of the set's standby, or 0 if it has none.

    Every round freezes the set's tasks, so a job that borrows a volume has no say while a job of the
    volume's owner is in the set.
    """
    if volume_set.names != volume_set.named_volumes or is_tied_to_node(state, volume_set):
        return 0  # another node could not take over
    owners = [job for job in jobs if not borrowed_volumes(state, job.name, volume_set.names)]
    every = [options for job in owners or jobs for options in _options_in(job, volume_set)]
    return standby_interval_ms(every, state.settings.volumes.standby_ms)


def _options_in(job: Job, volume_set: VolumeSet) -> list[VolumeOptions]:
    """Return the job's options for each volume that it mounts from the volume set.

    Anonymous volumes have no options. They follow the declared volumes in their set, unless it is
    only the job's `max_loss` that joins them.
    """
    mounted = _mounted_by(job.spec)
    declared = [(mounted[name], name) for name in volume_set.named_volumes if name in mounted]
    parts = parts_of(job.spec)
    anonymous = [
        (record.group, record.name)
        for record in volume_set.records
        if record.target and record.job_id == job.id
        if not declared or (record.group in parts and not parts[record.group].declared.volumes)
    ]
    return [effective_options(job, group, name) for group, name in declared + anonymous]


@once_per_object
def _mounted_by(spec: JobSpec) -> dict[str, str]:
    """Map each of the job's volumes to one of the groups that mount it."""
    return {volume: name for name, group in spec.groups.items() for volume in volumes_of(group)}


def _pause_max_ms(of_job: list[VolumeOptions]) -> int:
    """Return how long a backup may freeze a job's tasks, given the options of its volumes.

    The shortest explicit limit applies, even if it is longer than the default.
    """
    default_ms = DEFAULT_OPTIONS.pause_max_ms
    return min({options.pause_max_ms for options in of_job} - {default_ms}, default=default_ms)


def archives_wal(state: ClusterState, volume_set: VolumeSet) -> bool:
    """Return True if the set is a database whose backups allow a restore to any second."""
    options = options_of_set(state, volume_set)
    return options.is_postgres and bool(options.backup_ms) and len(volume_set.names) == 1


def is_wal_archived(state: ClusterState, data: VolumeData) -> bool:
    """Return True if the volume's commits since its backup have been uploaded every minute."""
    # A restored cluster makes no backups, but the one that had the volume did.
    is_on = state.settings.volumes.makes_backups or data.node_id not in state.nodes
    if not (is_on and data.backup and data.lineage) or data.archive_failure:
        return False
    return archives_wal(state, set_or_alone(state, data.node_id, data.name))
