"""Update a task from the results of its instructions and health checks.

If the first attempt fails for a reason specific to this node (model.diagnostics.refusals.OF_NODE),
the task becomes `rejected`, because another node may succeed. Any other error counts as a failed
attempt, and the restart policy decides what happens next.

After preparing a task, the worker reports the image's digest. The attempt starts once the cluster
state has a digest for the job version. If a faster node reported a different digest, that image is
prepared instead. All nodes therefore run the same image, even if the tag is moved during a
deployment. Waiting for the report delays a version's first tasks by about 30 ms.
"""

import msgspec

from cube.model.backoff import doubling_ms
from cube.model.diagnostics.refusals import ENGINE_DOWN, ENGINE_FAULTS, NODE_ERRORS, TRANSIENT
from cube.model.job import OnCheckFailure
from cube.model.launch import Observation, RunState
from cube.model.lifecycle import CLEAN_EXIT, ENDED, NO_FAILURES, UNHEALTHY, Health, TaskState
from cube.model.reasons import IMAGE_CHECK, StopReason, TaskReason
from cube.worker.core.advance import on_prepared
from cube.worker.core.endings import (
    cause_of,
    code_after_stop,
    conclude,
    end_message,
    fail_attempt,
    finish,
    settle,
)
from cube.worker.core.health import (
    BY_ENGINE,
    LISTENING,
    POST_START,
    CheckState,
    fresh_checks,
    image_check,
    listening_check,
    overall,
    taken_over,
    uses_image_check,
)
from cube.worker.core.inputs import CANCELLED, InstructionFailed, Listening, ProbeResult, SitePort
from cube.worker.core.kills import OomKills
from cube.worker.core.local_task import Cause, LocalTask, Phase
from cube.worker.core.site_ports import unopened
from cube.worker.core.step import StepContext


def on_done(
    local: LocalTask, observation: Observation | None, digest: str, step: StepContext
) -> None:
    """Handle a successful operation on the task. `digest` identifies the prepared image."""
    local.operation = 0
    local.tries = 0
    if local.phase is not Phase.PREPARING:
        local.blocked_since_ms = None
    if local.leftovers:
        local.leftovers.pop(0)
        return
    match local.phase:
        case Phase.PREPARING:
            local.is_cancelling = False
            local.prepared = digest
            on_prepared(local)
        case Phase.STARTING:
            assert observation is not None
            local.started_ms = step.now_ms
            local.view = msgspec.structs.replace(local.view, listening=())
            on_running(local, observation, fresh_checks(local.group, step.now_ms))
            apply_observation(local, observation, step)
        case Phase.RUNNING:
            assert observation is not None
            apply_observation(local, observation, step)
        case Phase.FAILING:
            assert observation is not None
            assert local.cause is not None
            local.may_run = local.kill = False
            cause = local.cause
            ended = Cause(
                cause.reason, cause.message, observation.exit_code, observation.oom_killed
            )
            conclude(local, ended, step)
        case Phase.STOPPING:
            assert observation is not None
            local.may_run = local.kill = False
            why = local.view.message
            _note_exit(local, observation)
            if local.is_wanted and local.end is not None and local.view.state not in ENDED:
                # The task lost its lease. Its container is kept until the cluster state shows that
                # the task has ended.
                local.set_status(local.end, reason=local.view.reason, message=why)
            local.enter(Phase.REMOVING)
        case Phase.REMOVING:
            local.is_removed = True
            settle(local)
        case Phase.HELD | Phase.WAITING | Phase.WITHDRAWING | Phase.DONE:
            raise AssertionError(f"{local.phase} has no instruction")


def on_running(local: LocalTask, observation: Observation, checks: dict[str, CheckState]) -> None:
    """Record that the attempt has started.

    For a task taken over from a previous agent process, `checks` holds the earlier health check
    results.
    """
    has_run = local.view.state in (TaskState.RUNNING, TaskState.STOPPING, TaskState.LOST)
    is_new = local.phase is Phase.STARTING or not has_run or local.view.attempt != local.attempt
    local.enter(Phase.RUNNING)
    if local.awaits_ports:
        checks[LISTENING] = listening_check()
    local.checks = checks
    local.had_partner = observation.partner
    local.kills = OomKills()
    local.may_run = local.is_touched = local.was_started = True
    # Pending reports are merged, so this report may be the first chance to record the reason for
    # the restart in the task's history.
    is_unreported = local.acknowledged.attempt < local.attempt
    if local.failure is not None and (is_unreported or local.failure.reason == CLEAN_EXIT):
        cause = local.failure.message
        local.set_status(reason=local.failure.reason, message=f"restarted: {cause}", cause=cause)
    elif local.view.reason not in NO_FAILURES:
        local.set_status(reason="", message="")
    local.failure = None
    local.amend_status(
        TaskState.RUNNING,
        handle=observation.handle,
        image_port=observation.image_port if local.group.ingress_image_port else 0,
        health=overall(checks),
        exit_code=None,
        oom_killed=False,
    )
    if is_new:
        local.view = msgspec.structs.replace(local.view, closed_port=unopened(local))


