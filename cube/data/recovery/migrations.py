"""Decide which migrations must run again when data goes back in time.

A *migration* is any one-shot group of a job. Cube cannot see what it changes, so it assumes that a
migration changes its own volumes, and those of every service that does not wait for it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from msgspec.structs import replace

from cube.model.cluster import ClusterState, Job, JobVersion, MigrationRank
from cube.model.job import JobSpec
from cube.model.lifecycle import TaskState
from cube.model.storage.volumes import Volume
from cube.model.task import Task


def migrations_since(state: ClusterState, project: str, at_ms: int) -> set[str]:
    """Return the migrations that have completed since that time."""
    if (job := state.job_named(project)) is None:
        return set()
    return {name for name, group in job.spec.groups.items() if group.one_shot} & {
        task.group
        for task in state.tasks_of_job(job.id)
        if task.state is TaskState.COMPLETED and task.finished_at_ms > at_ms
    }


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
            if _has_image(old, new, name) and (rank := _rank(old, name))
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


def _rank(entry: JobVersion, name: str) -> MigrationRank | None:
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


def describe_rerun(project: str, name: str) -> str:
    return (
        f"{project}/{name} has run since then, and will run again; services that depend on it "
        "are stopped until it completes; to undo its changes, deploy the earlier version first"
    )
