"""Start a job's tasks in the right order after its data has gone back in time."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from cube.data.migrations import dependents_of
from cube.model.job import JobSpec
from cube.model.reasons import StopReason
from cube.model.task import Task
from cube.scheduler import dependencies
from cube.scheduler.restart import completed_by_itself
from cube.scheduler.work import WaitCause, Waiting, WorkDraft


def wait_for_restore(draft: WorkDraft, by_group: Mapping[str, Sequence[Task]]) -> None:
    """Hold back new tasks until the replaced ones have stopped, and their dependencies are back.

    A task that still has the old files could otherwise write rows into the restored database.
    """
    if not draft.requests:
        return
    replaced = [
        task
        for tasks in by_group.values()
        for task in tasks
        if task.desired_reason == StopReason.VOLUME_RESTORED
    ]
    if not replaced:
        return
    stopping = [f"{task.name} to stop" for task in replaced if not task.ended]
    groups = {task.group for task in replaced}
    migrations = _awaited_migrations(draft.job.spec, by_group)
    requests = []
    for request in draft.requests:
        awaited = stopping
        last = max(by_group.get(request.group, ()), key=lambda task: task.fence, default=None)
        if not awaited and last is not None and last.stop_reason is StopReason.VOLUME_RESTORED:
            unmet = dependencies.unmet(draft.state, draft.job, request.spec)
            awaited = [
                f"{name}: {problem}"
                for name, problem in unmet
                if name in groups or request.spec.one_shot
            ]
        if not awaited and request.group in migrations:
            awaited = [f"{migrations[request.group]} to run again, because its changes were lost"]
        if awaited:
            cause = WaitCause.DEPENDS_ON
            draft.waiting.append(Waiting(request.group, request.slots, cause, 0, awaited[0]))
        else:
            requests.append(request)
    draft.requests = requests


def _awaited_migrations(spec: JobSpec, by_group: Mapping[str, Sequence[Task]]) -> dict[str, str]:
    """Map each group that depends on a migration which must run again to that migration."""
    awaited: dict[str, str] = {}
    for name, group in spec.groups.items():
        if not (group.one_shot and group.count):
            continue
        completed = filter(completed_by_itself, by_group.get(name, ()))
        last = max(completed, key=lambda task: task.fence, default=None)
        if last is not None and last.stop_reason is StopReason.VOLUME_RESTORED:
            awaited |= dict.fromkeys(dependents_of(spec, [name]), name)
    return awaited
