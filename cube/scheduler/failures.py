"""Classify and describe task failures.

This is the only place that distinguishes failures from planned stops and restarts. A task that was
stopped, moved, updated or restarted on request has not failed.
"""

from collections.abc import Sequence
from itertools import pairwise
from typing import assert_never

from cube.model.cluster import ClusterState, Job
from cube.model.diagnostics.explain import Reason
from cube.model.diagnostics.refusals import IMAGE_PLATFORM
from cube.model.ids import NodeId
from cube.model.job import GroupSpec
from cube.model.lifecycle import LOOP_CRASHES_MIN, NO_FAILURES, TaskState
from cube.model.reasons import OOM_KILLED, TaskReason, task_reason_of
from cube.model.task import HistoryEntry, Task
from cube.model.units import format_duration
from cube.scheduler.completions import up_to_date

FAILED_STATES = frozenset({TaskState.FAILED, TaskState.REJECTED})
# A group avoids a node after failing on it this many times within `FAILING_WINDOW_MS` (as in Docker
# Swarm).
FAILING_MIN = 5
FAILING_WINDOW_MS = 300_000  # failures older than this are ignored
# A slot is flapping after this many failures within `FLAP_WINDOW_MS`. A single failure may be bad luck.
FLAP_FAILURES_MIN = 3
FLAP_WINDOW_MS = 600_000
SETTLED_MS = 60_000  # uptime after which a task counts as recovered from a single failure


def is_failure(state: TaskState, reason: str) -> bool:
    """Return True if this combination of task state and reason indicates a failure."""
    match state:
        case TaskState.STOPPING | TaskState.COMPLETED | TaskState.LOST:
            # in these states, `reason` explains why the task was stopped, not why it failed
            return False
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
            return state in FAILED_STATES
        case TaskReason.UNHEALTHY | TaskReason.TIME_LIMIT | TaskReason.DRIVER:
            return True
        case (
            TaskReason.CHECK_FAILING
            | TaskReason.PARTITIONED
            | TaskReason.RESTART_ASKED
            | TaskReason.CLEAN_EXIT
            | TaskReason.PARTNER_CHANGED
            | TaskReason.INTERRUPTED
            | TaskReason.VANISHED
            | TaskReason.NO_LEASE
            | TaskReason.NO_PARTNER
            | TaskReason.NO_DEPENDENCY
            | TaskReason.VOLUME_HELD
            | TaskReason.LAST_REPLICA
            | TaskReason.HANDOVER
            | TaskReason.REQUESTS_OPEN
            | TaskReason.NODE_DOWN
            | TaskReason.NODE_LEFT
            | TaskReason.GIVEN_UP
            | TaskReason.ENGINE_GONE
        ):
            return False
        case _:
            assert_never(code)


def status_message(task: Task) -> str:
    """Return the task's status message, or else its reason and exit code."""
    return task.shown_message or _describe_codes(task)


def _describe_codes(task: Task) -> str:
    reason = task.reason or task.state.value
    return reason if task.exit_code is None else f"{reason} (exit code {task.exit_code})"


def _failure_in(entry: HistoryEntry) -> Reason:
    return Reason(entry.reason or entry.state.value, entry.cause or entry.message or entry.reason)


def current_failure(task: Task) -> Reason | None:
    """Return the task's current failure, or None if there is none.

    The failure comes from the current attempt, or from the previous attempt if the current attempt
    is not running yet.
    """
    if not is_failure(task.state, task.reason):
        return None
    message = task.cause or task.message or _describe_codes(task)
    if task.oom_killed and task.reason != OOM_KILLED:
        message = f"out of memory: {message}"
    have = "" if task.exit_code is None else f"exit code {task.exit_code}"
    return Reason(task.reason or task.state.value, message, "", have)


def failures_of(task: Task) -> list[Reason]:
    """Return all recorded failures of the task, newest first and without duplicates."""
    by_cause: dict[str, Reason] = {}
    if current := current_failure(task):
        by_cause[task.cause or task.message or task.reason] = current
    for entry in reversed(task.history):
        if (entry.reason or entry.message) and is_failure(entry.state, entry.reason):
            failure = _failure_in(entry)
            by_cause.setdefault(failure.message, failure)
    return list(by_cause.values())


def restart_cause(task: Task, earlier: Sequence[Task]) -> Reason | None:
    """Return the failure that led to the task's current attempt, or None if no failure did.

    `earlier` holds the finished tasks of the same slot and version, oldest first.
    """
    if task.attempt == 1:
        if not earlier or earlier[-1].state not in FAILED_STATES:
            return None
        return current_failure(earlier[-1])
    own = [entry for entry in task.history if entry.attempt == task.attempt and entry.reason]
    if own and not is_failure(own[0].state, own[0].reason):
        return None
    if own:
        return _failure_in(own[0])
    # The node merged several reports and this failure was not recorded. Assume that the newest
    # recorded failure is similar.
    found = failures_of(task)
    return found[0] if found else None


# Nodes on which a group keeps failing