def apply_observation(local: LocalTask, observation: Observation, step: StepContext) -> None:
    """Update the task from the driver's observation of its running attempt."""
    if observation.state is RunState.RUNNING:
        local.dead_since_ms = None
        local.survey = 0
        local.had_partner = observation.partner
        local.kills.record(observation.oom_kills, step.now_ms)
        if observation.handle != local.view.handle:
            local.amend_status(handle=observation.handle)
        if uses_image_check(local.group, local.job_type):
            _apply_image_health(local, observation, step.now_ms)
        return
    local.may_run = False
    conclude(local, cause_of(observation, local.group.memory_max_bytes), step)


def _apply_image_health(local: LocalTask, observation: Observation, now_ms: int) -> None:
    """Update the task's health from the result of the image's built-in health check."""
    if observation.health is Health.NONE:
        if IMAGE_CHECK in local.checks:
            del local.checks[IMAGE_CHECK]
            report_health(local)
        return
    check = local.checks.setdefault(IMAGE_CHECK, image_check())
    if check.token != BY_ENGINE:
        return
    if local.has_rounds and observation.image_check is not None:
        local.checks[IMAGE_CHECK] = taken_over(check, observation.image_check, now_ms)
        report_health(local)
        return
    turned_bad = observation.health is Health.UNHEALTHY and check.status is not Health.UNHEALTHY
    # A restarted Docker engine reports the health as UNKNOWN while it resumes its health checks.
    if observation.health is not Health.UNKNOWN:
        check.status = observation.health
    check.message = observation.health_message
    check.failures = int(bool(observation.health_message))
    report_health(local)
    if turned_bad:
        _on_unhealthy(local, check)


def on_failed(local: LocalTask, failure: InstructionFailed, step: StepContext) -> None:
    """Handle a failed operation on the task."""
    local.operation = 0
    settings = step.settings
    if failure.code not in ENGINE_FAULTS:
        local.blocked_since_ms = None
    elif local.blocked_since_ms is None:
        local.blocked_since_ms = step.now_ms
        local.blocked_by = failure.message
    if local.phase in (Phase.PREPARING, Phase.STARTING) and not local.leftovers:
        _on_start_failed(local, failure, step)
        return
    local.tries += 1
    retry_ms = doubling_ms(local.tries, settings.stop_retry_ms, settings.stop_retry_ms_max)
    local.due_ms = step.now_ms + retry_ms
    if local.leftovers:
        return
    if local.phase is Phase.RUNNING:
        # The task's state is unknown, so leave it alone and inspect it again.
        local.is_hinted = True
        return
    if local.phase is Phase.REMOVING and local.end is not None:
        # The task has ended even though cleanup failed; `released` reports the cleanup separately.
        local.amend_status(local.end)
    if local.phase is Phase.REMOVING and failure.code == "still_running":
        tries = local.tries
        due_ms = local.due_ms
        local.may_run = local.kill = True
        local.enter(Phase.STOPPING, due_ms)
        local.tries = tries
    if local.view.state not in ENDED:
        local.set_status(reason=failure.code, message=f"not stopped yet: {failure.message}")


def _on_start_failed(local: LocalTask, failure: InstructionFailed, step: StepContext) -> None:
    if failure.code == CANCELLED:
        local.is_cancelling = False
        return
    local.is_cancelling = False
    if not failure.transient and local.tries == 0:
        # The attempt is known not to be running only if this was the first try. On a retry, an
        # earlier try may have started the task even though it returned an error.
        local.may_run = False
    if not local.is_wanted:
        return
    settings = step.settings
    # If the task has run on this node before, an engine outage does not count as a failed attempt.
    waits = failure.code == ENGINE_DOWN and local.attempt > 1
    if failure.transient and (
        local.tries < settings.start_retries_max or _will_be_given_up(local, failure)
    ):
        local.tries += 1
        retry_ms = doubling_ms(local.tries, settings.start_retry_ms, settings.start_retry_ms_max)
        local.due_ms = step.now_ms + retry_ms
        local.set_status(reason=failure.code, message=f"{failure.message}; retrying")
        return
    if waits or (local.attempt == 1 and _should_try_other_node(local, failure)):
        finish(local, TaskState.REJECTED, failure.code, failure.message)
    else:
        fail_attempt(local, Cause(failure.code, failure.message), step, kill=True)


