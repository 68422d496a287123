"""Say how to take a project's data back in time, and what that does to its migrations."""

from collections.abc import Iterator, Sequence

from cube.api.call import Call
from cube.api.render import rfc3339
from cube.data.deploys.migration_runs import (
    is_new_migration,
    migrations_after,
    started_after_ms,
    unread_runs,
)
from cube.data.explain.failures import volumes_named
from cube.data.recovery.migrations import Rewind, may_have_changed
from cube.data.recovery.project_backups import is_project, project_sets
from cube.data.recovery.volume_options import is_wal_archived
from cube.data.specs.database_servers import servers_in
from cube.data.volumes.claims import volume_reference
from cube.data.volumes.sets import VolumeSet
from cube.model.cluster import TIME_OFF_MS, ClusterState, Job
from cube.model.storage.operations import OperationStep, VolumeData
from cube.model.storage.requests import (
    StartBackup,
    StartFailover,
    StartImport,
    StartMove,
    StartRestore,
    StartUndo,
    new_name,
)
from cube.model.task import CommitReading, Task
from cube.model.units import format_time
from cube.postgres.core.archive import WINDOW_MS
from cube.scheduler.completions import has_run_once

READING_WAIT_MS = 5_000  # how long after a migration's end an answer may wait for its readings


async def wait_for_readings(call: Call, name: str) -> None:
    """Wait briefly until the databases have shown whether the job's migrations changed them.

    A failed migration is rolled back at once, which would otherwise always offer a restore.
    """
    cluster = call.api.cluster
    while True:
        state = call.whole_state
        data = (one for found in project_sets(state, name) for one in _data_of(state, found))
        runs = (unread_runs(state, one) for one in data)
        ended_ms = max((task.finished_at_ms for tasks in runs for task in tasks), default=0)
        wait_ms = min(READING_WAIT_MS, ended_ms + READING_WAIT_MS - call.api.now_ms())
        if wait_ms <= 0 or not await cluster.wait_index(state.index + 1, wait_ms):
            return
        call.state = cluster.state()


def rollback_advice(state: ClusterState, job: Job, version: int) -> str:
    """Offer a way to undo the migrations that have run since `version`. Return "" if none has.

    If the project has a database server, a migration is taken to concern only that.
    """
    tasks = migrations_after(state, job, version)
    if not tasks:
        return ""
    placed_ms = min(task.created_at_ms for task in tasks)
    sets = [
        found
        for found in project_sets(state, job.name)
        if any(record.created_at_ms < placed_ms for record in found.records)
    ]
    databases = [found for found in sets if _has_database(state, job, found)]
    starts = {found: _starts_ms(job, version, tasks, found) for found in databases or sets}
    changed = [found for found in starts if starts[found]]
    if not changed:
        return ""
    names = sorted({f"{job.name}/{group}" for found in changed for group in starts[found]})
    at_ms = min(start_ms for found in changed for start_ms in starts[found].values())
    verb, subject = ("has", "it") if len(names) == 1 else ("have", "they")
    ran = f"{', '.join(names)} {verb} run since v{version}"
    ran += f"; the rollback keeps any changes that {subject} made"
    lag_ms = _lag_ms(tasks, changed)
    if not (way_back := _way_back(state, job, changed, at_ms, lag_ms)):
        return f"{ran}, and there is no backup of {_named(changed)} to go back to"
    return (
        f"{ran}, and is complete without a restore\n"
        f"only if v{version} cannot use the data, or the migration has damaged it, "
        f"you can afterwards {way_back}"
    )


def _starts_ms(
    job: Job, version: int, tasks: Sequence[Task], volume_set: VolumeSet
) -> dict[str, int]:
    """Map each group that may have changed the set to the latest time before its first write."""
    tasks = [task for task in tasks if may_have_changed(job, task, volume_set.records)]
    starts = [
        (started_after_ms(task), task.group)
        for task in tasks
        if not _reading(task, volume_set).is_unchanged
    ]
    # The record of an earlier task may be gone, but that task was no older than its version.
    starts += [
        (entry.created_at_ms, forgotten.group)
        for forgotten in job.forgotten
        if any(task.group == forgotten.group for task in tasks)
        for entry in job.versions
        if version < entry.version and entry.created_at_ms < forgotten.at_ms
        if is_new_migration(job, forgotten.group, entry.version, version)
    ]
    return {group: at_ms for at_ms, group in sorted(starts, reverse=True)}


