"""The states of tasks and nodes, and the transitions between them.

TASK_MOVES is the only definition of a task's valid transitions. Within an attempt, a task only
moves forward. A new attempt (a restart in place) can follow any non-final state, and starts at
`pending` or later.

    pending → scheduled → preparing → starting → running → stopping → completed | failed
                  └──────────┴──────────┴→ rejected          any non-final state → lost

Only a report from the task's own node can move a task out of `lost`. If the node returns before the
task is replaced (the desired state is still `run`), the task continues in the state that the node
reports.
"""

import enum

from cube.model.reasons import TaskReason


class TaskState(enum.StrEnum):
    PENDING = "pending"  # the task is on its node, waiting for the restart delay to pass
    SCHEDULED = "scheduled"  # the task is assigned to a node, but the node has not picked it up yet
    PREPARING = "preparing"  # pulling the image and creating directories
    STARTING = "starting"
    RUNNING = "running"
    STOPPING = "stopping"
    # the task was stopped on request, or is a batch task that exited with code 0
    COMPLETED = "completed"
    FAILED = "failed"  # the task exited without completing and has no restarts left
    REJECTED = "rejected"  # the node rejected the task without running it
    LOST = "lost"  # the task's node was declared down, or has given the task up


LOOP_CRASHES_MIN = 4  # this many crashes make a loop, and exhaust a job file's default restarts
GIVE_UP_MS = 30_000  # how long an engine may be gone before its node gives up its tasks


class Desired(enum.StrEnum):
    """The desired state of a task, set only by apply().

    The state advances in the order `run`, `stop`, `remove`.
    """

    RUN = "run"
    STOP = "stop"
    REMOVE = "remove"


# The reason recorded when a node stops a task after losing contact with the leader. The task counts
# as lost, not as failed.
PARTITIONED = TaskReason.PARTITIONED


# The reason recorded when a node stops an attempt because the health checks failed.
UNHEALTHY = TaskReason.UNHEALTHY

# The reason recorded when an attempt is stopped externally. The attempt counts as incomplete,
# regardless of its exit code.
INTERRUPTED = TaskReason.INTERRUPTED
VANISHED = TaskReason.VANISHED

# Reasons for a restart that is not the task's fault and does not count as a failure.
RESTART_ASKED = TaskReason.RESTART_ASKED
PARTNER_CHANGED = TaskReason.PARTNER_CHANGED
VOLUME_HELD = TaskReason.VOLUME_HELD
CLEAN_EXIT = TaskReason.CLEAN_EXIT
NO_FAILURES = frozenset(
    {RESTART_ASKED, PARTNER_CHANGED, INTERRUPTED, VANISHED, VOLUME_HELD, CLEAN_EXIT}
)


class Health(enum.StrEnum):
    """A task's health, as reported by its node. NONE means that the group has no checks."""

    NONE = "none"
    UNKNOWN = "unknown"
    HEALTHY = "healthy"
    UNHEALTHY = "unhealthy"


class GossipStatus(enum.StrEnum):
    """A node's status according to gossip. Nodes unknown to gossip have no status."""

    ALIVE = "alive"
    SUSPECT = "suspect"
    DEAD = "dead"
    LEFT = "left"


class NodeStatus(enum.StrEnum):
    """A node's status, set by the leader's membership loop.

    A node that is marked as down becomes suspect as soon as it reports a running task.
    """

    READY = "ready"
    SUSPECT = "suspect"
    DOWN = "down"
    LEFT = "left"


_S = TaskState
ENDED = frozenset({_S.COMPLETED, _S.FAILED, _S.REJECTED, _S.LOST})
# Task states that are not indexed. Most tasks are in one of these states at any time, so an index
# would cost an entry per task and save little scanning.
UNINDEXED = frozenset({_S.SCHEDULED, _S.RUNNING})
_STOPPING_OR_ENDED = {_S.STOPPING, _S.COMPLETED, _S.FAILED, _S.LOST}

TASK_MOVES: dict[TaskState, frozenset[TaskState]] = {
    _S.PENDING: frozenset({_S.PREPARING, _S.STARTING, _S.RUNNING, *_STOPPING_OR_ENDED}),
    _S.SCHEDULED: frozenset(
        {_S.PREPARING, _S.STARTING, _S.RUNNING, _S.REJECTED, *_STOPPING_OR_ENDED}
    ),
    _S.PREPARING: frozenset({_S.STARTING, _S.RUNNING, _S.REJECTED, *_STOPPING_OR_ENDED}),
    _S.STARTING: frozenset({_S.RUNNING, _S.REJECTED, *_STOPPING_OR_ENDED}),
    _S.RUNNING: frozenset(_STOPPING_OR_ENDED),
    _S.STOPPING: frozenset({_S.COMPLETED, _S.FAILED, _S.LOST}),
    _S.COMPLETED: frozenset(),
    _S.FAILED: frozenset(),
    _S.REJECTED: frozenset(),
    _S.LOST: frozenset({_S.PENDING, _S.RUNNING, _S.STOPPING, _S.COMPLETED, _S.FAILED}),
}

NEW_ATTEMPT_STATES = frozenset(
    {_S.PENDING, _S.PREPARING, _S.STARTING, _S.RUNNING, _S.STOPPING, _S.COMPLETED, _S.FAILED}
)

_DESIRED_ORDER = {Desired.RUN: 0, Desired.STOP: 1, Desired.REMOVE: 2}


def may_move(state: TaskState, attempt: int, to_state: TaskState, to_attempt: int) -> bool:
    """Return True if a node may report this change to a task's state and attempt number."""
    if to_attempt == attempt:
        return to_state in TASK_MOVES[state]
    if to_attempt > attempt:
        return to_state in NEW_ATTEMPT_STATES and (state not in ENDED or state is TaskState.LOST)
    return False


def further(desired: Desired, wanted: Desired) -> Desired:
    """Return the later of two desired states, because the desired state never moves backwards."""
    return max(desired, wanted, key=_DESIRED_ORDER.__getitem__)
