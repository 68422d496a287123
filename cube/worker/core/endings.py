"""Handle the end of attempts and tasks: requested stops, exits and final failures.

A task that exits by itself is reported first, and cleaned up once the state shows that it has
ended. A task that is stopped on request is stopped, removed and then reported once, with `released`
set.

An attempt does not count as a failure if it was terminated externally (Observation.interrupted) or
has disappeared. Another attempt follows after a second, regardless of the restart policy. A
requested restart (Task.restart_after) is not a failure either. The request is stored in the cluster
state, so it is carried out exactly once even if the agent dies and restarts in the meantime.
"""

import signal

import msgspec

from cube.model.job import RESTARTS_UNLIMITED, JobType, RestartPolicy
from cube.model.launch import Observation, RunState
from cube.model.lifecycle import (
    CLEAN_EXIT,
    INTERRUPTED,
    NO_FAILURES,
    PARTITIONED,
    RESTART_ASKED,
    VANISHED,
    Health,
    TaskState,
)
from cube.model.quotations import AFTER_SHELL_CODE, AFTER_SIGNAL
from cube.model.reasons import OOM_KILLED, TaskReason, is_planned
from cube.model.units import format_duration, format_size, plural
from cube.worker.core.holds import HOLD, hold_cause, is_on_hold
from cube.worker.core.instructions import Drain
from cube.worker.core.local_task import Cause, LocalTask, Phase, first_health
from cube.worker.core.restart import GOOD_RUN_MS, Final, after_end
from cube.worker.core.step import StepContext
from cube.worker.core.time_limits import exceeded

# The meaning of these exit codes in shells and in the container's init process. Other programs may
# use them differently.
_SHELL_CODES = {126: "command not executable?", 127: "command not found?"}
_EXITS = ("exited", OOM_KILLED)  # the reasons for which a program ends by itself
_FAILING_CHECKS = (TaskReason.UNHEALTHY, TaskReason.CHECK_FAILING)
SIGNAL_EXIT_BASE = 128  # a process killed by signal N has exit code 128 + N
# highest signal number, so exit codes 193 to 255 are set by the program and do not indicate a
# signal
SIGNAL_MAX = 64
# Delay before the next attempt after an interruption. There is no backoff, because the task did
# nothing wrong. Repeated interruptions cost the node at most one start per second.
INTERRUPTION_PAUSE_MS = 1_000
SERVING_RUN_MS = 1_000  # a server that moves to the background exits sooner than this


def may_drain(local: LocalTask) -> bool:
    """Return True if the task may finish its requests before it gets its stop signal."""
    task = local.task
    return task is not None and not local.is_stopping_quietly and is_planned(task.stop_reason)


def stop_on_request(local: LocalTask, step: StepContext) -> None:
    """Begin stopping a task that should no longer run, skipping any unnecessary phases."""
    is_serving = local.phase is Phase.RUNNING
    view = local.view
    # A failed rollout stops such a task, which never exits by itself.
    if is_serving and local.task is not None and view.reason in _FAILING_CHECKS:
        step.note_failure(local, local.attempt, Cause(view.reason, view.message))
    local.end = TaskState.COMPLETED
    local.cause = None
    if not local.may_run:
        if view.exit_code == 0:  # an interrupted attempt must not pass for finished work
            local.view = msgspec.structs.replace(view, exit_code=None)
        _remove(local)
        return
    if is_serving and may_drain(local):
        local.enter(Phase.WITHDRAWING, step.now_ms + local.group.drain_ms_max)
        step.instructions.append(Drain(local.driver, local.id))
    else:
        local.enter(Phase.STOPPING)
    if local.is_last and local.phase is Phase.WITHDRAWING:
        local.set_status(TaskState.STOPPING, reason=TaskReason.LAST_REPLICA)
    else:
        withdraw(local)


