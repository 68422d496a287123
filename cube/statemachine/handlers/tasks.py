"""Handlers for the task reports that nodes send and for commands on single tasks.

A node that is down never has an unfinished task. If such a node reports an unfinished task, the
node becomes suspect, and the leader can declare it down again. A task's `fence` is the index of the
log entry that placed the task, so later tasks of a slot have higher fences.
"""

import msgspec

from cube.data.protection.project_leases import needing_project_lease
from cube.model import commands as c
from cube.model.cluster import MESSAGE_CHARS_MAX
from cube.model.events import ExecEvent
from cube.model.ids import NodeId
from cube.model.images.references import is_digest
from cube.model.lifecycle import ENDED, Desired, Health, NodeStatus, TaskState, further, may_move
from cube.model.listening import port_names
from cube.model.next_images import Pull, wanted_pull
from cube.model.outcome import Done, Outcome, Rejected, RejectReason, TaskStopped
from cube.model.parsing.addresses import PORT_MAX
from cube.model.reasons import GIVE_UPS, NodeReason, StopReason, TaskReason
from cube.model.sessions import CALLER_CHARS_MAX, PROGRAM_CHARS_MAX, is_one_line
from cube.model.task import EXECS_MAX, HISTORY_MAX, HistoryEntry, NextImage, Task
from cube.model.units import plural
from cube.statemachine.actors import named
from cube.statemachine.draft import Draft
from cube.statemachine.handlers import images

_NUMBER_MAX = 1 << 62  # safely below the largest integer that a log entry can hold
_ENDED_LATE = {StopReason.REPLACED.value: "its node is back, but another task has replaced it"}


def set_desired(draft: Draft, task: Task, desired: Desired, reason: str) -> bool:
    """Advance the task's desired state to `desired`, and return True if the task changed.

    Nothing changes if the desired state is already at or past `desired`, or if the task has been
    released.
    """
    further_desired = further(task.desired, desired)
    if further_desired is task.desired or task.released:
        return False
    draft.put_task(
        msgspec.structs.replace(task, desired=further_desired, desired_reason=reason), "desired"
    )
    return True


def handle_user_command(draft: Draft, body: c.RestartTask | c.StopTask | c.NoteExec) -> Outcome:
    """Dispatch a user's command on a single task to its handler."""
    match body:
        case c.RestartTask():
            return restart(draft, body)
        case c.StopTask():
            return stop(draft, body)
        case c.NoteExec():
            return note_exec(draft, body)


def stop(draft: Draft, body: c.StopTask) -> Outcome:
    task = draft.task(body.task_id)
    if task is None:
        return Rejected(RejectReason.NOT_FOUND, f"there is no task {body.task_id}")
    return TaskStopped(
        task.id, changed=set_desired(draft, task, Desired.STOP, StopReason.TASK_STOPPED)
    )


def restart(draft: Draft, body: c.RestartTask) -> Outcome:
    """Tell the task's node to stop the current attempt and start a new one.

    A restart that is already in progress is not repeated.
    """
    task = draft.task(body.task_id)
    if task is None:
        return Rejected(RejectReason.NOT_FOUND, f"there is no task {body.task_id}")
    if task.one_off:
        return Rejected(
            RejectReason.REFUSED, f"{task.name} is a one-off command and cannot be restarted"
        )
    if not task.live:
        state = "has finished" if task.ended else "is stopping"
        return Rejected(RejectReason.REFUSED, f"{task.name} {state} and cannot be restarted")
    match task.state:
        case TaskState.RUNNING:
            after = task.attempt
        case TaskState.PENDING:
            after = task.attempt - 1
        case _:
            after = task.restart_after
    if after <= task.restart_after:
        return Done(changed=False)
    draft.put_task(msgspec.structs.replace(task, restart_after=after), "desired")
    return Done()


