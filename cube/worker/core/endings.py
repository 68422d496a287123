"""How attempts and tasks end: as asked, by themselves, or given up.

A task that ends by itself is reported first, and what is left of it is removed once the state shows the
end. A planned ending stops, removes, and is reported once, with `released`.

An end that somebody else caused (Observation.interrupted, or nothing is left of the attempt) is not the
task's own: another attempt follows after a second, whatever the restart policy says, and it counts as no
failure. An attempt that was asked for (Task.restart_after) counts as none either. It is in the state, so an
agent that dies in between does it when it is back, once.
"""

from __future__ import annotations

import signal
from typing import assert_never

from cube.model.launch import Observation, RunState
from cube.model.lifecycle import (
    INTERRUPTED,
    NO_FAILURES,
    PARTITIONED,
    RESTART_ASKED,
    VANISHED,
    TaskState,
)
from cube.model.reasons import StopReason, gave_up, restarting
from cube.model.units import format_duration, format_size
from cube.worker.core.local_task import Cause, LocalTask, Phase, first_health
from cube.worker.core.restart import Final, after_end
from cube.worker.core.step import StepContext

# What shells and the container's init mean by these; a program may mean something else.
_SHELL_CODES = {126: "a command that cannot be executed?", 127: "command not found?"}
STOPPED = "stopped"
SIGNAL_EXIT_BASE = 128  # killed by signal N: the exit code is 128 + N
SIGNAL_MAX = 64  # the kernel has no signal above it: 193 to 255 are a program's own codes
# Before the attempt after an interruption. It does not grow, because the task did nothing wrong. Whoever
# ends it again and again costs its node a start a second at most.
INTERRUPTION_PAUSE_MS = 1_000


def shutdown_delay_ms(local: LocalTask) -> int:
    """Between leaving discovery (state `stopping`) and the signal."""
    if local.task is None or local.is_stopping_quietly:
        return 0
    return local.group.shutdown_delay_ms if _is_planned(local.task.stop_reason) else 0


def _is_planned(reason: StopReason) -> bool:
    """Return True for endings that wait for the task's clients: who has just looked it up is still
    served. `cube stop`, removal and the end of a lost task do not wait."""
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


def end_as_asked(local: LocalTask, step: StepContext) -> None:
    """The task is on its way to its end, by the shortest way from where it is."""
    is_serving = local.phase is Phase.RUNNING
    local.end = TaskState.COMPLETED
    local.cause = None
    if not local.may_run:
        _remove(local)
        return
    delay_ms = shutdown_delay_ms(local) if is_serving else 0
    if delay_ms:
        local.enter(Phase.WITHDRAWING, step.now_ms + delay_ms)
    else:
        local.enter(Phase.STOPPING)
    if local.task is not None and not local.is_stopping_quietly:
        local.say(TaskState.STOPPING, reason=local.task.desired_reason)


def lose_lease(local: LocalTask) -> None:
    """No leader has acknowledged this node for so long that another task may soon take its place: it
    is stopped, and has failed once it has ended."""
    local.end = TaskState.FAILED
    local.cause = None
    local.is_hinted = local.kill = False
    local.enter(Phase.STOPPING)
    silence = format_duration(local.group.lost_after_ms)
    local.say(
        TaskState.STOPPING,
        reason=PARTITIONED,
        message=f"its node had no contact with a leader for {silence}",
    )


def restart(local: LocalTask, step: StepContext) -> None:
    """As somebody asked: what runs is stopped as at its end, and what waits need not."""
    if local.phase is Phase.WAITING:
        local.due_ms = None
    else:
        fail_attempt(local, Cause(RESTART_ASKED, "restarted on request"), step, kill=False)


def finish(
    local: LocalTask,
    state: TaskState,
    reason: str,
    message: str,
    *,
    exit_code: int | None = None,
    oom_killed: bool = False,
) -> None:
    """It has ended by itself, or is given up for good: said at once, cleaned up next."""
    local.end = state
    local.cause = None
    local.say(state, reason=reason, message=message, exit_code=exit_code, oom_killed=oom_killed)
    if local.may_run:
        local.kill = True
        local.enter(Phase.STOPPING)
    else:
        _remove(local)


def fail_attempt(local: LocalTask, cause: Cause, step: StepContext, *, kill: bool) -> None:
    """The attempt is over for this cause, once it is sure that nothing of it runs."""
    if local.may_run:
        local.cause = cause
        local.kill = kill
        local.enter(Phase.FAILING)
    else:
        conclude(local, cause, step)