def _reading(task: Task, volume_set: VolumeSet) -> CommitReading:
    """Return the task's reading of the set's server, or an empty one unless there is exactly one."""
    found = [one for one in task.commit_readings if one.volume in volume_set.names]
    return found[0] if len(found) == 1 else CommitReading(volume_set.name)


def _lag_ms(tasks: Sequence[Task], sets: Sequence[VolumeSet]) -> int:
    """Return how far the servers' clocks, which date their commits, may have lagged cluster time.

    Where that was not measured, it is as much as Cube tolerates without a warning.
    """
    lags_ms = (_reading(task, found).clock_behind_ms for task in tasks for found in sets)
    return max(TIME_OFF_MS if lag_ms is None else lag_ms for lag_ms in lags_ms)


def _way_back(
    state: ClusterState, job: Job, changed: Sequence[VolumeSet], at_ms: int, lag_ms: int
) -> str:
    """Say how the changed sets can go back to `at_ms`, and what that loses. Return "" if they cannot."""
    data = {found: state.storage.data_of(*found.key) for found in changed}
    is_recent = state.now_ms - at_ms < WINDOW_MS
    if is_recent and all(is_wal_archived(state, one) for one in data.values()):
        reached_ms = min(_reachable_ms(state, found, at_ms) for found in changed)
        until_ms = at_ms - lag_ms if reached_ms == at_ms else reached_ms
        when = "just before the migration" if reached_ms == at_ms else "its last restore"
        kept = [found for found in project_sets(state, job.name) if found not in changed]
        keeps = f", and keeps {_named(kept)} unchanged" if kept else ""
        if until_ms:
            return (
                f"take {_named(changed)} back to {when}\n"
                f"that abandons all commits since {format_time(until_ms)}{keeps}: "
                + restore_commands(state, changed, until_ms)
            )
    if not (any(one.backup for one in data.values()) and state.settings.volumes.repository):
        return ""
    command = f"cube volume restore {job.name} --at {rfc3339(at_ms)}"
    if not is_project(state, job.name):
        command = restore_commands(state, changed, at_ms)
    return (
        f"take the data back to its last backup before {format_time(at_ms)}\n"
        f"that abandons all writes since that backup: {command}"
    )


def _reachable_ms(state: ClusterState, volume_set: VolumeSet, at_ms: int) -> int:
    """Return the last time up to `at_ms` to which the database can be replayed, or 0.

    Data that has been replaced has no archive until its next backup has ended.
    """
    key = volume_set.key
    for operation in reversed(state.storage.operations):
        request = operation.request
        if (
            operation.step is not OperationStep.DONE
            or new_name(request)
            or not operation.uses(*key)
        ):
            continue
        if isinstance(request, StartMove | StartFailover):
            key = request.key  # the earlier operations name the node that the data came from
        if operation.step_at_ms > at_ms:
            continue
        if isinstance(request, StartBackup):
            break
        if isinstance(request, StartRestore):
            return request.until_ms
        if isinstance(request, StartImport | StartUndo):
            return 0
    return at_ms


def _has_database(state: ClusterState, job: Job, volume_set: VolumeSet) -> bool:
    """Return True if the set belongs to a database server. Redis, which has no schema, is none."""
    groups = {name for name, server in servers_in(job.spec).items() if server.is_certain}
    is_postgres = any(data.timeline or data.databases for data in _data_of(state, volume_set))
    return is_postgres or any(record.group in groups for record in volume_set.records)


def _data_of(state: ClusterState, volume_set: VolumeSet) -> list[VolumeData]:
    return [state.storage.data_of(volume_set.node_id, name) for name in volume_set.named_volumes]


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
                f"any changes that {job.name}/{name} has made to this data since then are undone, "
                "and services that depend on it restart"
            )