def failing_nodes(
    job: Job, group: GroupSpec, tasks: Sequence[Task], now_ms: int
) -> dict[NodeId, int]:
    """Return a mapping from each node on which the group keeps failing to its failure count.

    The group is placed on these nodes only if it fits nowhere else. `tasks` holds all retained
    tasks of the group. In-place restarts and rejections count as failures. Failures of older
    versions are ignored, because they say nothing about the newest version.

    Source: moby/swarmkit manager/scheduler/nodeinfo.go, taskFailed and countRecentFailures.
    """
    since_ms = now_ms - FAILING_WINDOW_MS
    counted: dict[NodeId, int] = {}
    for task in tasks:
        if task.restarts == 0 and not failed_since(task, since_ms):
            continue
        count = failures_since(task, since_ms)
        if count and up_to_date(job, task):
            counted[task.node_id] = counted.get(task.node_id, 0) + count
    return {node_id: count for node_id, count in sorted(counted.items()) if count >= FAILING_MIN}


def last_resorts(
    state: ClusterState, job: Job, group: GroupSpec, tasks: Sequence[Task], now_ms: int
) -> tuple[NodeId, ...]:
    """Return the nodes on which the group is placed only if it fits nowhere else.

    These are its failing nodes, and all nodes of an architecture that has refused its image.
    """
    refusing = {
        node.processor.native
        for task in tasks
        if task.reason == IMAGE_PLATFORM
        and up_to_date(job, task)
        and (node := state.nodes.get(task.node_id)) is not None
    }
    nodes = state.nodes.values() if refusing else ()
    alike = [node.id for node in nodes if node.processor.native in refusing]
    return tuple(sorted({*failing_nodes(job, group, tasks, now_ms), *alike}))


def failed_since(task: Task, since_ms: int) -> bool:
    """Return True if the task failed or was rejected after `since_ms`."""
    return task.state in FAILED_STATES and task.state_at_ms > since_ms


def failures_since(task: Task, since_ms: int) -> int:
    """Count the task's attempts that failed after `since_ms`, excluding manual restarts.

    The count is based on attempt numbers, because the node may have merged several reports into
    one. The history covers roughly the last six attempts.
    """
    count = 0
    for before, entry in zip(task.history, task.history[1:], strict=False):
        if entry.at_ms > since_ms and entry.reason != TaskReason.CLEAN_EXIT:
            is_manual = entry.reason in NO_FAILURES
            has_ended = entry.state in FAILED_STATES and is_failure(entry.state, entry.reason)
            count += max(0, entry.attempt - before.attempt - is_manual) + has_ended
    return count


# Running tasks that fail repeatedly


def crash_loop_ms(task: Task, since_ms: int) -> int:
    """Return for how long the task has kept crashing since `since_ms`, or 0 if it has not.

    This is the time between the first and the last crash that its history still shows.
    """
    if task.attempt <= LOOP_CRASHES_MIN or failures_since(task, since_ms) < LOOP_CRASHES_MIN:
        return 0
    times_ms = [
        entry.at_ms
        for before, entry in pairwise(task.history)
        if entry.attempt > before.attempt
        and entry.at_ms > since_ms
        and entry.reason not in NO_FAILURES
    ]
    return times_ms[-1] - times_ms[0] if times_ms else 0


def last_run_ms(task: Task) -> int:
    """Return how long the task ran before its current attempt, or 0 if its history does not say."""
    started_ms: dict[int, int] = {}
    for entry in task.history:
        if entry.state is TaskState.RUNNING:
            started_ms.setdefault(entry.attempt, entry.at_ms)
    ends_ms = (entry.at_ms for entry in task.history if entry.attempt == task.attempt)
    ended_ms = next(ends_ms, 0)
    return ended_ms - started_ms.get(task.attempt - 1, ended_ms)


def flaps(job: Job, group: GroupSpec, tasks: Sequence[Task], now_ms: int) -> str | None:
    """Describe a slot's repeated failures, or return None if the slot is not flapping.

    `tasks` holds the slot's tasks, oldest first.
    """
    live = next((task for task in reversed(tasks) if task.live), None)
    if live is None or not live.serving:
        return None  # slots without a serving task are reported elsewhere
    # A rejected task never ran, and its problem (such as a port in use) has since been resolved.
    counted = [
        task
        for task in tasks
        if up_to_date(job, task, live.version) and task.state is not TaskState.REJECTED
    ]
    recent_failures = sum(failures_since(task, now_ms - FLAP_WINDOW_MS) for task in counted)
    up_ms = max(0, now_ms - live.started_at_ms)
    if recent_failures < FLAP_FAILURES_MIN:
        earlier = [task for task in counted if task.ended]
        if up_ms >= SETTLED_MS or restart_cause(live, earlier) is None:
            return None
    recent_failures = max(1, recent_failures)
    parts = [f"failed {_times(recent_failures)} in the last {format_duration(FLAP_WINDOW_MS)}"]
    if live.restarts > 1:
        parts.append(f"restarted {_times(live.restarts)} on its node")
    if live.reschedules > 1:
        parts.append(f"rescheduled {_times(live.reschedules)} in a row")
    since = f"been running for {format_duration(up_ms)}" if up_ms >= 1000 else "just started"
    return f"has {since}, but {', '.join(parts)}"


def _times(count: int) -> str:
    return "once" if count == 1 else f"{count} times"
