"""Decide when a task has used up its group's `time_limit`.

The limit counts from the task's placement, on the node's monotonic clock, so it needs no leader.
"""

from cube.model.launch import Observation, RunState
from cube.model.reasons import TaskReason
from cube.model.units import format_duration
from cube.worker.core.local_task import BEFORE_ENDING, Cause, LocalTask


def deadline_ms(local: LocalTask) -> int | None:
    """Return when the task must be stopped, or None if no limit applies to it."""
    if local.group.time_limit_ms and local.is_wanted and local.phase in BEFORE_ENDING:
        return local.placed_ms + local.group.time_limit_ms
    return None


def exceeded(local: LocalTask, now_ms: int) -> Cause | None:
    """Return the cause with which the task fails if its time is up, or else None."""
    end_ms = deadline_ms(local)
    if end_ms is None or now_ms < end_ms:
        return None
    limit = format_duration(local.group.time_limit_ms)
    return Cause(TaskReason.TIME_LIMIT, f"exceeded its time limit of {limit}")


def recover_age(local: LocalTask, seen: Observation, wall_ms: int, now_ms: int) -> None:
    """Correct `placed_ms` from an attempt that an earlier agent started.

    The time in the cluster state stands still while nothing changes, so it may understate the
    task's age. An attempt that has exited is judged by its age at that moment.
    """
    task = local.task
    is_running = seen.state is RunState.RUNNING
    assert task is not None
    until_ms = wall_ms if is_running else seen.finished_at_ms
    if until_ms and seen.started_at_ms:
        before_ms = (task.started_at_ms or task.state_at_ms) - task.created_at_ms
        local.placed_ms = now_ms - before_ms - (until_ms - seen.started_at_ms)
