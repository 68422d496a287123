"""Start a job's tasks in the right order after its data has gone back in time."""

from collections.abc import Mapping, Sequence

from cube.data.protection.leases import wait_ms
from cube.data.recovery.migrations import dependents_of
from cube.data.volumes.task_volumes import mounted_by
from cube.model.cluster import Job
from cube.model.lifecycle import TaskState
from cube.model.reasons import StopReason
from cube.model.storage.operations import OperationStep
from cube.model.storage.requests import StartImport, StartRestore, StartUndo, new_name
from cube.model.task import Task
from cube.scheduler import dependencies
from cube.scheduler.completions import completed_by_itself, has_run_once, is_undone
from cube.scheduler.work import WaitCause, Waiting, WorkDraft


def wait_for_restore(draft: WorkDraft, by_group: Mapping[str, Sequence[Task]]) -> None:
    """Hold back new tasks until the replaced ones have stopped, and their dependencies are back.

    A task that still has the old files could otherwise write rows into the restored database.
    """
    if not draft.requests:
        return
    tasks = [task for own in by_group.values() for task in own]
    stranded = [task for task in tasks if _is_stranded(draft, task)]
    replaced = [task for task in tasks if task.desired_reason == StopReason.VOLUME_RESTORED]
    replaced += stranded
    if not replaced:
        return
    stopping = [f"{task.name} to stop" for task in replaced if not task.ended]
    groups = {task.group for task in replaced}
    migrations = _awaited_migrations(draft.job, by_group)
    requests = []
    for request in draft.requests:
        if stranded and request.group in groups:
            node = draft.state.name_of_node(stranded[0].node_id)
            draft.waiting.append(Waiting(request.group, request.slots, WaitCause.OLD_HOST, 0, node))
            continue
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


def _is_stranded(draft: WorkDraft, task: Task) -> bool:
    """Return True if the task's node went down during or after a restore on another node.

    Without a lease, the task may go on accepting writes to the replaced data. If the node was down
    from the start, the user has agreed to that.
    """
    if task.state is not TaskState.LOST or not task.ending or task.is_given_up:
        return False
    if wait_ms(draft.job, task) is not None:
        return False
    mounted = set(mounted_by(draft.state, task))
    for operation in draft.state.storage.operations:
        request = operation.request
        if not isinstance(request, StartRestore | StartUndo | StartImport) or new_name(request):
            continue
        has_left = request.source == task.node_id != request.target
        is_replaced = operation.step is OperationStep.DONE and not mounted.isdisjoint(request.names)
        was_running = task.created_at_ms <= operation.step_at_ms
        if has_left and is_replaced and was_running and operation.started_at_ms < task.state_at_ms:
            return True
    return False


def _awaited_migrations(job: Job, by_group: Mapping[str, Sequence[Task]]) -> dict[str, str]:
    """Map each group that depends on a migration which must run again to that migration."""
    awaited: dict[str, str] = {}
    for name, group in job.spec.groups.items():
        if not (group.one_shot and group.count):
            continue
        completed = filter(completed_by_itself, by_group.get(name, ()))
        last = max(completed, key=lambda task: task.fence, default=None)
        if last is not None and is_undone(last) and not has_run_once(job, by_group[name]):
            awaited |= dict.fromkeys(dependents_of(job.spec, [name]), name)
    return awaited