def withdraw(local: LocalTask) -> None:
    """Report that the task is stopping, which takes even a last replica out of service."""
    if local.task is not None and not local.is_stopping_quietly:
        reason = TaskReason.REQUESTS_OPEN if local.open_requests else local.task.desired_reason
        local.set_status(TaskState.STOPPING, reason=reason)


def lose_lease(local: LocalTask, step: StepContext) -> None:
    """Stop a task whose lease has expired, and mark it as failed once it has exited.

    The node's heartbeats have gone unacknowledged for so long that the leader may soon replace the
    task. A task with a project lease is replaced only by a failover, so such a task is merely
    interrupted, and restarts in its container when the lease is renewed.
    """
    silence = format_duration(local.lease_terms.lost_after_ms)
    message = f"its node had no contact with a leader for {silence}"
    if local.has_project_lease:
        fail_attempt(local, Cause(INTERRUPTED, f"interrupted: {message}"), step, kill=False)
        return
    local.end = TaskState.FAILED
    local.cause = None
    local.is_hinted = local.kill = False
    local.enter(Phase.STOPPING)
    local.set_status(TaskState.STOPPING, reason=PARTITIONED, message=message)


def restart(local: LocalTask, step: StepContext) -> None:
    """Restart the task on request.

    A running attempt is stopped gracefully. If the task is waiting to restart, the remaining delay
    is skipped.
    """
    if local.phase is Phase.WAITING:
        local.due_ms = None
    else:
        fail_attempt(local, Cause(RESTART_ASKED, "restarted on request"), step, kill=False)


def resume(local: LocalTask, step: StepContext) -> None:
    """Announce the next attempt of a task that was given up, now that its engine is back."""
    local.attempt = local.promised
    local.may_run = False
    conclude(local, Cause(INTERRUPTED, f"interrupted: {local.driver} was not responding"), step)


def finish(
    local: LocalTask,
    state: TaskState,
    reason: str,
    message: str,
    *,
    exit_code: int | None = None,
    oom_killed: bool = False,
    cause: str = "",
) -> None:
    """Report the final state of a task that exited or failed permanently, then clean it up."""
    local.end = state
    local.cause = None
    local.set_status(
        state,
        reason=reason,
        message=message,
        cause=cause,
        exit_code=exit_code,
        oom_killed=oom_killed,
    )
    if local.may_run:
        local.kill = True
        local.enter(Phase.STOPPING)
    else:
        _remove(local)


def fail_attempt(local: LocalTask, cause: Cause, step: StepContext, *, kill: bool) -> None:
    """End the attempt with the given cause. If the attempt may still be running, stop it first."""
    if local.may_run:
        local.cause = cause
        local.kill = kill
        local.enter(Phase.FAILING)
    else:
        conclude(local, cause, step)


def conclude(local: LocalTask, cause: Cause, step: StepContext) -> None:
    """Decide whether to restart or finish the task after its attempt has stopped."""
    assert not local.may_run
    local.cause = None
    local.is_hinted = False
    if overdue := exceeded(local, step.now_ms):
        cause = msgspec.structs.replace(overdue, exit_code=cause.exit_code)
    if not cause.is_success:
        cause = msgspec.structs.replace(cause, exit_code=code_after_stop(local, cause.exit_code))
    if cause.reason == HOLD.reason or (cause.reason in NO_FAILURES and is_on_hold(local, step)):
        # Drop the exit code. With code 0, the scheduler would take the task's work for finished.
        cause = hold_cause(local, step)
    if not local.is_wanted:
        local.end = TaskState.COMPLETED
        local.set_status(
            TaskState.STOPPING if local.task is not None else None,
            reason=local.view.reason,
            exit_code=cause.exit_code,
            oom_killed=cause.oom_killed,
        )
        _remove(local)
        return
    # A one-off command never runs twice, even if it was interrupted.
    if cause.reason in NO_FAILURES and not (local.task is not None and local.task.one_off):
        pause_ms = INTERRUPTION_PAUSE_MS if cause.reason in (INTERRUPTED, VANISHED) else 0
        message = f"{cause.message} (attempt {local.attempt + 1})"
        local.quick_restarts = 0
        _schedule_next_attempt(local, cause, message, step.now_ms + pause_ms)
        return
    _apply_restart_policy(local, cause, step)


