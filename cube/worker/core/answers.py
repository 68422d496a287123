"""What the answers to a task's instructions, and the results of its probes, make of it.

On the first attempt, what only this node lacks (model.diagnostics.refusals.OF_NODE) makes a task
`rejected`: another
node may do better. Everything else is an attempt that failed, and the restart policy decides.

A preparation returns the image's digest. It is reported, and the attempt starts once the state has a
digest for this version of the job: this one, or that of a faster node, which is then prepared instead. So
a tag that moves during a rollout cannot give two nodes two images. It costs the first tasks one report,
some 30 ms.
"""

from __future__ import annotations

from cube.model.backoff import doubling_ms
from cube.model.diagnostics.refusals import OF_NODE, PASSING
from cube.model.job import OnCheckFailure
from cube.model.launch import Observation, RunState
from cube.model.lifecycle import ENDED, NO_FAILURES, UNHEALTHY, Health, TaskState
from cube.model.reasons import IMAGE_CHECK, StopReason, TaskReason, restarted
from cube.worker.core.advance import on_prepared
from cube.worker.core.endings import cause_of, conclude, end_message, fail_attempt, finish, settle
from cube.worker.core.health import (
    CheckState,
    fresh_checks,
    hears_image,
    image_check,
    overall,
)
from cube.worker.core.inputs import CANCELLED, InstructionFailed, ProbeResult
from cube.worker.core.kills import Kills
from cube.worker.core.local_task import Cause, LocalTask, Phase
from cube.worker.core.step import StepContext


def on_done(local: LocalTask, seen: Observation | None, digest: str, step: StepContext) -> None:
    """The task's operation succeeded. `digest`: of the image that it prepared."""
    local.operation = 0
    local.tries = 0
    if local.leftovers:
        local.leftovers.pop(0)
        return
    match local.phase:
        case Phase.PREPARING:
            local.is_cancelling = False
            local.prepared = digest
            on_prepared(local)
        case Phase.STARTING:
            assert seen is not None
            local.is_deaf = False
            on_running(local, seen, fresh_checks(local.group, step.now_ms))
            look(local, seen, step)
        case Phase.RUNNING:
            assert seen is not None
            look(local, seen, step)
        case Phase.FAILING:
            assert seen is not None
            assert local.cause is not None
            local.may_run = local.kill = False
            cause = local.cause
            ended = Cause(cause.reason, cause.message, seen.exit_code, seen.oom_killed)
            conclude(local, ended, step)
        case Phase.STOPPING:
            assert seen is not None
            local.may_run = local.kill = False
            why = local.view.message
            _note_exit(local, seen)
            if local.is_wanted and local.end is not None and local.view.state not in ENDED:
                # It was stopped for want of a lease: what is left of it stays until the state knows.
                local.say(local.end, reason=local.view.reason, message=why)
            local.enter(Phase.REMOVING)
        case Phase.REMOVING:
            local.is_removed = True
            settle(local)
        case Phase.HELD | Phase.WAITING | Phase.WITHDRAWING | Phase.DONE:
            raise AssertionError(f"{local.phase} has no instruction")


def on_running(local: LocalTask, seen: Observation, checks: dict[str, CheckState]) -> None:
    """The attempt runs, or ran at least; `checks` are those of before, when it was adopted."""
    local.enter(Phase.RUNNING)
    local.checks = checks
    local.had_partner = seen.partner
    local.kills = Kills()
    local.may_run = local.is_touched = local.was_started = True
    # Reports are merged: why it began anew may be told of only now, and its history shall say so.
    reason, message = "", ""
    if local.view.reason in NO_FAILURES:
        reason, message = local.view.reason, local.view.message
    elif local.failure is not None and local.told.attempt < local.attempt:
        reason, message = local.failure.reason, restarted(local.failure.message)
    local.failure = None
    local.say(
        TaskState.RUNNING,
        reason=reason,
        message=message,
        handle=seen.handle,
        health=overall(checks),
        exit_code=None,
        oom_killed=False,
    )


def look(local: LocalTask, seen: Observation, step: StepContext) -> None:
    """What the driver says is true of the running attempt is taken up."""
    if seen.state is RunState.RUNNING:
        local.kills.see(seen.oom_kills, step.now_ms)
        if seen.handle != local.view.handle:
            view = local.view
            local.say(reason=view.reason, message=view.message, handle=seen.handle)
        if hears_image(local.group, local.job_type) and not local.is_deaf:
            _hear_image(local, seen)
        return
    local.may_run = False
    conclude(local, cause_of(seen, local.group.memory_max_bytes), step)


