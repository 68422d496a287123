"""Decide what a deploy starts again although the file has not changed it.

`docker compose up` starts every container that is not running. Cube does that wherever the result
could differ: for a task that has failed, and for a one-shot group whose dependency was replaced.
"""

from collections.abc import Iterable

from cube.data.recovery.migrations import dependents_of
from cube.data.specs.database_servers import servers_in
from cube.model.cluster import Job
from cube.model.deployment import DeploymentStatus
from cube.model.job import PRE_START, GroupSpec, JobSpec, JobType
from cube.model.lifecycle import Desired, TaskState
from cube.model.storage.volumes import written_by
from cube.model.task import Task


def has_failed(job: Job, tasks: Iterable[Task]) -> bool:
    """Return True if deploying the job's newest version again would be another attempt."""
    if job.deployment is None:
        return False
    if job.deployment.status is DeploymentStatus.FAILED and not job.stopped:
        return True
    newest = {(task.group, task.slot): task for task in sorted(tasks, key=lambda one: one.fence)}
    return any(
        is_down(group, task)
        for (name, slot), task in newest.items()
        if (group := job.spec.groups.get(name))
        if job.same_container(name, task.version, job.version)
        if (slot < group.count or job.spec.is_everywhere(group))
    )


def is_down(group: GroupSpec, task: Task) -> bool:
    """Return True if the task has failed, or is a server that has quit."""
    if task.desired is not Desired.RUN:
        return False
    if task.state is TaskState.COMPLETED:
        return group.has_clients and not group.one_shot
    return task.state in (TaskState.FAILED, TaskState.REJECTED)


def restarted_groups(job: Job, before: int) -> set[str]:
    """Return the unchanged groups that start again, because the newest version replaces others.

    `before` is the version that it follows. A replaced dependency may lack what a one-shot group
    has done to it, such as a database with another volume.
    """
    groups = job.spec.groups
    if job.spec.type is not JobType.SERVICE:
        return set()
    kept = {name for name in groups if job.same_container(name, before, job.version)}
    changed = [name for name in groups if not job.same_but_restarted(name, before, job.version)]
    # As under Docker Compose, a hook runs only for a new container of its service.
    awaited = {other for name in changed for other in groups[name].depends_on}
    one_shots = {
        name
        for name in dependents_of(job.spec, changed)
        if groups[name].one_shot and (PRE_START not in name or name in awaited)
    }
    followers = {
        name
        for name, group in groups.items()
        if any(other in groups and other not in kept for other in group.depends_on_restart)
    }
    return {name for name in kept & (one_shots | followers) if not groups[name].cron}


def publishes_files(spec: JobSpec, name: str) -> bool:
    """Return True if a one-shot group can write files that are not a database server's."""
    group = spec.groups[name]
    databases = {server.source for server in servers_in(spec).values()}
    return group.one_shot and not databases.issuperset(written_by(group))