def _apply_restart_policy(local: LocalTask, cause: Cause, step: StepContext) -> None:
    """Restart or finish a task whose attempt has exited or failed."""
    now_ms = step.now_ms
    policy = local.group.restart
    if policy.attempts == RESTARTS_UNLIMITED and cause.reason not in _EXITS:
        # Docker's timing is for programs that exit. Other faults may be this node's.
        policy = RestartPolicy(policy.policy)
    run_ms = 0 if local.started_ms is None else now_ms - local.started_ms
    if run_ms >= GOOD_RUN_MS:
        local.quick_restarts = 0
    # A server that exits before it has served is broken, whatever its exit code. One that is known
    # to work gets the benefit of the doubt, because a short run may end before its first check.
    has_served = _was_serving(local, run_ms) or (local.has_served and run_ms >= SERVING_RUN_MS)
    local.has_served |= has_served
    is_clean = cause.is_success and (has_served or not local.group.has_clients)
    local.restarts_ms = [at for at in local.restarts_ms if at > now_ms - policy.window_ms]
    verdict = after_end(
        policy,
        local.job_type,
        cause.is_success,
        None if is_clean else len(local.restarts_ms),
        local.quick_restarts,
        local.id,
        local.attempt,
    )
    if cause.reason == TaskReason.TIME_LIMIT:
        verdict = Final(TaskState.FAILED)
    if not is_clean and verdict != Final(TaskState.COMPLETED):
        if cause.is_success:
            message = f"{cause.message}, but a server must stay in the foreground"
            cause = msgspec.structs.replace(cause, message=message)
        step.note_failure(local, local.attempt, cause)
    if isinstance(verdict, Final):
        message = cause.message
        if verdict.exhausted and policy.attempts:
            restarts = plural(policy.attempts, "restart")
            message += f"; gave up after {restarts} in {format_duration(policy.window_ms)}"
        finish(
            local,
            verdict.state,
            cause.reason,
            message,
            cause=cause.message,
            exit_code=cause.exit_code,
            oom_killed=cause.oom_killed,
        )
        return
    local.quick_restarts += 1
    if is_clean:
        cause = msgspec.structs.replace(cause, reason=CLEAN_EXIT)
    else:
        local.restarts_ms.append(now_ms)
    delay = format_duration(verdict.delay_ms)
    message = f"{cause.message}; restarting in {delay} (attempt {local.attempt + 1})"
    _schedule_next_attempt(local, cause, message, now_ms + verdict.delay_ms)
    local.failure = cause


def _was_serving(local: LocalTask, run_ms: int) -> bool:
    """Return True if the attempt, which ran for `run_ms`, was seen to serve before it ended."""
    view = local.view
    if view.health is Health.NONE:
        return bool(view.listening) or run_ms >= GOOD_RUN_MS
    return view.health is Health.HEALTHY


def _schedule_next_attempt(local: LocalTask, cause: Cause, message: str, due_ms: int) -> None:
    """Schedule the next attempt for `due_ms`."""
    local.attempt += 1
    local.checks = {}
    local.failure = None
    local.started_ms = None
    local.was_started = False
    local.enter(Phase.WAITING, due_ms)
    local.set_status(
        TaskState.PENDING,
        reason=cause.reason,
        message=message,
        cause=cause.message,
        health=first_health(local.group),
        handle="",
        exit_code=cause.exit_code,
        oom_killed=cause.oom_killed,
    )