def _hear_image(local: LocalTask, seen: Observation) -> None:
    """What the engine says of the image's own check is taken up."""
    if seen.health is Health.NONE:
        if local.checks:
            local.checks = {}
            say_health(local)
        return
    check = local.checks.setdefault(IMAGE_CHECK, image_check())
    turned_bad = seen.health is Health.UNHEALTHY and check.status is not Health.UNHEALTHY
    if seen.health is not Health.UNKNOWN:  # an engine that was restarted begins its checks anew
        check.status = seen.health
    check.message = seen.health_message
    check.failures = int(bool(seen.health_message))
    say_health(local)
    if turned_bad:
        _on_unhealthy(local, check)


def on_failed(local: LocalTask, failure: InstructionFailed, step: StepContext) -> None:
    """The task's operation did not succeed."""
    local.operation = 0
    settings = step.settings
    if local.phase in (Phase.PREPARING, Phase.STARTING) and not local.leftovers:
        _on_start_failed(local, failure, step)
        return
    local.tries += 1
    retry_ms = doubling_ms(local.tries, settings.stop_retry_ms, settings.stop_retry_ms_max)
    local.due_ms = step.now_ms + retry_ms
    if local.leftovers:
        return
    if local.phase is Phase.RUNNING:
        local.is_hinted = True  # nothing is known: it is left alone, and asked about again
        return
    if local.phase is Phase.REMOVING and local.end is not None:
        # Its end is true already; that something is left of it is what `released` is for.
        local.say(local.end, reason=local.view.reason, message=local.view.message)
    if local.phase is Phase.REMOVING and failure.code == "still_running":
        tries, due_ms = local.tries, local.due_ms
        local.may_run = local.kill = True
        local.enter(Phase.STOPPING, due_ms)
        local.tries = tries
    if local.view.state not in ENDED:
        local.say(reason=failure.code, message=f"not ended yet: {failure.message}")


def _on_start_failed(local: LocalTask, failure: InstructionFailed, step: StepContext) -> None:
    if failure.code == CANCELLED:
        local.is_cancelling = False
        return
    local.is_cancelling = False
    if not failure.transient and local.tries == 0:
        local.may_run = False  # a try before this one may have done it all the same
    if not local.is_wanted:
        return
    settings = step.settings
    # It ran here before: an engine that is away uses up none of its attempts, and loses it in the end.
    waits = failure.code == "engine_down" and local.attempt > 1
    tries_max = settings.engine_retries_max if waits else settings.start_retries_max
    if failure.transient and local.tries < tries_max:
        local.tries += 1
        retry_ms = doubling_ms(local.tries, settings.start_retry_ms, settings.start_retry_ms_max)
        local.due_ms = step.now_ms + retry_ms
        local.say(reason=failure.code, message=f"{failure.message}; retrying")
        return
    if waits or (local.attempt == 1 and _is_for_others(local, failure)):
        finish(local, TaskState.REJECTED, failure.code, failure.message)
    else:
        fail_attempt(local, Cause(failure.code, failure.message), step, kill=True)


def _is_for_others(local: LocalTask, failure: InstructionFailed) -> bool:
    """Nothing has run, and another node may well do better: not an attempt that failed. It is one when
    the task replaces one that failed, or that all nodes refused (scheduler.restart), unless it passes."""
    is_second_try = local.task is not None and local.task.placed_reason == StopReason.FAILED
    may_do_better = failure.transient or failure.code in OF_NODE
    return may_do_better and (failure.code in PASSING or not is_second_try)


def _note_exit(local: LocalTask, seen: Observation) -> None:
    if local.view.state in ENDED or seen.state is not RunState.EXITED:
        return
    local.say(
        reason=local.view.reason,
        message=end_message(local, seen),
        exit_code=seen.exit_code,
        oom_killed=seen.oom_killed,
    )


def on_probe(local: LocalTask, check: CheckState, result: ProbeResult, step: StepContext) -> None:
    """A check of the task's present attempt was answered."""
    turned_bad = check.on_result(
        result.is_healthy, result.message, step.now_ms, step.settings.probe_start_ms
    )
    if local.phase is not Phase.RUNNING:
        return
    say_health(local)
    if turned_bad:
        _on_unhealthy(local, check)


def _on_unhealthy(local: LocalTask, check: CheckState) -> None:
    """The check has just said so of the attempt that runs."""
    if check.spec.on_failure is OnCheckFailure.RESTART and local.is_wanted:
        local.cause = Cause(UNHEALTHY, f"check {check.spec.name}: {check.message}")
        local.kill = False
        local.due_ms = None


def say_health(local: LocalTask) -> None:
    """The view has the checks' overall result, and what is wrong, when something is."""
    health = overall(local.checks)
    bad = [check for check in local.checks.values() if check.is_failing]
    if not bad:
        if health is not local.view.health:
            local.say(health=health)
        return
    message = "; ".join(f"check {check.spec.name}: {check.message}" for check in bad)
    if health is not local.view.health or message != local.view.message:
        reason = UNHEALTHY if health is Health.UNHEALTHY else TaskReason.CHECK_FAILING
        local.say(health=health, reason=reason, message=message)
