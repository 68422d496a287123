"""Enums for the reasons that the state stores as text in `Task.desired_reason` and `Task.reason`.

The fields are strings because other releases and drivers may write values unknown to this release.
Compare them through these enums, never with literals, so that `match` and `assert_never` catch
missing cases. The values appear in the log and in snapshots, so they must never change.
"""

from __future__ import annotations

import enum
import re
from typing import assert_never

from cube.model.units import format_duration, plural

IMAGE_CHECK = "HEALTHCHECK"  # name of the health check that is built into an image
PREEMPTED = "preempted by "  # prefix of a preempted task's desired_reason; `job.group` follows


class StopReason(enum.StrEnum):
    """The reason why a task should stop, stored in Task.desired_reason and PlannedStop.reason."""

    NONE = ""  # the task should run
    UPDATE = "update"
    ROLLOUT = "rollout"  # older spelling of UPDATE
    SCALE_DOWN = "scale_down"
    DRAIN = "drain"
    DRAIN_DEADLINE = "drain_deadline"
    REBALANCE = "rebalance"
    PREEMPTED = "preempted"  # stored as the PREEMPTED prefix plus a name
    DUPLICATE = "duplicate"  # another task occupies the same slot
    REPLACED = "replaced"  # the task was replaced while its node was down
    # LOST, FAILED and REJECTED mean that the task ended in the state of the same name and was
    # replaced.
    LOST = "lost"
    FAILED = "failed"
    REJECTED = "rejected"
    PARTNER_MOVED = "partner_moved"
    VOLUME_MOVED = "volume_moved"
    VOLUME_RESTORED = "volume_restored"
    VOLUME_FAILED_OVER = "volume_failed_over"
    NOT_ELIGIBLE = "not_eligible"
    GROUP_REMOVED = "group_removed"
    TASK_STOPPED = "task_stopped"  # a user stopped the task
    JOB_STOPPED = "job_stopped"  # a user stopped the job
    JOB_DELETED = "job_deleted"  # a user deleted the job
    RUN_REPLACED = "run_replaced"  # replaced by a newer run of the same cron job
    RUN_OVER = "run_over"
    OTHER = "other"  # unknown value from another release


_STOP_REASONS = {reason.value: reason for reason in StopReason}


def stop_reason_of(text: str) -> StopReason:
    """Return the enum member for a task's stored desired_reason."""
    if text.startswith(PREEMPTED):
        return StopReason.PREEMPTED
    return _STOP_REASONS.get(text, StopReason.OTHER)


def is_planned(reason: StopReason) -> bool:
    """Return True if a task that is stopped for this reason may first finish its requests.

    That does not apply to `cube stop`, to removing a job or to stopping a lost task.
    """
    match reason:
        case (
            StopReason.SCALE_DOWN
            | StopReason.UPDATE
            | StopReason.ROLLOUT
            | StopReason.DRAIN
            | StopReason.REBALANCE
            | StopReason.PREEMPTED
            | StopReason.NOT_ELIGIBLE
            | StopReason.GROUP_REMOVED
        ):
            return True
        case (
            StopReason.NONE
            | StopReason.DRAIN_DEADLINE
            | StopReason.DUPLICATE
            | StopReason.REPLACED
            | StopReason.LOST
            | StopReason.FAILED
            | StopReason.REJECTED
            | StopReason.PARTNER_MOVED
            | StopReason.VOLUME_MOVED
            | StopReason.VOLUME_RESTORED
            | StopReason.VOLUME_FAILED_OVER
            | StopReason.TASK_STOPPED
            | StopReason.JOB_STOPPED
            | StopReason.JOB_DELETED
            | StopReason.RUN_REPLACED
            | StopReason.RUN_OVER
            | StopReason.OTHER
        ):
            return False
        case _:
            assert_never(reason)