def note_exec(draft: Draft, body: c.NoteExec) -> Outcome:
    """Record an exec request as an event.

    If the task still exists, also add the request to its history.
    """
    fields = (
        draft.actor,
        body.role,
        body.name,
        body.remote,
        body.through,
        body.task,
        body.job,
        body.node_id,
    )
    numbers = (body.arguments, body.more, body.attempt, body.begun_at_ms)
    if not (
        all(is_one_line(field, CALLER_CHARS_MAX) for field in fields)
        and is_one_line(body.program, PROGRAM_CHARS_MAX)
        and all(0 <= number < _NUMBER_MAX for number in numbers)
    ):
        return Rejected(RejectReason.INVALID, "invalid exec record")
    message = exec_message(body, draft.actor)
    draft.events.append(
        ExecEvent(
            task_id=body.task_id,
            task=body.task,
            job=body.job,
            node_id=body.node_id,
            kind="ran" if body.program else "counted",
            attempt=body.attempt,
            actor=draft.actor,
            role=body.role,
            name=body.name,
            remote=body.remote,
            through=body.through,
            program=body.program,
            arguments=body.arguments,
            tty=body.tty,
            begun_at_ms=body.begun_at_ms,
            more=body.more,
            message=message,
        )
    )
    task = draft.task(body.task_id)
    if task is not None:
        entry = HistoryEntry(task.state, draft.now_ms, body.attempt, "exec", message)
        execs = (*task.execs[-(EXECS_MAX - 1) :], entry)
        draft.note_task(msgspec.structs.replace(task, execs=execs))
    return Done()


def exec_message(body: c.NoteExec, actor: str) -> str:
    """Return a human-readable description of a command executed inside a task."""
    if not body.program:
        return f"{plural(body.more, 'more command')} ran in the task (not logged individually)"
    message = named(actor, body.role, body.name)
    count = "no" if body.arguments == 0 else str(body.arguments)
    message += f" ran {body.program} with {count} argument{'' if body.arguments == 1 else 's'}"
    message += " on a terminal" if body.tty else ""
    message += f", from {body.remote}" if body.remote else ""
    message += f" through {body.through}" if body.through else ""
    if body.more:
        message += f"; {plural(body.more, 'earlier command')} not logged individually"
    return message


def lose(draft: Draft, task: Task, reason: str) -> None:
    """Mark the task as lost because its node is down. Its resources stay reserved."""
    draft.put_task(
        enter(draft, task, TaskState.LOST, reason=reason, message="its node is down"), "state"
    )


def enter(
    draft: Draft,
    task: Task,
    state: TaskState,
    *,
    reason: str,
    message: str,
    attempt: int = 0,
    cause: str = "",
) -> Task:
    """Return a copy of the task with the new `state` and a new history entry.

    If `attempt` is given, the task's attempt number is set too.
    """
    attempt = attempt or task.attempt
    entry = HistoryEntry(state, draft.now_ms, attempt, reason, message, cause)
    return msgspec.structs.replace(
        task,
        state=state,
        attempt=attempt,
        reason=reason,
        message=message,
        cause=cause,
        state_at_ms=draft.now_ms,
        history=(*task.history[-(HISTORY_MAX - 1) :], entry),
        started_at_ms=_started_at_ms(draft, task, state, attempt),
        finished_at_ms=draft.now_ms if state in ENDED else 0,
    )


def _started_at_ms(draft: Draft, task: Task, state: TaskState, attempt: int) -> int:
    started_at_ms = task.started_at_ms if attempt == task.attempt else 0
    return started_at_ms or (draft.now_ms if state is TaskState.RUNNING else 0)


def handle_report(draft: Draft, body: c.ReportTasks | c.ReportImage) -> Outcome:
    return report(draft, body) if isinstance(body, c.ReportTasks) else _report_image(draft, body)


