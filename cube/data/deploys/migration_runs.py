"""Decide which runs of one-shot groups may have changed data in a way that a rollback keeps.

A run is cleared if it repeats the older version's migration, if it only publishes files, or if its
PostgreSQL server has had no commit since it started. The WAL does not say who has committed, so a
visitor's write in those seconds prevents that proof, just as a migration of rows alone must.
"""

import re
from collections.abc import Iterator, Set

from msgspec.structs import replace

from cube.data.deploys.reruns import publishes_files
from cube.data.protection.standby_tasks import database_task
from cube.data.recovery.migrations import dependents_of, has_begun, rank_of
from cube.model.cluster import ClusterState, Job, JobVersion
from cube.model.job import GroupSpec, JobSpec
from cube.model.levels import LEVEL_0_8
from cube.model.lifecycle import TaskState
from cube.model.reasons import StopReason
from cube.model.storage.operations import VolumeData
from cube.model.storage.stored_values import refs_in_tasks
from cube.model.storage.volumes import written_by
from cube.model.task import Task

READING_MS_MAX = 60_000  # after a migration's end; later, others will have committed anyway

_SHELL = re.compile(r"^(\S*/)?(ba|da|a)?sh( -\w+)* ")
_SEPARATOR = re.compile(r"[;&|\n]+")
_PUBLISHING = re.compile(r"^(cp|rsync) |\b(collectstatic|assets:(precompile|install))\b")
_PREPARING = re.compile(r"(cd|chmod|chown|echo|ln|mkdir|rm|set|touch) ")


def migrations_after(state: ClusterState, job: Job, version: int) -> list[Task]:
    """Return the tasks of later versions whose changes to the data `version` may not expect."""
    return [
        task
        for task in _runs(state, job)
        if task.version > version or _is_deployed_again(job, task, version)
        if is_new_migration(job, task.group, task.version, version)
    ]


def _is_deployed_again(job: Job, task: Task, version: int) -> bool:
    """Return True if `version` has rolled the task's build back, and a later one has retried it.

    The retry finds the changes already made, so only the first run shows when that happened.
    """
    name = task.group
    own, target = job.entry_of(task.version), job.entry_of(version)
    if own is None or target is None or not target.is_rollback:
        return False
    rank = rank_of(own, name)
    target_rank = rank_of(target, name) if name in target.spec.groups else None
    was_rolled_back = rank > target_rank if rank and target_rank else not own.stable
    return was_rolled_back and any(
        _program(entry, name) == _program(own, name)
        for entry in job.versions
        if entry.version > version and name in entry.spec.groups
    )


def _runs(state: ClusterState, job: Job) -> Iterator[Task]:
    """Yield the migrations' tasks that may have run, unless a restore has undone them."""
    for task in state.tasks_of_job(job.id):
        spec = job.spec_of(task.version) or job.spec
        group = spec.groups.get(task.group)
        if group is None or not group.one_shot or not has_begun(task):
            continue
        is_undone = task.stop_reason is StopReason.VOLUME_RESTORED
        if not (is_undone or only_publishes_files(spec, task.group)):
            yield task


def is_new_migration(job: Job, name: str, version: int, since: int) -> bool:
    """Return True if the group of `version` may do more to the data than that of `since` has."""
    new, old = job.entry_of(version), job.entry_of(since)
    if new is None or old is None:
        return True
    if name not in new.spec.groups or name not in old.spec.groups:
        return name in new.spec.groups
    if _program(new, name) == _program(old, name):
        return False
    if not new.is_rollback:
        return True
    # A rollback repeats a migration, which is a later one only if it goes forward again.
    new_rank, old_rank = rank_of(new, name), rank_of(old, name)
    return new_rank is not None and (old_rank is None or new_rank > old_rank)


def _program(entry: JobVersion, name: str) -> tuple[GroupSpec, list[int | None]]:
    """Return the parts of a group that decide what it runs, and the versions of the files in them.

    A variable counts only if the command names it. The others are settings, such as a log level.
    """
    group = entry.spec.groups[name]
    words = set(re.findall(r"\w+", _command_line(group)))
    program = GroupSpec(
        image=entry.digests.get(group.image) or group.image,
        entrypoint=group.entrypoint,
        command=group.command,
        working_dir=group.working_dir,
        env={key: value for key, value in group.env.items() if key in words},
        mounts=tuple(replace(mount, shared=False) for mount in group.mounts),
    )
    return program, [entry.uses.get(ref.key) for ref in refs_in_tasks(program)]


def _command_line(group: GroupSpec) -> str:
    return " ".join((*group.entrypoint, *group.command))


def only_publishes_files(spec: JobSpec, name: str) -> bool:
    """Return True if a one-shot group writes files that a rollback replaces, and migrates nothing.

    Either its command says so, or the services only read those files, and it uses none that has data.
    """
    if not publishes_files(spec, name):
        return False
    group = spec.groups[name]
    script = _SHELL.sub("", _command_line(group))
    commands = [command.strip() for command in _SEPARATOR.split(script) if command.strip()]
    work = [command for command in commands if not _PREPARING.match(command)]
    if work and all(_PUBLISHING.search(one) and "migrat" not in one for one in work):
        return True
    stateful = {
        service: written
        for service, other in spec.groups.items()
        if not other.one_shot and (written := set(written_by(other)))
    }
    is_read_only = all(written.isdisjoint(written_by(group)) for written in stateful.values())
    return is_read_only and not _uses_any(spec, name, stateful.keys())


def _uses_any(spec: JobSpec, name: str, services: Set[str]) -> bool:
    """Return True if the group depends on one of the services, or names one."""
    group = spec.groups[name]
    values = [value for value in group.env.values() if isinstance(value, str)]
    words = re.findall(r"[\w-]+", " ".join((_command_line(group), *values)))
    return name in dependents_of(spec, services) or not services.isdisjoint(words)


def started_after_ms(task: Task) -> int:
    """Return the latest cluster time that is known to precede the start of a one-shot task.

    Task.started_at_ms is reported afterwards, perhaps after the first write.
    """
    return task.created_at_ms + task.start_delay_ms


def unread_runs(state: ClusterState, data: VolumeData) -> list[Task]:
    """Return the migrations that have just ended, and lack a reading of this volume's server.

    Only a running PostgreSQL server with a backup is read, and not after a job's first deploy.
    """
    is_wanted = data.backup and (data.timeline or data.databases) and state.level >= LEVEL_0_8
    server = database_task(state, data.node_id, data.name) if is_wanted else None
    if server is None:
        return []
    job = state.jobs[server.job_id]
    return [
        task
        for task in _runs(state, job)
        if task.ended and task.state is not TaskState.LOST  # which may still be running
        if task.version > job.versions[0].version
        if state.now_ms < task.finished_at_ms + READING_MS_MAX
        if all(reading.volume != data.name for reading in task.commit_readings)
    ]