class TaskReason(enum.StrEnum):
    """A node's explanation of a task's state, stored in Task.reason and HistoryEntry.reason.

    Drivers report additional values, all of which describe failures.
    """

    NONE = ""
    # stopped because its node lost contact with the leader; counts as lost, not failed
    PARTITIONED = "partitioned"
    UNHEALTHY = "unhealthy"  # the task's health checks fail
    RESTART_ASKED = "restart_requested"
    CLEAN_EXIT = "clean_exit"  # the task exited with code 0, and its policy starts it again
    PARTNER_CHANGED = "partner_changed"  # the container whose network the task shared was replaced
    INTERRUPTED = "interrupted"  # stopped externally, by the engine, the host or `docker stop`
    # the task was stopped and removed by something other than Cube, leaving no trace
    VANISHED = "vanished"
    # the task never became healthy, and its checks still fail after the start period
    CHECK_FAILING = "check_failing"
    NO_LEASE = "no_lease"  # the task cannot start until a leader acknowledges its node
    # the task cannot start until the container whose network it shares is running
    NO_PARTNER = "no_partner"
    VOLUME_HELD = "volume_held"  # the task stays stopped while a move copies its volumes
    TIME_LIMIT = "time_limit"  # the task was stopped because it took longer than its group allows
    # the task is about to stop, but stays in service because no other task can take its requests
    LAST_REPLICA = "last_replica"
    HANDOVER = "handover"  # like LAST_REPLICA, but the proxies hold back new requests
    REQUESTS_OPEN = "requests_open"  # the task got its stop signal before it finished its requests
    NODE_DOWN = "node_down"
    NODE_LEFT = "node_left"
    # The next two are reported with `lost`, by a node whose engine has failed. With ENGINE_GONE, it
    # is certain that the task has stopped (cube.worker.core.outages).
    GIVEN_UP = "given_up"
    ENGINE_GONE = "engine_gone"
    DRIVER = "driver"  # any other value, describing an exit or a driver error


GIVE_UPS = (TaskReason.GIVEN_UP, TaskReason.ENGINE_GONE)
_TASK_REASONS = {reason.value: reason for reason in TaskReason}


def task_reason_of(text: str) -> TaskReason:
    """Return the enum member for a task's stored reason."""
    return _TASK_REASONS.get(text, TaskReason.DRIVER)


# Text that surrounds the original cause in a task's message when the task restarts or runs out of
# restarts. The last two alternatives of the pattern match messages from earlier releases.
_RESTARTED = "restarted: "
_RESTART_SUFFIX = re.compile(
    r"; (restarting in \w+ \(attempt \d+\)|gave up after \d+ restarts? in \w+"
    r"|attempt \d+ in [\d.]+ s|\d+ restarts within [\d.]+ s are used up)$"  # words: ok
)


def restarting(cause: str, delay_ms: int, attempt: int) -> str:
    """Format a message such as `exited with code 1; restarting in 2s (attempt 3)`."""
    return f"{cause}; restarting in {format_duration(delay_ms)} (attempt {attempt})"


def gave_up(cause: str, restarts: int, window_ms: int) -> str:
    """Format a message such as `exited with code 1; gave up after 3 restarts in 10m`.

    Return only the cause if no restarts were allowed.
    """
    if not restarts:
        return cause
    return f"{cause}; gave up after {plural(restarts, 'restart')} in {format_duration(window_ms)}"


def restarted(cause: str) -> str:
    """Format a message such as `restarted: exited with code 1` for a task that is running again."""
    return f"{_RESTARTED}{cause}"


def with_exit_code(message: str, exit_code: int | None, reason: str) -> str:
    """Append `(exit code N)` to a message unless it already contains the code.

    The code is omitted for a task that was unhealthy or took too long. Such a task was stopped by
    its node, so its exit code is meaningless.
    """
    if (
        exit_code is None
        or reason in (TaskReason.UNHEALTHY, TaskReason.TIME_LIMIT)
        or re.search(rf"\b{exit_code}\b", message)
    ):
        return message
    return f"{message} (exit code {exit_code})"


def cause_in(message: str) -> str:
    """Strip the restart details from a task's message and return the original cause."""
    return _RESTART_SUFFIX.sub("", message.removeprefix(_RESTARTED))


# The reasons after which a slot's earlier failures no longer count, because it has other data.
DATA_REPLACED = (StopReason.VOLUME_RESTORED, StopReason.VOLUME_FAILED_OVER)
