"""Advance a single task by one step. Modelled on swarmkit's exec.Do.

The task's phase determines the next instruction, and the instruction's result (see answers.py)
determines the next phase. This module knows nothing about other tasks.
"""

import functools

import msgspec

from cube.model.diagnostics.checks import target_of
from cube.model.job import CheckType
from cube.model.lifecycle import NO_FAILURES, PARTNER_CHANGED, TaskState
from cube.model.reasons import TaskReason
from cube.model.storage.volumes import volumes_of
from cube.worker.core.endings import (
    fail_attempt,
    finish,
    lose_lease,
    may_drain,
    restart,
    resume,
    stop_on_request,
    withdraw,
)
from cube.worker.core.health import POST_START, CheckState
from cube.worker.core.holds import HOLD, hold_cause, is_on_hold
from cube.worker.core.instructions import Cancel, Inspect, Kill, Prepare, Probe, Remove, Start, Stop
from cube.worker.core.launch import LaunchRefused, build_launch
from cube.worker.core.local_task import BEFORE_ENDING, Cause, LocalTask, Phase, first_health
from cube.worker.core.projects import DEPENDENCY_POLL_MS, PATIENCE_MS
from cube.worker.core.step import StepContext
from cube.worker.core.time_limits import exceeded

# Value of Task.reason while a task waits for the node to obtain a lease. Only tasks that must stop
# during a network partition need a lease.
NO_LEASE = TaskReason.NO_LEASE

# Value of Task.reason while a task waits for the container that provides its network.
NO_PARTNER = TaskReason.NO_PARTNER


def advance(local: LocalTask, step: StepContext) -> None:
    """Issue every instruction and health check that is currently due for the task."""
    while _advance_once(local, step):
        pass
    if local.phase is Phase.RUNNING:
        kills = local.kills.current(local.view.oom_kills, step.now_ms)
        if kills != local.view.oom_kills:
            local.view = msgspec.structs.replace(local.view, oom_kills=kills)
    if local.phase is Phase.RUNNING and local.is_wanted:
        for check in local.checks.values():
            if not check.token and check.due_ms <= step.now_ms:
                _probe(local, check, step)


def _advance_once(local: LocalTask, step: StepContext) -> bool:
    """Advance the task once. Return True if its phase changed and it may be able to advance again."""
    if local.phase is Phase.HELD:
        return False
    overdue = exceeded(local, step.now_ms)
    if local.operation:
        is_pointless = overdue is not None or not local.is_wanted
        if local.phase is Phase.PREPARING and is_pointless and not local.is_cancelling:
            local.is_cancelling = True
            step.instructions.append(Cancel(local.operation))
        return False
    if not local.leftovers and not local.is_wanted and local.phase in BEFORE_ENDING:
        stop_on_request(local, step)
        return True
    if step.lease.must_stop(local, step.now_ms):
        lose_lease(local, step)
        return True
    if local.phase is Phase.WITHDRAWING and (
        not may_drain(local) or is_on_hold(local, step) or step.lease.is_over(local, step.now_ms)
    ):
        # Stop waiting: the task is now being removed, is on hold, or has no lease.
        local.due_ms = None
    if overdue is not None and not local.leftovers and local.phase is not Phase.FAILING:
        fail_attempt(local, overdue, step, kill=False)
        return True
    if _must_stop_for_hold(local, step):
        fail_attempt(local, hold_cause(local, step), step, kill=False)
        return True
    if _should_restart(local):
        restart(local, step)
        return True
    if _has_other_partner(local):
        cause = Cause(
            PARTNER_CHANGED, f"{local.group.partner}, whose network it uses, was restarted"
        )
        fail_attempt(local, cause, step, kill=False)
        return True
    if local.due_ms is not None and step.now_ms < local.due_ms:
        return False
    local.due_ms = None
    if local.leftovers:
        step.issue(local, functools.partial(_stop, local, local.leftovers[0], step))
        return False
    return _run_phase(local, step)


def _must_stop_for_hold(local: LocalTask, step: StepContext) -> bool:
    """Return True if the task is on hold and its attempt may be running, even after a failed start."""
    is_up = local.may_run and local.phase in (Phase.STARTING, Phase.RUNNING)
    return is_up and local.cause is None and not local.leftovers and is_on_hold(local, step)