def code_after_stop(local: LocalTask, code: int | None) -> int | None:
    """Return the exit code to report for an attempt that did not end by itself.

    Code 0 is dropped if it would claim that the task has done its work. The `stopping` state cannot
    be relied on for that, because its report may be merged with the next one.
    """
    has_work = local.job_type in (JobType.BATCH, JobType.CRON) or local.group.one_shot
    return None if has_work and code == 0 else code


def why_stopping(local: LocalTask) -> str:
    """Explain to the user of a command why the worker is stopping the command's task."""
    if local.cause is not None:
        return local.cause.message
    if local.is_wanted:
        return local.view.message or "its task has ended"
    reason = "removed" if local.task is None else local.task.desired_reason.replace("_", " ")
    return f"its task was stopped ({reason})"


def settle(local: LocalTask) -> None:
    """Mark the task as cleaned up, and report it as released."""
    local.enter(Phase.DONE)
    if local.end is not None:
        local.amend_status(local.end, released=True)


def cause_of(observation: Observation, memory_max_bytes: int = 0) -> Cause:
    """Return why the attempt ended, based on the driver's observation.

    `memory_max_bytes` is the task's memory limit, or 0 if it has none.
    """
    if observation.state is RunState.GONE:
        return Cause(VANISHED, observation.reason or "its container or process has disappeared")
    code = observation.exit_code
    if observation.interrupted:
        return Cause(INTERRUPTED, f"interrupted: {observation.interrupted}", code)
    if observation.message:
        return Cause(
            observation.reason, observation.message, code, oom_killed=observation.oom_killed
        )
    if observation.oom_killed:
        limit = f" (the limit is {format_size(memory_max_bytes)})"
        where = f"out of memory{limit}" if memory_max_bytes else "the node is out of memory"
        # Any other exit code means that the OOM killer only killed child processes, perhaps long
        # ago.
        is_main_process = code in (None, SIGNAL_EXIT_BASE + signal.SIGKILL)
        what = (
            "killed"
            if is_main_process
            else f"exited with code {code}; one of its processes was killed"
        )
        return Cause(OOM_KILLED, f"{what}: {where}", code, oom_killed=True)
    if code is None:
        return Cause("exited", observation.reason or "exited; exit code unknown")
    if _is_signal(code):
        start = AFTER_SIGNAL.format(code=code - SIGNAL_EXIT_BASE)
        message = (
            f"{start}{observation.reason})" if observation.reason else start.removesuffix(" (")
        )
        return Cause("exited", message, code)
    if code in _SHELL_CODES:
        message = f"{AFTER_SHELL_CODE.format(code=code)}{observation.reason or _SHELL_CODES[code]})"
        return Cause("exited", message, code)
    return Cause("exited", f"exited with code {code}", code, is_success=code == 0)


def _is_signal(code: int) -> bool:
    return SIGNAL_EXIT_BASE < code <= SIGNAL_EXIT_BASE + SIGNAL_MAX


def end_message(local: LocalTask, observation: Observation) -> str:
    """Return the status message for a task that exited after being asked to stop.

    The message for a clean stop does not say `killed by signal 15`.
    """
    code = observation.exit_code
    if local.end is not TaskState.COMPLETED or observation.oom_killed or observation.message:
        return cause_of(observation, local.group.memory_max_bytes).message
    if code == SIGNAL_EXIT_BASE + signal.SIGKILL:
        message = f"killed: did not stop within {format_duration(local.group.stop_timeout_ms)}"
    elif code and not _is_signal(code):
        message = f"stopped, exit code {code}"
    elif local.task is not None and local.task.desired_reason and not local.open_requests:
        message = f"stopped ({local.task.desired_reason.replace('_', ' ')})"
    else:
        message = "stopped"
    if local.open_requests:
        message += (
            f"; {plural(local.open_requests, 'request')} still in progress at the stop signal"
        )
    return message


def _remove(local: LocalTask) -> None:
    if local.is_touched:
        local.enter(Phase.REMOVING)
    else:
        settle(local)
