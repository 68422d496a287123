"""Decide whether a task counts for a version of its job, and whether a one-shot task must run."""

from collections.abc import Iterable, Sequence

from cube.data.deploys.reruns import publishes_files
from cube.data.recovery.migrations import is_later_migration
from cube.model.cluster import Job
from cube.model.exposure import loopback_ports
from cube.model.lifecycle import Desired, TaskState
from cube.model.reasons import StopReason
from cube.model.task import Task


def up_to_date(job: Job, task: Task, version: int = 0) -> bool:
    """Return True if the task can run as part of `version` (0 for the newest) without replacement."""
    version = version or job.version
    if task.version == version:
        return True
    if not job.same_container(task.group, task.version, version):
        return False
    # Outside the task network, the engine binds the ports, and a site changes their address.
    spec = None if task.number or not task.ports else job.spec_of(version)
    return spec is None or (
        loopback_ports(spec.groups[task.group]) == loopback_ports(job.group_of(task))
    )


def completed_by_itself(task: Task) -> bool:
    """Return True if the task completed successfully without being asked to stop."""
    if task.state is not TaskState.COMPLETED:
        return False
    if task.desired is Desired.RUN:
        return True
    # If the task never entered the stopping state, it had already exited when the stop request
    # arrived.
    stopping = any(
        entry.state is TaskState.STOPPING and entry.attempt == task.attempt
        for entry in task.history
    )
    return task.exit_code == 0 and not stopping


def is_undone(task: Task) -> bool:
    """Return True if the task has completed, but the data has since lost its changes."""
    return completed_by_itself(task) and task.stop_reason is StopReason.VOLUME_RESTORED


def has_run_once(job: Job, tasks: Iterable[Task], version: int = 0) -> bool:
    """Return True if the slot's one-shot task need not run for `version` (0 for the newest).

    After a rollback, it is tried again if the files in a volume may be another release's, if its
    dependency is replaced, or if the records of the earlier runs are gone. The deployment goes on
    if that attempt fails, because the program may be a migration that refuses the newer schema.
    """
    tasks = sorted(tasks, key=lambda task: (task.fence, task.created_at_ms))
    version = version or job.version
    completed = [task for task in tasks if completed_by_itself(task)]
    if not completed:
        return any(_has_failed_in_rollback(job, task, version) for task in tasks)
    if not _has_migrated(job, completed, version):
        return False
    return version != job.version or not _must_try(job, tasks)


def is_optional(job: Job, ended: Sequence[Task]) -> bool:
    """Return True if the newest version goes on even if the slot's one-shot task fails."""
    completed = [task for task in ended if completed_by_itself(task)]
    if not completed:
        return job.versions[-1].is_rollback
    return _has_migrated(job, completed, job.version)


def _has_failed_in_rollback(job: Job, task: Task, version: int) -> bool:
    entry = job.entry_of(task.version)
    is_rollback = entry is not None and entry.is_rollback
    return is_rollback and has_failed_once(task) and up_to_date(job, task, version)


def has_failed_once(task: Task) -> bool:
    """Return True if a one-shot task has failed, is being restarted, or was cut short."""
    if completed_by_itself(task):
        return False
    has_ended = task.state in (TaskState.FAILED, TaskState.REJECTED) and task.desired is Desired.RUN
    return has_ended or task.attempt > 1 or task.stop_reason is StopReason.UPDATE


def _must_try(job: Job, tasks: Sequence[Task]) -> bool:
    """Return True if the deployment has yet to try a task that the slot's last one may stand for."""
    last = tasks[-1]
    if job.deployment is None or not job.deployment.is_open:
        return False
    is_restarted = job.versions[-1].group_restarts.get(last.group) == job.version
    if not (is_restarted or publishes_files(job.spec, last.group)):
        return False
    if is_undone(last):
        return True  # a restore of the database alone leaves its files in place
    if completed_by_itself(last):
        return not job.same_but_restarted(last.group, last.version, job.version)
    return last.version != job.version or not has_failed_once(last)


def _has_migrated(job: Job, completed: Sequence[Task], version: int) -> bool:
    """Return True if the data suits `version`, given a slot's completed tasks, oldest first.

    Only the most recently completed task counts, so a rollback after a failed migration does not
    rerun the previous one. Neither does a rollback after a successful migration, because tools such
    as Alembic refuse a database that is newer than their scripts. But a rollback may also return to
    a later migration than the last, whose changes a restore may have undone. That one runs again.
    A task that was undone does not count, so the one before it stands for the restored data.
    """
    last = next((task for task in reversed(completed) if not is_undone(task)), None)
    if last is None:
        return False
    if up_to_date(job, last, version):
        return True
    # `cube restart` reruns a task that a rollback has not changed, but no older migration.
    is_newer = not job.same_but_restarted(last.group, last.version, version)
    is_same = job.same_but_restarted if is_newer else job.same_container
    return any(
        entry.is_rollback
        and last.version < entry.version <= version
        and not is_later_migration(job, entry, last)
        and is_same(last.group, entry.version, version)
        for entry in job.versions
    )
