"""What tasks failed of. The one place that tells failures from endings and restarts that were planned:
a task that was stopped, moved, updated or restarted on request has not failed."""

from __future__ import annotations

from collections.abc import Sequence
from typing import assert_never

from cube.model.cluster import Job
from cube.model.diagnostics.explain import Reason
from cube.model.ids import NodeId
from cube.model.job import GroupSpec
from cube.model.lifecycle import NO_FAILURES, TaskState
from cube.model.reasons import TaskReason, cause_in, task_reason_of, with_exit_code
from cube.model.task import Task
from cube.model.units import format_duration
from cube.scheduler.restart import up_to_date

BAD_ENDS = frozenset({TaskState.FAILED, TaskState.REJECTED})
FAILING_MIN = 5  # failures of a group on one node within FAILING_MS: it is avoided (as in Swarm)
FAILING_MS = 300_000  # a failure older than this is forgotten
FLAPS = 3  # failures in a slot within FLAP_MS: once may be bad luck
FLAP_MS = 600_000
SETTLED_MS = 60_000  # a task that runs again for so long has got over a single failure


def is_failure(state: TaskState, reason: str) -> bool:
    """Return True if a task that is, or was, in this state with this reason has failed."""
    match state:
        case TaskState.STOPPING | TaskState.COMPLETED | TaskState.LOST:
            return False  # the reason says why it was to end
        case (
            TaskState.PENDING
            | TaskState.SCHEDULED
            | TaskState.PREPARING
            | TaskState.STARTING
            | TaskState.RUNNING
            | TaskState.FAILED
            | TaskState.REJECTED
        ):
            pass
        case _:
            assert_never(state)
    code = task_reason_of(reason)
    match code:
        case TaskReason.NONE:
            return state in BAD_ENDS
        case TaskReason.UNHEALTHY | TaskReason.DRIVER:
            return True
        case (
            TaskReason.CHECK_FAILING
            | TaskReason.PARTITIONED
            | TaskReason.RESTART_ASKED
            | TaskReason.PARTNER_CHANGED
            | TaskReason.INTERRUPTED
            | TaskReason.VANISHED
            | TaskReason.NO_LEASE
            | TaskReason.NO_PARTNER
            | TaskReason.NODE_DOWN
            | TaskReason.NODE_LEFT
        ):
            return False
        case _:
            assert_never(code)


def last_words(task: Task) -> str:
    """What the task says of itself, with its exit code."""
    said = task.message or task.reason or task.state.value
    return with_exit_code(said, task.exit_code, task.reason)


def present_failure(task: Task) -> Reason | None:
    """What the task has failed of, or fails of now: of its present attempt, or of the one before while
    the next has not begun to run."""
    if not is_failure(task.state, task.reason):
        return None
    cause = cause_in(task.message or task.reason or task.state.value)
    said = with_exit_code(cause, task.exit_code, task.reason)
    if task.oom_killed and "out of memory" not in said:
        said = f"out of memory: {said}"
    have = "" if task.exit_code is None else f"exit code {task.exit_code}"
    return Reason(task.reason or task.state.value, said, "", have)


def failures_of(task: Task) -> list[Reason]:
    """All that is remembered of the task, newest first, each once."""
    found = [present_failure(task)]
    found += [
        Reason(entry.reason or entry.state.value, cause_in(entry.message or entry.reason))
        for entry in reversed(task.history)
        if (entry.reason or entry.message) and is_failure(entry.state, entry.reason)
    ]
    told: list[Reason] = []
    for one in found:  # an entry of the history has no exit code: it may say less of the same
        if one is not None and not any(one.message in other.message for other in told):
            told.append(one)
    return told


def begun_after(task: Task, earlier: Sequence[Task]) -> Reason | None:
    """The failure because of which the task's present attempt began, or begins; None: there was another
    cause. `earlier`: ended tasks of its slot and version, oldest first."""
    if task.attempt == 1:
        if not earlier or earlier[-1].state not in BAD_ENDS:
            return None
        return present_failure(earlier[-1])
    own = [entry for entry in task.history if entry.attempt == task.attempt and entry.reason]
    if own and not is_failure(own[0].state, own[0].reason):
        return None
    if own:
        return Reason(own[0].reason, cause_in(own[0].message or own[0].reason))
    # Its node has merged the reports: the newest failure that is remembered will be like it.
    found = failures_of(task)
    return found[0] if found else None


# Nodes on which a group keeps failing


def failing_nodes(
    job: Job, group: GroupSpec, tasks: Sequence[Task], now_ms: int
) -> dict[NodeId, int]:
    """The nodes on which the group keeps failing, by id, with the number of failures there. It goes there
    only when it fits nowhere else. `tasks`: all that are remembered of the group.

    Restarts in place count, and rejections; what an older container did says nothing about the newest.
    Source: moby/swarmkit manager/scheduler/nodeinfo.go, taskFailed and countRecentFailures."""
    since_ms = now_ms - FAILING_MS
    counted: dict[NodeId, int] = {}
    for task in tasks:
        if task.restarts == 0 and not failed_since(task, since_ms):
            continue
        count = failures_since(task, since_ms)
        if count and up_to_date(job, task):
            counted[task.node_id] = counted.get(task.node_id, 0) + count
    return {node_id: count for node_id, count in sorted(counted.items()) if count >= FAILING_MIN}


def failed_since(task: Task, since_ms: int) -> bool:
    """It ended as failed or rejected after `since_ms`."""
    return task.state in BAD_ENDS and task.state_at_ms > since_ms


def failures_since(task: Task, since_ms: int) -> int:
    """Attempts of the task that failed after `since_ms`; those restarted by hand did not. Reports may
    have been merged, so attempts are counted by their numbers; a history keeps the last six or so."""
    count = 0
    for before, entry in zip(task.history, task.history[1:], strict=False):
        if entry.at_ms > since_ms:
            by_hand = entry.reason in NO_FAILURES
            has_ended = entry.state in BAD_ENDS and is_failure(entry.state, entry.reason)
            count += max(0, entry.attempt - before.attempt - by_hand) + has_ended
    return count


# Tasks that run now, and fail again and again


def flaps(job: Job, group: GroupSpec, tasks: Sequence[Task], now_ms: int) -> str | None:
    """What is said of one slot whose tasks, oldest first, are these; None: it does not flap."""
    live = next((task for task in reversed(tasks) if task.live), None)
    if live is None or not live.serving:
        return None  # that is told otherwise
    # A rejected task never ran: what kept it from starting, such as a port in use, is over now.
    counted = [
        task
        for task in tasks
        if up_to_date(job, task, live.version) and task.state is not TaskState.REJECTED
    ]
    lately = sum(failures_since(task, now_ms - FLAP_MS) for task in counted)
    up_ms = max(0, now_ms - live.started_at_ms)
    if lately < FLAPS:
        earlier = [task for task in counted if task.ended]
        if up_ms >= SETTLED_MS or begun_after(live, earlier) is None:
            return None
    lately = max(1, lately)
    parts = [f"failed {_times(lately)} in the last {format_duration(FLAP_MS)}"]
    if live.restarts > 1:
        parts.append(f"restarted {_times(live.restarts)} on its node")
    if live.reschedules > 1:
        parts.append(f"rescheduled {_times(live.reschedules)} in a row")
    since = f"been running for {format_duration(up_ms)}" if up_ms >= 1000 else "just started"
    return f"has {since}, but {', '.join(parts)}"


def _times(count: int) -> str:
    return "once" if count == 1 else f"{count} times"
