"""Decide whether and when to restart a task on this node after an attempt ends.

After the agent restarts, it reads earlier task restarts from the task's history. The history holds
only 20 entries, or about six attempts. A policy that allows more attempts per window is therefore
enforced less strictly after an agent restart.
"""

import hashlib

import msgspec

from cube.model.backoff import doubling_ms
from cube.model.ids import TaskId
from cube.model.job import JobType, RestartCondition, RestartPolicy
from cube.model.lifecycle import NO_FAILURES, TaskState
from cube.model.task import Task

# Add up to a tenth of the delay as jitter, to avoid a thundering herd after an outage.
JITTER_PART = 10
JITTER_MS_MAX = 200  # more would add up, and keep a service down for longer than Docker does
GOOD_RUN_MS = 10_000  # a run of this length resets the delay, as in Docker
DELAY_MS_MIN = 100  # minimum delay, so that a policy with zero delay does not cause a busy loop


class RestartAfter(msgspec.Struct, frozen=True):
    delay_ms: int


class Final(msgspec.Struct, frozen=True):
    """The decision not to restart a task. `exhausted` is True if the task has no restarts left."""

    state: TaskState
    exhausted: bool = False


def after_end(
    policy: RestartPolicy,
    job_type: JobType,
    is_success: bool,
    recent_restarts: int | None,
    quick_restarts: int,
    task_id: TaskId,
    attempt: int,
) -> RestartAfter | Final:
    """Decide whether to restart a task whose attempt ended without being asked to stop.

    `is_success` is True if the attempt ran and exited with code 0. `recent_restarts` is the number
    of restarts within the policy's window, or None if the limit does not apply. `quick_restarts` is
    the number of restarts since the last run of GOOD_RUN_MS.
    """
    if is_success:
        runs_to_completion = job_type in (JobType.BATCH, JobType.CRON)
        if runs_to_completion or policy.policy is not RestartCondition.ALWAYS:
            return Final(TaskState.COMPLETED)
    if policy.policy is RestartCondition.NEVER:
        return Final(TaskState.FAILED)
    if recent_restarts is not None and recent_restarts >= policy.attempts:
        return Final(TaskState.FAILED, exhausted=True)
    delay_ms = doubling_ms(quick_restarts + 1, policy.delay_ms, policy.max_delay_ms)
    delay_ms = max(delay_ms, DELAY_MS_MIN)
    jitter_ms = min(delay_ms // JITTER_PART, JITTER_MS_MAX)
    return RestartAfter(delay_ms + spread_ms(f"{task_id}/{attempt}", jitter_ms))


def spread_ms(key: str, span_ms: int) -> int:
    """Return a deterministic jitter from 0 to `span_ms` inclusive, derived from `key`."""
    digest = hashlib.blake2b(key.encode(), digest_size=4).digest()
    return int.from_bytes(digest, "big") % (span_ms + 1)


def restart_times(task: Task, leader_now_ms: int, now_ms: int) -> list[int]:
    """Return the times of the restarts in the task's history, on this process's monotonic clock.

    The times may be negative. They allow a restarted agent to continue counting restarts where the
    previous agent left off.
    """
    first_seen: dict[int, int] = {}
    for entry in task.history:
        if entry.attempt > 1 and entry.reason not in NO_FAILURES:
            first_seen.setdefault(entry.attempt, entry.at_ms)
    return [now_ms - max(0, leader_now_ms - at_ms) for at_ms in first_seen.values()]
