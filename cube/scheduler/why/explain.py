"""Build the explanations for `cube why`, with the problems of every slot and node.

Any node can do this from its local state, without numpy or the scheduler's node cache. The module
calls reconcile and the placement filters, so it always agrees with the scheduler.
cube.manager.suggestions finds remedies by simulating changes.

The details are in empty_slots (slots without a task), running_tasks (slots with a task), network
(unreachable tasks) and volumes (moves and restores).
"""

from collections.abc import Iterator, Sequence

import msgspec

from cube.model.cluster import ClusterState, Job
from cube.model.deployment import DeploymentStatus
from cube.model.diagnostics.explain import Explanation, ExplanationKind, Reason
from cube.model.job import JobType
from cube.model.task import Task
from cube.model.units import format_duration
from cube.scheduler import cron
from cube.scheduler.advice import advice, is_job_error
from cube.scheduler.failures import FAILING_MIN, FAILING_WINDOW_MS, current_failure, failing_nodes
from cube.scheduler.reconcile import reconcile
from cube.scheduler.why import empty_slots, network, running_tasks, volumes
from cube.scheduler.why.group import GroupView
from cube.scheduler.why.nodes import on_restarting_nodes
from cube.scheduler.work import JobWork


def explain(state: ClusterState, now_ms: int, job_name: str) -> list[Explanation]:
    """Return the explanations for a job, ordered by group and slot.

    The list is empty if the job is unknown, or is in its desired state without recent failures.
    """
    job = state.job_named(job_name)
    if job is None or job.deleted:
        return []
    if job.stopped:
        summary = f"{job.name} is stopped; start it with cube start {job.name}"
        return [
            Explanation(job.name, name, (), ExplanationKind.STOPPED, summary)
            for name in sorted(job.spec.groups)
        ]
    if job.spec.type is JobType.CRON:
        return [
            cron.explain_schedule(job, now_ms),
            *(
                explanation
                for run in state.runs_of(job)
                for explanation in explain_job(state, now_ms, run)
            ),
        ]
    return explain_job(state, now_ms, job)


def explain_job(state: ClusterState, now_ms: int, job: Job) -> list[Explanation]:
    """Return the explanations for a job that has its own tasks, such as one run of a cron job."""
    if job.stopped:  # the job is a cron run that has finished or is stopping
        return []
    work = reconcile(state, job, now_ms)
    by_group: dict[str, list[Task]] = {}
    for task in state.tasks_of_job(job.id):
        by_group.setdefault(task.group, []).append(task)
    explanations: list[Explanation] = []
    for name in sorted(job.spec.groups):
        view = GroupView(state, now_ms, job, name, by_group.get(name, []))
        avoided = _avoided(view)
        explanations += [
            msgspec.structs.replace(explanation, reasons=(*explanation.reasons, *avoided))
            for explanation in _explain_group(view, work)
        ]
    explanations.extend(running_tasks.short_of_memory(state, job))
    explanations.extend(network.explain(state, job))
    explanations.extend(
        _rolled_back(job, now_ms, [task for own in by_group.values() for task in own])
    )
    return explanations


def _explain_group(view: GroupView, work: JobWork) -> Iterator[Explanation]:
    yield from volumes.missing(view)
    for request in work.requests:
        if request.group == view.name:
            yield empty_slots.unplaced(view, request)
    for waiting in work.waiting:
        if waiting.group == view.name:
            yield from empty_slots.waiting(view, waiting)
    yield from empty_slots.no_suitable_node(view)
    yield from empty_slots.on_braked_nodes(view)
    yield from on_restarting_nodes(view)
    yield from empty_slots.stopping(view)
    yield from volumes.held(view)
    yield from running_tasks.not_serving(view)
    yield from running_tasks.flapping(view)
    yield from running_tasks.outdated(view, work)
    yield from running_tasks.misplaced(view, work)


def _avoided(view: GroupView) -> list[Reason]:
    """Return a Reason for each node that the group avoids because of repeated failures there."""
    if view.job.spec.is_everywhere(view.group):
        return []
    avoided = []
    for node_id, count in failing_nodes(view.job, view.group, view.tasks, view.now_ms).items():
        name = view.state.name_of_node(node_id)
        span = format_duration(FAILING_WINDOW_MS)
        message = f"{name} is avoided: {view.name} failed there {count} times in {span}"
        avoided.append(Reason("avoided", message, f"fewer than {FAILING_MIN}", str(count)))
    return avoided


def _rolled_back(job: Job, now_ms: int, tasks: Sequence[Task]) -> Iterator[Explanation]:
    """Explain why a version failed and was rolled back, unless a newer version has been submitted."""
    newest = job.deployment
    if newest is None or not newest.rolls_back:
        return
    failed = next(
        (deployment for deployment in job.deployments if deployment.version == newest.rolls_back),
        None,
    )
    if failed is None:
        return
    ago = format_duration(max(1000, now_ms - newest.created_at_ms))
    is_back = failed.status is DeploymentStatus.ROLLED_BACK
    done = "was rolled back" if is_back else "is being rolled back"
    yield Explanation(
        job.name,
        min(job.spec.groups),
        (),
        ExplanationKind.ROLLED_BACK,
        f"v{failed.version} failed {ago} ago and {done}: {failed.message}",
        suggestions=_version_hints(job, failed.version, tasks),
        since_ms=newest.created_at_ms,
    )


def _version_hints(job: Job, version: int, tasks: Sequence[Task]) -> tuple[str, ...]:
    """Return hints for diagnosing a failed job version.

    Suggest reading the logs only if the version's tasks actually ran.
    """
    for task in tasks:
        failure = current_failure(task) if task.version == version else None
        if failure is not None and is_job_error(failure.code):
            return advice(failure, task.group, task.name, job.spelling)
    has_tasks = any(task.version == version for task in tasks)
    return (f"cube logs {job.name} --version {version}",) if has_tasks else ()