def _will_be_given_up(local: LocalTask, failure: InstructionFailed) -> bool:
    """Return True if the start is to be retried until it works, or another node has the task.

    A leased task can move only once it has certainly stopped, so it must fail if the engine responds.
    """
    is_movable = failure.code == ENGINE_DOWN or not local.is_leased
    return local.attempt > 1 and failure.code in ENGINE_FAULTS and is_movable


def _should_try_other_node(local: LocalTask, failure: InstructionFailed) -> bool:
    """Return True if the task should be rejected so that another node can try to start it.

    This applies to transient and node-specific start errors. However, if the task replaces a task
    that failed or was rejected by all nodes (see scheduler.restart), it is rejected only if the
    error code is in TRANSIENT. All other errors count as a failed attempt.
    """
    placed_for = "" if local.task is None else local.task.placed_reason
    # A lost task had its image, so other nodes may have it too, even if no registry does.
    is_moving = placed_for in (StopReason.LOST, StopReason.REJECTED)
    is_rare_image = is_moving and failure.code == "image_missing"
    may_do_better = failure.transient or failure.code in NODE_ERRORS or is_rare_image
    return may_do_better and (failure.code in TRANSIENT or placed_for != StopReason.FAILED)


def _note_exit(local: LocalTask, observation: Observation) -> None:
    if local.view.state in ENDED or observation.state is not RunState.EXITED:
        return
    local.set_status(
        reason=local.view.reason,
        message=end_message(local, observation),
        exit_code=code_after_stop(local, observation.exit_code),
        oom_killed=observation.oom_killed,
    )


def on_probe(local: LocalTask, check: CheckState, result: ProbeResult, step: StepContext) -> None:
    """Handle the result of a health check of the task's current attempt."""
    if check.spec.name == POST_START:
        _on_post_start(local, result)
        return
    check.on_result(result.is_healthy, result.message, step.now_ms, step.settings.probe_start_ms)
    if local.phase is not Phase.RUNNING:
        return
    report_health(local)
    if result.is_healthy is False and check.status is Health.UNHEALTHY and not local.is_updating:
        _on_unhealthy(local, check)


def on_listening(local: LocalTask, item: Listening) -> None:
    """Record the ports of the running attempt, and end its wait for them if that is due."""
    if local.phase is Phase.RUNNING and local.attempt == item.attempt:
        local.view = msgspec.structs.replace(local.view, listening=item.names)
        if item.may_serve and LISTENING in local.checks:
            del local.checks[LISTENING]
            report_health(local)


def on_site_port(local: LocalTask, item: SitePort) -> None:
    if local.phase is Phase.RUNNING and local.attempt == item.attempt:
        local.view = msgspec.structs.replace(local.view, closed_port=item.closed)


def _on_post_start(local: LocalTask, result: ProbeResult) -> None:
    """Handle the end of the hooks. Their check keeps its token, so that they never run twice."""
    if local.phase is not Phase.RUNNING:
        return
    if result.is_healthy:
        del local.checks[POST_START]
        report_health(local)
    elif result.is_healthy is None:
        local.is_hinted = True  # the attempt has exited, and its own result counts
    elif local.is_wanted:
        local.cause = Cause("post_start_failed", f"post_start: {result.message}")
        local.kill = False
        local.due_ms = None


def _on_unhealthy(local: LocalTask, check: CheckState) -> None:
    """Restart the running attempt if the failing check is configured to trigger a restart."""
    if check.spec.on_failure is OnCheckFailure.RESTART and local.is_wanted:
        local.cause = Cause(UNHEALTHY, check.describe_failure())
        local.kill = False
        local.due_ms = None


def report_health(local: LocalTask) -> None:
    """Report the task's overall health, and the messages of any failing checks."""
    health = overall(local.checks)
    failing = [check for check in local.checks.values() if check.is_failing]
    if not failing:
        view = local.view
        is_recovering = view.reason in (UNHEALTHY, TaskReason.CHECK_FAILING)
        if local.acknowledged.attempt < local.attempt and not is_recovering:
            # The state has yet to learn why the task was restarted.
            local.amend_status(health=health)
        elif health is not view.health or view.reason == TaskReason.CHECK_FAILING:
            local.set_status(health=health)
        return
    message = "; ".join(check.describe_failure() for check in failing)
    if health is not local.view.health or message != local.view.message:
        reason = UNHEALTHY if health is Health.UNHEALTHY else TaskReason.CHECK_FAILING
        local.set_status(health=health, reason=reason, message=message)