def _should_restart(local: LocalTask) -> bool:
    """Return True if a restart was requested and the current attempt predates the request."""
    if local.task is None or local.leftovers or not local.is_wanted:
        return False
    after = local.task.restart_after
    # The task is already waiting for its next attempt, so a restart request only skips the
    # remaining delay.
    if local.phase is Phase.WAITING:
        return local.due_ms is not None and after == local.attempt - 1 and after > 0
    return local.phase is Phase.RUNNING and local.cause is None and after >= local.attempt


def _has_other_partner(local: LocalTask) -> bool:
    """Return True if the container that provides the task's network has been replaced.

    The task cannot detect the replacement by itself.
    """
    is_running = local.phase is Phase.RUNNING and local.cause is None and not local.leftovers
    return is_running and local.partner not in ("", local.had_partner)


def _run_phase(local: LocalTask, step: StepContext) -> bool:
    """Issue the current phase's instruction, or enter the next phase and return True."""
    match local.phase:
        case Phase.WAITING | Phase.PREPARING | Phase.STARTING if _awaits_engine(local, step):
            if local.driver not in step.down and local.attempt <= local.promised:
                resume(local, step)
                return True
        case Phase.WAITING | Phase.PREPARING | Phase.STARTING if is_on_hold(local, step):
            if local.view.reason != HOLD.reason:
                local.set_status(reason=HOLD.reason, message=hold_cause(local, step).message)
        case Phase.WAITING if _awaits_project_lease(local, step):
            pass  # preparing may need the network, and its failure would count against the task
        case Phase.WAITING:
            local.prepared = None
            local.preparing_ms = step.now_ms
            local.enter(Phase.PREPARING)
            _report_progress(local, TaskState.PREPARING)
            return True
        case Phase.PREPARING if local.prepared is not None:
            return on_prepared(local)
        case Phase.STARTING if _awaits_dependency(local, step):
            local.due_ms = step.now_ms + DEPENDENCY_POLL_MS
            if local.view.reason not in NO_FAILURES:  # an interruption may not be reported yet
                message = f"waiting for {local.awaited}, on which it depends"
                local.set_status(reason=TaskReason.NO_DEPENDENCY, message=message)
        case Phase.PREPARING | Phase.STARTING:
            return _launch(local, step)
        case Phase.RUNNING if local.cause is not None:
            local.enter(Phase.FAILING)
            return True
        case Phase.RUNNING:
            if local.is_hinted:
                local.is_hinted = False
                step.issue(local, lambda t: Inspect(t, local.driver, local.id, local.attempt))
        case Phase.WITHDRAWING:
            withdraw(local)
            local.enter(Phase.STOPPING)
            return True
        case Phase.FAILING | Phase.STOPPING:
            step.issue(local, functools.partial(_stop, local, local.attempt, step))
        case Phase.REMOVING if _is_evidence(local):
            # Do nothing for now. This code runs again once the cluster state shows that the task
            # has ended.
            pass
        case Phase.REMOVING:
            keep_logs = local.task is not None
            local.logs_removed = not keep_logs
            step.issue(local, lambda t: Remove(t, local.driver, local.id, keep_logs=keep_logs))
        case Phase.DONE:
            if local.task is None and local.is_touched and not local.logs_removed:
                local.enter(Phase.REMOVING)
                return True
        case Phase.HELD:
            raise AssertionError("held tasks are left alone")
    return False


def _awaits_project_lease(local: LocalTask, step: StepContext) -> bool:
    is_restart = local.has_project_lease and local.attempt > 1
    return is_restart and not step.lease.may_start(local, step.now_ms)


def _awaits_dependency(local: LocalTask, step: StepContext) -> bool:
    waited_ms = step.now_ms - local.preparing_ms
    return bool(local.awaited) and waited_ms < PATIENCE_MS[local.group.restart.policy]


def _awaits_engine(local: LocalTask, step: StepContext) -> bool:
    """Return True if the task must not start yet, because of an outage (see outages.py)."""
    assert local.task is not None, "only wanted tasks are launched"
    has_run = local.attempt > 1  # a new task keeps trying, and is soon rejected
    if (has_run and local.driver in step.down) or local.driver in step.gone:
        return True
    if local.attempt <= local.promised:
        return True
    # Without a leader, a task that may run twice is better off running.
    is_exclusive = local.is_leased or bool(local.copies or volumes_of(local.group))
    return is_exclusive and local.task.attempt <= local.promised


