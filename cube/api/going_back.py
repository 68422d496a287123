"""Say how to take a project's data back in time, and what that does to its migrations."""

from collections.abc import Iterator, Sequence

from cube.api.render import rfc3339
from cube.data.explain.failures import volumes_named
from cube.data.recovery.migrations import Rewind, may_have_changed, migrations_after
from cube.data.recovery.project_backups import is_project, project_sets
from cube.data.recovery.volume_options import is_wal_archived
from cube.data.specs.database_servers import servers_in
from cube.data.volumes.claims import volume_reference
from cube.data.volumes.sets import VolumeSet
from cube.model.cluster import ClusterState, Job
from cube.model.storage.operations import OperationStep
from cube.model.storage.requests import StartBackup, StartImport, StartRestore, StartUndo, new_name
from cube.model.task import Task
from cube.model.units import format_time
from cube.postgres.core.archive import WINDOW_MS
from cube.scheduler.restart import has_run_once


def rollback_advice(state: ClusterState, job: Job, version: int) -> str:
    """Say how to undo the migrations that have run since `version`. Return "" if none has."""
    tasks = migrations_after(state, job, version)
    if not tasks:
        return ""
    at_ms = _before_ms(job, version, tasks)
    changed = [
        found
        for found in project_sets(state, job.name)
        if any(record.created_at_ms < at_ms for record in found.records)
        if any(may_have_changed(job, task, found.records) for task in tasks)
    ]
    if not changed:
        return ""
    names = ", ".join(sorted({f"{job.name}/{task.group}" for task in tasks}))
    return (
        f"{names} has run since v{version}, and a rollback does not undo its changes; "
        + _way_back(state, job, changed, at_ms)
    )


def _before_ms(job: Job, version: int, tasks: Sequence[Task]) -> int:
    """Return the latest time that is known to precede the first write of these migrations.

    That is when the first task was placed. Its start is reported afterwards, perhaps after a write.
    """
    first = min(tasks, key=lambda task: task.created_at_ms)
    groups = {task.group for task in tasks}
    forgotten_ms = max((one.at_ms for one in job.forgotten if one.group in groups), default=0)
    # The record of an earlier task may be gone, but that task was no older than its version.
    deployed_ms = (
        entry.created_at_ms
        for entry in job.versions
        if version < entry.version and entry.created_at_ms < forgotten_ms
        if not all(job.same_but_restarted(name, entry.version, version) for name in groups)
    )
    return min([first.created_at_ms, *deployed_ms])


def _way_back(state: ClusterState, job: Job, changed: Sequence[VolumeSet], at_ms: int) -> str:
    """Name the command that takes the changed sets back to `at_ms`, and what it loses."""
    data = {found: state.storage.data_of(*found.key) for found in changed}
    is_recent = state.now_ms - at_ms < WINDOW_MS
    archived = [found for found in changed if is_recent and is_wal_archived(state, data[found])]
    reached_ms = {found: _reachable_ms(state, found, at_ms) for found in archived}
    exact = [found for found in archived if reached_ms[found]]
    others = [found for found in changed if found not in exact]
    if exact and not any(_has_database(job, found) for found in others):
        until_ms = min(reached_ms[found] for found in exact)
        when = "just before it" if until_ms == at_ms else "its last restore"
        kept = [found for found in project_sets(state, job.name) if found not in exact]
        keeps = f", and keeps {_named(kept)} unchanged" if kept else ""
        return (
            f"to take {_named(exact)} back to {when}, which abandons all commits since "
            f"{format_time(until_ms)}{keeps}, run this after the rollback: "
            + restore_commands(state, exact, until_ms)
        )
    backups = [one.backup for one in data.values() if one.backup]
    if not (backups and state.settings.volumes.repository):
        return f"there is no backup of {_named(changed)} to go back to"
    command = f"cube volume restore {job.name} --at {rfc3339(at_ms)}"
    if not is_project(state, job.name):
        command = restore_commands(state, changed, at_ms)
    return (
        f"to take the data back to its last backup before {format_time(at_ms)}, which abandons all "
        f"writes since that backup, run this after the rollback: {command}"
    )


def _reachable_ms(state: ClusterState, volume_set: VolumeSet, at_ms: int) -> int:
    """Return the last time up to `at_ms` to which the database can be replayed, or 0.

    Data that has been replaced has no archive until its next backup has ended.
    """
    for operation in reversed(state.storage.operations):
        request = operation.request
        is_done = operation.step is OperationStep.DONE and operation.step_at_ms <= at_ms
        if not is_done or new_name(request) or not operation.uses(*volume_set.key):
            continue
        if isinstance(request, StartBackup):
            break
        if isinstance(request, StartRestore):
            return request.until_ms
        if isinstance(request, StartImport | StartUndo):
            return 0
    return at_ms


def _has_database(job: Job, volume_set: VolumeSet) -> bool:
    """Return True if the set belongs to a database server. Redis, which has no schema, is none."""
    groups = {name for name, server in servers_in(job.spec).items() if server.is_certain}
    return any(record.group in groups for record in volume_set.records)


def _named(sets: Sequence[VolumeSet]) -> str:
    return volumes_named(tuple(name for found in sets for name in found.named_volumes))


def restore_commands(state: ClusterState, sets: Sequence[VolumeSet], at_ms: int) -> str:
    """Return a command line that restores each set.

    The time has milliseconds, because --at extends a whole second to its end.
    """
    references = (volume_reference(state, found.node_id, found.named_volumes[0]) for found in sets)
    return "; ".join(f"cube volume restore {name} --at {rfc3339(at_ms)}" for name in references)


def rewind_warnings(state: ClusterState, job: Job, effect: Rewind) -> Iterator[str]:
    """Yield a warning for each migration whose changes the data loses."""
    undone = {task.id for task in effect.undone}
    valid = [task for task in state.tasks_of_job(job.id) if task.id not in undone]
    for name in sorted({task.group for task in effect.undone}):
        own = (task for task in valid if task.group == name)
        if name in job.spec.groups and not has_run_once(job, own):
            yield (
                f"{job.name}/{name} has run since then, and will run again; services that depend on "
                "it are stopped until it completes; to undo its changes, roll back first"
            )
        else:
            yield (
                f"the changes that {job.name}/{name} has made since then are undone, and services "
                "that depend on it restart"
            )