def conclude(local: LocalTask, cause: Cause, step: StepContext) -> None:
    """Nothing of the attempt runs any more: another one follows, or the task has ended."""
    assert not local.may_run
    local.cause = None
    local.is_hinted = False
    if not local.is_wanted:
        local.end = TaskState.COMPLETED
        local.say(
            TaskState.STOPPING if local.task is not None else None,
            reason=local.view.reason,
            exit_code=cause.exit_code,
            oom_killed=cause.oom_killed,
        )
        _remove(local)
        return
    if cause.reason in NO_FAILURES:
        pause_ms = INTERRUPTION_PAUSE_MS if cause.reason in (INTERRUPTED, VANISHED) else 0
        message = f"{cause.message} (attempt {local.attempt + 1})"
        _begin_again(local, cause, message, step.now_ms + pause_ms)
        return
    policy = local.group.restart
    now_ms = step.now_ms
    local.restarts_ms = [at for at in local.restarts_ms if at > now_ms - policy.window_ms]
    verdict = after_end(
        policy, local.job_type, cause.is_success, len(local.restarts_ms), local.id, local.attempt
    )
    if isinstance(verdict, Final):
        message = cause.message
        if verdict.exhausted:
            message = gave_up(message, policy.attempts, policy.window_ms)
        finish(
            local,
            verdict.state,
            cause.reason,
            message,
            exit_code=cause.exit_code,
            oom_killed=cause.oom_killed,
        )
        return
    local.restarts_ms.append(now_ms)
    message = restarting(cause.message, verdict.delay_ms, local.attempt + 1)
    _begin_again(local, cause, message, now_ms + verdict.delay_ms)
    local.failure = cause


def _begin_again(local: LocalTask, cause: Cause, message: str, due_ms: int) -> None:
    """The next attempt waits until then."""
    local.attempt += 1
    local.checks = {}
    local.failure = None
    local.was_started = False
    local.enter(Phase.WAITING, due_ms)
    local.say(
        TaskState.PENDING,
        reason=cause.reason,
        message=message,
        health=first_health(local.group),
        handle="",
        exit_code=cause.exit_code,
        oom_killed=cause.oom_killed,
    )


def settle(local: LocalTask) -> None:
    """Nothing of the task is left here, and the state may know."""
    local.enter(Phase.DONE)
    if local.end is not None:
        view = local.view
        local.say(local.end, reason=view.reason, message=view.message, released=True)


def cause_of(seen: Observation, memory_max_bytes: int = 0) -> Cause:
    """Why it does not run, from what the driver saw. `memory_max_bytes`: its limit; 0: it has none."""
    if seen.state is RunState.GONE:
        return Cause(VANISHED, seen.reason or "its container or process has disappeared")
    code = seen.exit_code
    if seen.interrupted:
        return Cause(INTERRUPTED, f"interrupted: {seen.interrupted}", code)
    if seen.message:
        return Cause(seen.reason, seen.message, code, oom_killed=seen.oom_killed)
    if seen.oom_killed:
        limit = f" (memory_max is {format_size(memory_max_bytes)})"
        where = f"out of memory{limit}" if memory_max_bytes else "the node is out of memory"
        # Another code: only processes that it had started were killed, perhaps long ago.
        is_itself = code in (None, SIGNAL_EXIT_BASE + signal.SIGKILL)
        what = (
            "killed" if is_itself else f"exited with code {code}; a process of it had been killed"
        )
        return Cause("oom_killed", f"{what}: {where}", code, oom_killed=True)
    if code is None:
        return Cause("exited", seen.reason or "exited; exit code unknown")
    if _is_signal(code):
        why = f" ({seen.reason})" if seen.reason else ""
        return Cause("exited", f"killed by signal {code - SIGNAL_EXIT_BASE}{why}", code)
    if code in _SHELL_CODES:
        message = f"exited with code {code} ({seen.reason or _SHELL_CODES[code]})"
        return Cause("exited", message, code)
    return Cause("exited", f"exited with code {code}", code, is_success=code == 0)


def _is_signal(code: int) -> bool:
    return SIGNAL_EXIT_BASE < code <= SIGNAL_EXIT_BASE + SIGNAL_MAX


def end_message(local: LocalTask, seen: Observation) -> str:
    """What is said of a command that has exited after it was asked to stop. A good end is no `killed by
    signal 15`."""
    code = seen.exit_code
    if local.end is not TaskState.COMPLETED or seen.oom_killed or seen.message:
        return cause_of(seen, local.group.memory_max_bytes).message
    if code == SIGNAL_EXIT_BASE + signal.SIGKILL:
        return f"killed: not stopped within {format_duration(local.group.stop_timeout_ms)}"
    return STOPPED if not code or _is_signal(code) else f"{STOPPED}, exit code {code}"


def _remove(local: LocalTask) -> None:
    if local.is_touched:
        local.enter(Phase.REMOVING)
    else:
        settle(local)
