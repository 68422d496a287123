"""Decide which migrations must run again when data goes back in time.

A *migration* is any one-shot group of a job. Cube cannot see what it changes, so it assumes that a
migration changes its own volumes, and those of every service that does not wait for it.
"""

from collections.abc import Collection, Iterable
from typing import NamedTuple

from msgspec.structs import replace

from cube.model.cluster import ClusterState, Job, JobVersion, MigrationRank
from cube.model.job import JobSpec
from cube.model.levels import LEVEL_0_7
from cube.model.lifecycle import TaskState
from cube.model.storage.volumes import Volume
from cube.model.task import Task


class Rewind(NamedTuple):
    """The ended tasks whose migrations a job's data loses, and the groups that must restart."""

    undone: list[Task]
    restarted: set[str]


def rewind_of(
    state: ClusterState, job: Job, at_ms: int, volumes: Collection[Volume] | None = None
) -> Rewind:
    """Return the effect on a job if these volumes go back to `at_ms`, or by default its project.

    A whole project restarts all of its tasks, to clear their caches.
    """
    undone = _undone_tasks(state, job, at_ms)
    if volumes is None:
        return Rewind(undone, {task.group for task in state.tasks_of_job(job.id)})
    undone = [task for task in undone if may_have_changed(job, task, volumes)]
    # A migration that is still running may have lost the first part of its work.
    restarted = migrations_of(job.spec, volumes)
    for task in undone:
        restarted |= dependents_of(_spec(job, task), [task.group])
    return Rewind(undone, restarted)


def _undone_tasks(state: ClusterState, job: Job, at_ms: int) -> list[Task]:
    """Return the ended tasks of the migrations that the data lacked at that time.

    A group's earlier versions stay valid, unless Cube cannot tell which of them are earlier.
    """
    ended = [task for task in state.tasks_of_job(job.id) if task.ended and _is_migration(job, task)]
    later = [task for task in ended if task.finished_at_ms > at_ms]
    completed = [task for task in later if task.state is TaskState.COMPLETED]
    if state.level < LEVEL_0_7:
        groups = {task.group for task in completed if task.group in job.spec.groups}
        return [task for task in ended if task.group in groups]
    # Do not repeat a migration that failed in the current version: it would damage the data again.
    replaced = [
        task
        for task in later
        if has_begun(task) and not job.same_container(task.group, task.version, job.version)
    ]
    runs = {(task.group, task.version) for task in (*completed, *replaced)}
    unranked = {group for group, _ in runs if not _is_ranked(job, group)}
    return [task for task in ended if (task.group, task.version) in runs or task.group in unranked]


def has_begun(task: Task) -> bool:
    """Return True if the task's program may have run."""
    if task.state in (TaskState.STARTING, TaskState.LOST):
        return True
    return bool(task.started_at_ms) or task.exit_code is not None or task.attempt > 1


def _is_migration(job: Job, task: Task) -> bool:
    group = _spec(job, task).groups.get(task.group)
    return group is not None and group.one_shot


def _spec(job: Job, task: Task) -> JobSpec:
    """Return the job's newest spec, or the task's own if its group has been removed."""
    own = None if task.group in job.spec.groups else job.spec_of(task.version)
    return own or job.spec


def _is_ranked(job: Job, name: str) -> bool:
    return all(rank_of(entry, name) for entry in job.versions if name in entry.spec.groups)


def may_have_changed(job: Job, task: Task, volumes: Iterable[Volume]) -> bool:
    """Return True if the task is a migration that may change any of these volumes."""
    return task.group in migrations_of(_spec(job, task), volumes)


def migrations_of(spec: JobSpec, volumes: Iterable[Volume]) -> set[str]:
    """Return the job's migrations that may change these volumes."""
    users = {volume.group for volume in volumes if volume.job == spec.name}
    services = {name for name, group in spec.groups.items() if not (group.one_shot or group.cron)}
    servers = users & services
    return {
        name
        for name, group in spec.groups.items()
        if group.one_shot
        if name in users or servers - dependents_of(spec, [name])
    }


def migration_ranks(job: Job, new: JobVersion) -> dict[str, MigrationRank]:
    """Rank each migration of a new version by when its image, and then its whole group, first ran.

    A rollback's migration gets a rank only if an earlier version has the same group.
    """
    after = replace(job, versions=(*job.versions, new))
    ranks: dict[str, MigrationRank] = {}
    for name in (name for name, group in new.spec.groups.items() if group.one_shot):
        same_image = {
            old.version: rank
            for old in job.versions
            if _has_image(old, new, name) and (rank := rank_of(old, name))
        }
        same_group = [
            rank.group_since
            for version, rank in same_image.items()
            if after.same_but_restarted(name, version, new.version)
        ]
        if same_group or not new.is_rollback:
            image_since = min((one.image_since for one in same_image.values()), default=new.version)
            ranks[name] = MigrationRank(image_since, min(same_group, default=new.version))
    return ranks


def _has_image(old: JobVersion, new: JobVersion, name: str) -> bool:
    """Return True if the old version has the group, with the same image as the new one."""
    image = new.spec.groups[name].image
    group = old.spec.groups.get(name)
    return group is not None and group.image == image and old.same_digest(new, image)


def rank_of(entry: JobVersion, name: str) -> MigrationRank | None:
    """Return the group's rank, or None if the version is a rollback without a recorded rank."""
    own = None if entry.is_rollback else MigrationRank(entry.version, entry.version)
    return entry.migration_ranks.get(name, own)


def is_later_migration(job: Job, entry: JobVersion, completed: Task) -> bool:
    """Return True if the version's migration is known to be later than one that has completed."""
    rank = entry.migration_ranks.get(completed.group)
    default = MigrationRank(completed.version, completed.version)
    ran_in = job.entry_of(completed.version)
    completed_rank = ran_in.migration_ranks.get(completed.group, default) if ran_in else default
    return rank is not None and rank > completed_rank


def dependents_of(spec: JobSpec, names: Collection[str]) -> set[str]:
    """Return the job's groups that depend on any of these groups, directly or through others."""
    direct: dict[str, set[str]] = {}
    for name, group in spec.groups.items():
        for entry in group.depends_on:
            direct.setdefault(entry.removeprefix(f"{spec.name}/"), set()).add(name)
    dependents: set[str] = set()
    pending = list(names)
    while pending:
        found = direct.get(pending.pop(), set()) - dependents
        dependents |= found
        pending += found
    return dependents
