"""Match the host's containers and processes to the tasks assigned to the node.

This is done when the agent starts and during each periodic resync.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from cube.model.backoff import doubling_ms
from cube.model.commands import TaskReport
from cube.model.job import GroupSpec, JobType
from cube.model.launch import Observation, RunState
from cube.model.lifecycle import CLEAN_EXIT, ENDED, NO_FAILURES, Health, TaskState
from cube.model.reasons import TaskReason
from cube.model.task import Task
from cube.worker.core.answers import apply_observation, on_running
from cube.worker.core.endings import fail_attempt
from cube.worker.core.health import adopted_checks, uses_image_check
from cube.worker.core.holds import HOLD, is_on_hold
from cube.worker.core.inputs import AssignedTask
from cube.worker.core.local_task import Cause, LocalTask, Phase, view_of
from cube.worker.core.restart import restart_times
from cube.worker.core.step import StepContext
from cube.worker.core.time_limits import recover_age

# Fallback spec for a task whose real spec is unknown. Such a task is stopped with the stop signal
# configured in its container.
_FALLBACK_GROUP = GroupSpec(stop_signal="")
_NEVER_RAN = frozenset({TaskState.SCHEDULED, TaskState.PREPARING, TaskState.STARTING})


def local_of(wanted: AssignedTask) -> LocalTask:
    """Return the local record for a newly assigned task.

    The worker takes no action on the task (phase HELD) until adopt() is called.
    """
    group = wanted.group or _FALLBACK_GROUP
    view = view_of(wanted.task, group)
    return LocalTask(
        id=wanted.task.id,
        driver=wanted.task.driver,
        task=wanted.task,
        group=group,
        has_template=wanted.group is not None,
        job_type=wanted.job_type,
        uses=wanted.uses,
        copies=wanted.copies,
        digest=wanted.digest,
        attempt=wanted.task.attempt,
        view=view,
        acknowledged=view,
        promised=wanted.task.attempt if wanted.task.has_stopped_with_engine else 0,
    )


def stray_of(driver: str, found: Sequence[Observation]) -> LocalTask:
    """Return a local record for a Cube container or process that is not in the cluster state.

    The worker uses the record to clean up the container or process.
    """
    first = found[0]
    view = TaskReport(first.task_id, first.attempt, TaskState.RUNNING)
    stray = LocalTask(
        id=first.task_id,
        driver=driver,
        task=None,
        group=_FALLBACK_GROUP,
        has_template=False,
        job_type=JobType.SERVICE,
        attempt=first.attempt,
        view=view,
        acknowledged=view,
    )
    stray.is_touched = True
    clear(stray, found)
    return stray


def clear(local: LocalTask, found: Sequence[Observation]) -> None:
    """Stop and remove the task's containers or processes, without changing its final state."""
    running = [
        observation.attempt for observation in found if observation.state is RunState.RUNNING
    ]
    local.leftovers = running[1:]
    if running:
        local.attempt = running[0]
        local.may_run = True
        local.enter(Phase.STOPPING)
    else:
        local.enter(Phase.REMOVING)


def adopt(
    local: LocalTask,
    found: Sequence[Observation],
    leader_now_ms: int,
    step: StepContext,
    wall_ms: int = 0,
) -> None:
    """Set the initial phase of a task, based on the containers or processes found on the host.

    A running attempt that is still wanted is left untouched, with the same attempt number and
    handle. `wall_ms` is the time of the driver's listing, on the clock of its observations.
    """
    task = local.task
    assert task is not None
    assert local.phase is Phase.HELD
    local.placed_ms = step.now_ms - max(0, leader_now_ms - task.created_at_ms)
    local.restarts_ms = restart_times(task, leader_now_ms, step.now_ms)
    if task.started_at_ms:
        local.started_ms = step.now_ms - max(0, leader_now_ms - task.started_at_ms)
    _note_reported_failure(local, task, found, step)
    is_over = task.ended and not (task.state is TaskState.LOST and local.is_wanted)
    if is_over or local.end is not None:
        _adopt_ended(local, task, found)
        return
    runs = [observation for observation in found if observation.state is RunState.RUNNING]
    subject = max(runs or found, key=lambda observation: observation.attempt, default=None)
    local.leftovers = [observation.attempt for observation in runs if observation is not subject]
    if subject is not None and subject.attempt >= local.attempt:
        local.attempt = subject.attempt
        recover_age(local, subject, wall_ms, step.now_ms)
        on_running(local, subject, adopted_checks(local.group, task.health, step.now_ms))
        # If the driver reports more OOM kills than the cluster state records, the extra kills
        # happened long ago.
        if subject.attempt == task.attempt:
            local.kills.before = max(0, subject.oom_kills - task.oom_kills)
        if subject.state is RunState.EXITED and _was_to_be_stopped(local, task, step):
            subject = replace(subject, interrupted=subject.interrupted or "its agent restarted")
        apply_observation(local, subject, step)
        if subject.state is RunState.RUNNING and _may_have_unfinished_hooks(local, task):
            message = "the agent restarted, possibly before the post_start hooks had finished"
            fail_attempt(local, Cause(TaskReason.INTERRUPTED, message), step, kill=False)
        return
    if subject is not None and subject.state is RunState.RUNNING:
        local.leftovers.append(subject.attempt)
    _adopt_missing(local, task, leader_now_ms, step)


