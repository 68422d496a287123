"""Enums for the reasons that the state stores for tasks and nodes.

The fields are strings because other releases and drivers may write values unknown to this release.
Compare them through these enums, never with literals, so that `match` and `assert_never` catch
missing cases. The values appear in the log and in snapshots, so they must never change.
"""

import enum
from typing import assert_never

IMAGE_CHECK = "HEALTHCHECK"  # name of the health check that is built into an image
OOM_KILLED = "oom_killed"  # the reason of an attempt that ran out of memory
PREEMPTED = "preempted by "  # prefix of a preempted task's desired_reason; `job.group` follows


class NodeReason(enum.StrEnum):
    """The values of Node.status_reason that rules depend on. Any other value is only displayed.

    They are codes. To reword one, change Node.display_reason.
    """

    SILENT = "no heartbeat"
    RESTARTING = "planned restart"
    # the agent is silent, while all of its tasks answer other nodes
    ANSWERING = "its agent is silent, but its tasks still answer"
    # the node reported a running task while it was marked as down
    REVIVED = "it was down, and its tasks run"
    # a recovery or restore could not remove the node yet, because of a lease
    LEFT_BEHIND = "left behind when the cluster was recovered"
    # the node would be down, but too many nodes failed at once
    BRAKED = (
        "looks down, and so do too many others at once: its tasks are not replaced"  # words: ok
    )


class StopReason(enum.StrEnum):
    """The reason why a task should stop, stored in Task.desired_reason and PlannedStop.reason."""

    NONE = ""  # the task should run
    UPDATE = "update"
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


def preemptor_in(text: str) -> str:
    """Return the `job.group` in a preempted task's desired_reason, or "" for any other reason."""
    return text.removeprefix(PREEMPTED) if text.startswith(PREEMPTED) else ""


def stop_reason_of(text: str) -> StopReason:
    """Return the enum member for a task's stored desired_reason."""
    if preemptor_in(text):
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
    NO_DEPENDENCY = "no_dependency"  # the task waits for a service in its `depends_on` to come back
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


# The reasons after which a slot's earlier failures no longer count, because it has other data.
DATA_REPLACED = (StopReason.VOLUME_RESTORED, StopReason.VOLUME_FAILED_OVER)