def _report_image(draft: Draft, body: c.ReportImage) -> Outcome:
    """Record the result of a pull in the tasks that wait for it.

    The version is pinned to the digest, so that the new tasks do not need the registry again.
    """
    pull = Pull(body.node_id, body.job_id, body.group, body.version)
    state = draft.base
    tasks = [task for task in state.tasks_of_job(body.job_id) if wanted_pull(state, task) == pull]
    code, message = body.code[:MESSAGE_CHARS_MAX], body.message[:MESSAGE_CHARS_MAX]
    for task in tasks:
        before = task.next_image
        if before is None or before.version != body.version:
            before = NextImage(body.version, 0)
        result = msgspec.structs.replace(before, at_ms=draft.now_ms, code=code, message=message)
        draft.put_task(msgspec.structs.replace(task, next_image=result), "image")
    if tasks:
        successor = msgspec.structs.replace(
            tasks[0], group=body.group, version=body.version, image_digest=body.digest
        )
        images.record(draft, successor)
    return Done(changed=bool(tasks))


def report(draft: Draft, body: c.ReportTasks) -> Outcome:
    """Apply a node's task reports, ignoring state transitions that are not allowed."""
    changed = False
    for item in body.reports:
        task = draft.task(item.task_id)
        if task is not None and task.node_id == body.node_id and not task.released:
            changed = _apply_report(draft, task, item) or changed
    for task_id in sorted(body.leases):
        task = draft.task(task_id)
        if task is not None and task.node_id == body.node_id and not task.released:
            changed = _note_lease(draft, task, body) or changed
    return Done(changed=changed)


def _note_lease(draft: Draft, task: Task, body: c.ReportTasks) -> bool:
    """Take one of the steps in cube.data.protection.project_leases. Return True if the task has changed."""
    is_needed = body.leases[task.id]
    if is_needed != bool(needing_project_lease(draft.base, [task])):
        return False
    if not is_needed:
        end_lease(draft, task)
    elif not task.lease_index:
        draft.note_task(msgspec.structs.replace(task, lease_index=draft.index))
    elif task.lease_index <= body.seen_index:
        draft.note_task(msgspec.structs.replace(task, has_project_lease=True))
    return draft.task(task.id) != task


def end_lease(draft: Draft, task: Task) -> None:
    if task.lease_index:
        draft.note_task(msgspec.structs.replace(task, lease_index=0, has_project_lease=False))


def _revive(draft: Draft, node_id: NodeId) -> None:
    """Mark a down node as suspect, because it has reported a running task.

    The leader then decides the node's real status. This is necessary because the leader can mark
    the task as lost again only by declaring the node down, which has no effect on a node that is
    already down.
    """
    node = draft.node(node_id)
    if node is not None and node.status in (NodeStatus.DOWN, NodeStatus.LEFT):
        draft.put_node(
            msgspec.structs.replace(
                node,
                status=NodeStatus.SUSPECT,
                status_reason=NodeReason.REVIVED,
                status_at_ms=draft.now_ms,
            ),
            "status",
        )


def _give_up(draft: Draft, task: Task, item: c.TaskReport) -> bool:
    """Mark the task as lost at its node's request, or record that a lost task has stopped."""
    is_given_up = item.reason == TaskReason.ENGINE_GONE
    is_news = task.state is TaskState.LOST and is_given_up and not task.has_stopped_with_engine
    if item.attempt != task.attempt or (task.ended and not is_news):
        return False
    message = item.message[:MESSAGE_CHARS_MAX]
    lost = enter(draft, task, TaskState.LOST, reason=item.reason, message=message)
    stopped_ms = max(task.created_at_ms, draft.now_ms - max(0, item.stopped_for_ms))
    draft.put_task(msgspec.structs.replace(lost, finished_at_ms=stopped_ms), "state")
    return True


