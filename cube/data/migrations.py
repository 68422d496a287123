"""Decide which migrations must run again when data goes back in time.

A *migration* is any one-shot group of a job. Cube cannot see what it changes, so it assumes that a
migration changes its own volumes, and those of every service that does not wait for it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from msgspec.structs import replace

from cube.model.cluster import ClusterState, Job, JobVersion
from cube.model.job import JobSpec
from cube.model.lifecycle import TaskState
from cube.model.storage.volumes import Volume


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


def first_versions(job: Job, new: JobVersion) -> dict[str, int]:
    """Return JobVersion.first_versions for the job's next version."""
    after = replace(job, versions=(*job.versions, new))
    found: dict[str, int] = {}
    for name, group in new.spec.groups.items():
        for old in job.versions if group.one_shot else ():
            if after.same_but_restarted(name, old.version, new.version):
                found[name] = old.first_version_of(name)
                break
    return found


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
