"""Give up the tasks that a node cannot run, because its engine is gone or starts nothing.

The phases of such a task carry on unchanged, so it resumes in its own container if the engine
returns first. Only its report is replaced (LocalTask.override):

- `stopping`, once its container is known to be dead. That takes it out of service.
- `lost`, if it still does not serve after `give_up_ms`. The leader replaces it if a node fits.
- its final state, released, if it is dead and was to end anyway.

`lost` with the reason ENGINE_GONE is a promise: no attempt runs, and none starts until the state
shows a later attempt. The state refuses that once the task has been replaced or its volumes have
failed over, so the leader need not wait for a lease.
"""

import msgspec

from cube.model.commands import TaskReport
from cube.model.lifecycle import ENDED, Health, TaskState
from cube.model.reasons import TaskReason
from cube.model.task import Task
from cube.worker.core.local_task import LocalTask, Phase
from cube.worker.core.step import StepContext


class Outage(msgspec.Struct):
    """The recent downtime of an engine. Short absences add up, so that flapping counts too."""

    is_down: bool = False
    since_ms: int = 0  # when `is_down` last changed
    earlier_ms: int = 0

    def note(self, is_down: bool, now_ms: int, forget_after_ms: int) -> None:
        if is_down == self.is_down:
            return
        if self.is_down:
            self.earlier_ms += now_ms - self.since_ms
        elif now_ms - self.since_ms >= forget_after_ms:
            self.earlier_ms = 0
        self.is_down = is_down
        self.since_ms = now_ms

    def downtime_ms(self, now_ms: int) -> int:
        return self.earlier_ms + now_ms - self.since_ms if self.is_down else 0


def review(local: LocalTask, step: StepContext) -> None:
    """Decide what to report instead of the task's own status, if anything."""
    task = local.task
    if task is None or local.phase is Phase.DONE:
        local.override = None
    elif not local.is_wanted or local.end or (task.ended and task.state is not TaskState.LOST):
        local.override = _while_ending(local, task, step)
    else:
        local.override = _while_wanted(local, task, step)


def _while_wanted(local: LocalTask, task: Task, step: StepContext) -> TaskReport | None:
    view = local.view
    before = local.override
    is_unanswered = local.driver in step.gone or local.attempt <= local.promised
    if is_unanswered and _has_stopped(local):
        local.promised = max(local.promised, task.attempt)
        if before and before.reason == TaskReason.ENGINE_GONE and before.attempt == task.attempt:
            return before
        message = f"abandoned by its node because {local.driver} is not responding"
        lost = _lost(local, task, TaskReason.ENGINE_GONE, message)
        since_ms = step.now_ms if local.dead_since_ms is None else local.dead_since_ms
        return msgspec.structs.replace(lost, stopped_for_ms=step.now_ms - since_ms)
    is_running = view.state is TaskState.RUNNING
    if is_running and local.dead_since_ms is not None:
        message = f"the task has stopped and {local.driver} is not responding"
        return msgspec.structs.replace(
            view, state=TaskState.STOPPING, reason=TaskReason.INTERRUPTED, message=message
        )
    if is_running and view.health in (Health.NONE, Health.HEALTHY):
        return None
    return _if_stuck(local, task, step)


def _while_ending(local: LocalTask, task: Task, step: StepContext) -> TaskReport | None:
    view = local.view
    has_ended = view.state in ENDED and view.state is not TaskState.LOST
    if local.driver not in step.gone or not _has_stopped(local):
        return None if has_ended else _if_stuck(local, task, step)
    if has_ended:
        return msgspec.structs.replace(view, released=True)
    return msgspec.structs.replace(
        view,
        state=local.end or TaskState.COMPLETED,
        reason=task.desired_reason or view.reason,
        message=f"stopped; it will be removed once {local.driver} responds again",
        exit_code=None,
        released=True,
    )


def _if_stuck(local: LocalTask, task: Task, step: StepContext) -> TaskReport | None:
    """Return a report that gives the task up without a promise, if the engine has failed it."""
    since_ms = local.blocked_since_ms
    if local.driver in step.gone:
        cause = f"{local.driver} is not responding"
    elif local.driver in step.down or since_ms is None:
        return None
    elif step.now_ms - since_ms >= step.settings.give_up_ms:
        cause = local.blocked_by
    else:
        return None
    return _lost(local, task, TaskReason.GIVEN_UP, f"abandoned by its node: {cause}")


def _lost(local: LocalTask, task: Task, reason: TaskReason, message: str) -> TaskReport:
    return msgspec.structs.replace(
        local.view, state=TaskState.LOST, attempt=task.attempt, reason=reason, message=message
    )


def _has_stopped(local: LocalTask) -> bool:
    """Return True if it is certain that no attempt of the task runs."""
    is_idle = not local.may_run and local.phase is not Phase.HELD
    return not local.leftovers and (is_idle or local.dead_since_ms is not None)