def _is_evidence(local: LocalTask) -> bool:
    """Return True if the task's container or process is the only record of the task's result.

    Such a container or process must not be removed yet. If it were removed and the agent died
    before reporting the result, a completed batch task would run again.
    """
    task = local.task
    if task is None or not local.is_wanted or local.end is None:
        return False
    return not task.ended or task.state is TaskState.LOST


def on_prepared(local: LocalTask) -> bool:
    """Start a prepared task if its image matches the image pinned for its job version.

    The pinned image is the first one that any node reported. Return True if there is more to do.
    """
    # If a task was marked as lost before it started, the cluster ignores the task's reports until
    # the task starts.
    cannot_report = (
        local.task is not None and local.task.state is TaskState.LOST and not local.digest
    )
    # Both digests are empty if no registry has the image and each node uses its own copy.
    if local.prepared == local.digest or cannot_report:
        local.enter(Phase.STARTING)
        _report_progress(local, TaskState.STARTING)
        return True
    if local.digest:
        # Another node has already reported a different digest for this tag, so prepare the image
        # with that digest instead.
        local.prepared = None
        return True
    if local.view.image_digest != local.prepared:
        _report_progress(local, TaskState.PREPARING)
    return False


def _report_progress(local: LocalTask, state: TaskState) -> None:
    # Keep reporting why the previous attempt ended until the new attempt is running.
    local.amend_status(state, health=first_health(local.group), image_digest=local.prepared or "")


def _launch(local: LocalTask, step: StepContext) -> bool:
    task = local.task
    assert task is not None, "only wanted tasks are launched"
    if not local.has_template:
        finish(
            local,
            TaskState.FAILED,
            "template_missing",
            "its version of the job is no longer stored",
        )
        return True
    if local.phase is Phase.STARTING and not step.lease.may_start(local, step.now_ms):
        if local.view.reason != NO_LEASE:
            local.set_status(
                reason=NO_LEASE, message="waiting for a leader to acknowledge this node"
            )
        return False
    if local.phase is Phase.STARTING and local.group.partner and not local.partner:
        if local.view.reason != NO_PARTNER:
            waits_for = f"{task.job}.{local.group.partner}.{task.slot}"
            local.set_status(
                reason=NO_PARTNER, message=f"waiting for {waits_for}, whose network it shares"
            )
        return False
    launch = build_launch(
        task,
        local.group,
        local.attempt,
        step.node,
        step.lease.for_launch(local),
        local.uses,
        digest=local.digest or local.prepared or "",
        partner=local.partner,
        copies=local.copies,
        job_type=local.job_type,
    )
    if isinstance(launch, LaunchRefused):
        finish(local, TaskState.FAILED, launch.code, launch.message)
        return True
    local.is_touched = True
    local.is_removed = local.logs_removed = False
    if local.phase is Phase.PREPARING:
        step.issue(local, functools.partial(Prepare, driver=local.driver, launch=launch))
        return False
    tests_ports = not local.was_started
    if local.group.one_shot and local.attempt == 1 and not local.was_started:
        local.amend_status(start_delay_ms=step.now_ms - local.placed_ms)
    local.was_started = local.may_run = True
    local.survey = 0
    local.dead_since_ms = None
    step.issue(
        local,
        functools.partial(Start, driver=local.driver, launch=launch, test_ports=tests_ports),
    )
    return False


def _stop(local: LocalTask, attempt: int, step: StepContext, token: int) -> Stop | Kill:
    if local.kill:
        return Kill(token, local.driver, local.id, attempt)
    timeout_ms = step.lease.stop_timeout_ms(local, step.now_ms)
    group = local.group
    hooks = group.docker.pre_stop if attempt == local.attempt and not local.tries else ()
    return Stop(token, local.driver, local.id, attempt, group.stop_signal, timeout_ms, hooks)


def _probe(local: LocalTask, check: CheckState, step: StepContext) -> None:
    """Issue a health check against the task's own address and port.

    Host names from a job file are never passed to the prober.
    """
    assert local.task is not None
    spec = check.spec
    port = 0
    target = 0
    address = step.node.local_host
    if spec.type is not CheckType.EXEC:
        found = next((p for p in local.task.ports if p.name == spec.port), None)
        if found is not None:
            port = found.host
            address = found.address or address
            target = target_of(found, local.task.driver)
    hooks = local.group.docker.post_start if spec.name == POST_START else ()
    step.issue_probe(
        local,
        check,
        lambda token: Probe(
            token, local.driver, local.id, local.attempt, spec, address, port, target, hooks
        ),
    )