def _apply_report(draft: Draft, task: Task, item: c.TaskReport) -> bool:
    if item.state is TaskState.LOST and item.reason in GIVE_UPS:
        return _give_up(draft, task, item)
    moved = (item.state, item.attempt) != (task.state, task.attempt)
    if moved and (
        item.state is TaskState.LOST  # otherwise, only the leader marks tasks as lost
        or not may_move(task.state, task.attempt, item.state, item.attempt)
        or _revives_replaced_task(task, item)
    ):
        return False
    message = item.message[:MESSAGE_CHARS_MAX]
    cause = item.cause[:MESSAGE_CHARS_MAX]
    reason = item.reason[:MESSAGE_CHARS_MAX]
    if moved and task.state is TaskState.LOST:
        if item.state not in ENDED:
            _revive(draft, task.node_id)
        elif _ends_unstarted(task, item):
            reason = task.desired_reason
            message = f"interrupted; {task.message}"[:MESSAGE_CHARS_MAX]
        elif task.desired is not Desired.RUN and reason in ("", task.reason):
            # The node is only echoing the "lost" reason that it read from the state.
            reason = task.desired_reason
            if not task.is_given_up:
                message = _ENDED_LATE.get(reason, "stopped after its node came back")
    after = task
    if moved:
        after = enter(
            draft,
            task,
            item.state,
            reason=reason,
            message=message,
            attempt=item.attempt,
            cause=cause,
        )
    elif not task.ended:
        after = msgspec.structs.replace(after, reason=reason, message=message, cause=cause)
        if task.state is TaskState.STOPPING and reason != task.reason:
            # The grace period begins only after the wait for the task's requests.
            after = msgspec.structs.replace(after, state_at_ms=draft.now_ms)
    if moved or not task.ended:
        health = _health(draft, task, item)
        is_losing = task.health is Health.HEALTHY and health is not Health.HEALTHY
        closed = item.closed_port if item.state is TaskState.RUNNING else None
        closed = closed and closed.bounded()
        is_changed = health is not task.health or closed != task.closed_port
        after = msgspec.structs.replace(
            after,
            health=health,
            closed_port=closed,
            health_at_ms=draft.now_ms if is_changed else task.health_at_ms,
            has_lost_health=task.has_lost_health or is_losing,
            handle=item.handle,
            image_port=item.image_port if 0 < item.image_port <= PORT_MAX else 0,
            image_digest=item.image_digest if is_digest(item.image_digest) else "",
            restarts=max(task.restarts, item.attempt - 1),
            exit_code=item.exit_code,
            oom_killed=item.oom_killed,
            oom_kills=item.oom_kills,
            start_delay_ms=task.start_delay_ms or _start_delay_ms(draft, task, item),
            listening=item.listening and tuple(sorted(port_names(task) & set(item.listening))),
        )
    if item.released and after.ended:
        after = msgspec.structs.replace(after, released=True)
    if after == task:
        return False
    if not moved and task == msgspec.structs.replace(after, listening=task.listening):
        draft.note_task(after)  # open ports are not worth an event
        return True
    draft.put_task(after, _event_kind(task, after))
    if after.image_digest != task.image_digest:
        images.record(draft, after)
    return True


def _start_delay_ms(draft: Draft, task: Task, item: c.TaskReport) -> int:
    return max(0, min(item.start_delay_ms, draft.now_ms - task.created_at_ms))


def _ends_unstarted(task: Task, item: c.TaskReport) -> bool:
    """Return True if the last report of a task that was given up still describes a failed start."""
    is_stopped = task.desired is not Desired.RUN and item.state is TaskState.COMPLETED
    is_stale = item.reason != task.desired_reason and item.exit_code != 0
    return task.is_given_up and is_stopped and is_stale


def _health(draft: Draft, task: Task, item: c.TaskReport) -> Health:
    """Return the task's health after the report.

    The manager decides whether a task has health checks, and the node reports their results. If the
    group defines no checks, the image's own health check applies, if there is one.
    """
    if item.image_checked:
        job = draft.job(task.job_id)
        group = None if job is None else job.group_of(task)
        return task.health if group is None or group.checks else item.health
    return task.health if Health.NONE in (task.health, item.health) else item.health


def _revives_replaced_task(task: Task, item: c.TaskReport) -> bool:
    """Return True if the report would revive a lost task that has since been replaced."""
    return (
        task.state is TaskState.LOST and task.desired is not Desired.RUN and item.state not in ENDED
    )


def _event_kind(before: Task, after: Task) -> str:
    if (before.state, before.attempt) != (after.state, after.attempt):
        return "state"
    if before.released != after.released:
        return "released"
    if before.oom_kills < after.oom_kills:
        return "memory"
    return "health" if before.shown_health is not after.shown_health else "state"
