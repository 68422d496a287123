"""Place and finish the runs of groups that have a schedule. See cube.model.cron_runs."""

from collections.abc import Sequence

from cube.data.volumes.one_offs import blocking_operation
from cube.model.cluster import ClusterState, Job, Node
from cube.model.commands import RunEnd, RunPlacement
from cube.model.cron_runs import RunStatus
from cube.model.reasons import StopReason
from cube.model.task import Task
from cube.scheduler import cron, dependencies
from cube.scheduler.completions import completed_by_itself
from cube.scheduler.locality import format_locations, local_volumes
from cube.scheduler.one_offs import node_for, reconcile_one_off
from cube.scheduler.work import WorkDraft

WAITING_POLL_MS = 2_000  # what a run waits for concerns other jobs, so no event wakes it


def reconcile_run(draft: WorkDraft, tasks: Sequence[Task]) -> None:
    """Place the task of a run that has not been stopped, or record how the task has ended."""
    run = draft.job
    if tasks and not tasks[0].ended:  # even without a record, which a simulation drops
        reconcile_one_off(draft, tasks, is_attached=False)
        return
    if (record := cron.record_of(draft.state, run)) is None:
        return
    job = draft.state.jobs[run.parent]
    if tasks:
        draft.run_ends.append(_result(run, tasks[0]))
    elif record.started_at_ms:
        draft.run_ends.append(RunEnd(run.id, RunStatus.FAILED, 0, 1, "its node was removed"))
    elif job.spec.cron_of(run.scheduled_group) is None:
        draft.run_ends.append(RunEnd(run.id, RunStatus.STOPPED, 0, 0, "its schedule was removed"))
    else:
        if isinstance(node := node_for_run(draft.state, run), Node):
            draft.run_placements.append(RunPlacement(run.id, job.version, node.id))
        draft.wake(draft.now_ms + WAITING_POLL_MS)


def _result(run: Job, task: Task) -> RunEnd:
    if completed_by_itself(task):
        return RunEnd(run.id, RunStatus.COMPLETED, 1, 0)
    if task.stop_reason is StopReason.TASK_STOPPED:
        return RunEnd(run.id, RunStatus.STOPPED, 0, 0, "its task was stopped")
    return RunEnd(run.id, RunStatus.FAILED, 0, 1, cron.describe_failure(task))


def node_for_run(state: ClusterState, run: Job) -> Node | str:
    """Return the node for a waiting run, or the reason why it must wait. Its group must exist."""
    job = state.jobs[run.parent]
    name = run.scheduled_group
    group = job.spec.groups[name]
    if why := cron.waits_for(state, run):
        return why
    for task in state.tasks_of_job(job.id):
        if task.group == name and not task.ended:  # from before the group had a schedule
            return f"{task.name} is still running"
    unmet = dependencies.missing_services(state, job, group) + dependencies.unmet(state, job, group)
    for dependency, problem in unmet:
        return f"it depends on {dependency}: {problem}"
    node = node_for(state, job, name, 0)
    if isinstance(node, str):
        return node
    volumes = local_volumes(state, job, name, group, 0)
    if any(volume.node_id != node.id for volume in volumes):
        return f"its volumes are not all on {node.name}: {format_locations(state, volumes)}"
    if node.engine_down_at_ms and group.image:  # a new task there would delay the failover
        return f"node {node.name} cannot reach Docker Engine"
    return blocking_operation(state, job, name, 0, node.id, minds_backups=False) or node