def _was_to_be_stopped(local: LocalTask, task: Task, step: StepContext) -> bool:
    """Return True if an earlier agent may have stopped this service, only to start it again.

    Its clean exit would otherwise count as the end of its work. The state does not show whether a
    database or a project was stopped because its node was cut off, so that is assumed.
    """
    is_service = local.job_type in (JobType.SERVICE, JobType.SYSTEM) and not local.group.one_shot
    return is_service and (
        task.restart_after >= local.attempt
        or is_on_hold(local, step)
        or local.is_database
        or task.has_project_lease
    )


def _note_reported_failure(
    local: LocalTask, task: Task, found: Sequence[Observation], step: StepContext
) -> None:
    """Note the last reported failure again, because its agent may have died before keeping it."""
    is_restarting = task.state is TaskState.PENDING and task.reason not in NO_FAILURES
    attempt = task.attempt - is_restarting
    is_on_host = any(observation.attempt == attempt for observation in found)
    if is_on_host and (is_restarting or task.state is TaskState.FAILED):
        cause = Cause(task.reason, task.cause or task.message, task.exit_code)
        step.note_failure(local, attempt, cause)


def _may_have_unfinished_hooks(local: LocalTask, task: Task) -> bool:
    """Return True unless the cluster state shows that the attempt's post_start hooks are over."""
    if not local.group.docker.post_start or not local.is_wanted or task.state is TaskState.LOST:
        return False
    is_reported = task.attempt == local.attempt and task.state is TaskState.RUNNING
    return not is_reported or task.health is Health.UNKNOWN


def _adopt_ended(local: LocalTask, task: Task, found: Sequence[Observation]) -> None:
    if local.end is None:
        local.end = TaskState.COMPLETED if task.state is TaskState.LOST else task.state
    local.is_touched = True
    if task.released and not found:
        local.enter(Phase.DONE)
    else:
        clear(local, found)


def _adopt_missing(local: LocalTask, task: Task, leader_now_ms: int, step: StepContext) -> None:
    """Take over a task whose current attempt was not found on the host."""
    if task.state is TaskState.PENDING:
        policy = local.group.restart
        recent = [at for at in local.restarts_ms if at > step.now_ms - policy.window_ms]
        delay_ms = doubling_ms(len(recent), policy.delay_ms, policy.max_delay_ms)
        if task.reason in (HOLD.reason, CLEAN_EXIT):
            delay_ms = 0
        waited_ms = max(0, leader_now_ms - task.state_at_ms)
        local.is_touched = True
        local.enter(Phase.WAITING, step.now_ms + max(0, delay_ms - waited_ms))
    elif task.state in _NEVER_RAN or (task.state in ENDED and not task.started_at_ms):
        local.is_touched = task.state is not TaskState.SCHEDULED or local.is_touched
        local.enter(Phase.WAITING)
    else:
        # The task was last known to be running. Inspect it to confirm that it is really gone.
        local.may_run = local.is_touched = local.was_started = True
        local.is_hinted = True
        local.enter(Phase.RUNNING)
        local.checks = adopted_checks(local.group, task.health, step.now_ms)


def compare(local: LocalTask, found: Sequence[Observation]) -> None:
    """Update the task's record from the driver's list of attempts during a periodic resync.

    The list may be slightly stale.
    """
    if local.phase is Phase.HELD:
        return
    for observation in found:
        is_other = observation.attempt != local.attempt and local.phase is not Phase.DONE
        if (
            is_other
            and observation.state is RunState.RUNNING
            and observation.attempt not in local.leftovers
        ):
            local.leftovers.append(observation.attempt)
    current = [observation for observation in found if observation.attempt == local.attempt]
    if local.phase is Phase.RUNNING:
        local.is_hinted |= not any(observation.state is RunState.RUNNING for observation in current)
        local.is_hinted |= any(observation.oom_kills > local.kills.seen for observation in current)
        if uses_image_check(local.group, local.job_type):
            known_health = (Health.UNKNOWN, local.view.health)
            local.is_hinted |= any(
                observation.health not in known_health for observation in current
            )
    elif local.phase is Phase.DONE and found:
        runs = any(observation.state is RunState.RUNNING for observation in found)
        # A driver listing made before the task was removed may still include the exited attempt.
        if runs or not local.is_removed:
            clear(local, found)
