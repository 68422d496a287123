"""The leader's verdict on a job's newest deployment: a function of the state alone."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from cube.model.cluster import ClusterState, Job
from cube.model.deployment import Deployment, DeploymentStatus, DeploymentStep
from cube.model.job import GroupSpec, OnCheckFailure, OnUpdateFailure
from cube.model.lifecycle import PARTITIONED, Desired, Health, TaskState
from cube.model.task import Task
from cube.model.units import format_duration
from cube.scheduler import dependencies
from cube.scheduler.failures import BAD_ENDS, last_words
from cube.scheduler.group_pass import GroupPass
from cube.scheduler.handover import Writers
from cube.scheduler.removed_groups import has_place
from cube.scheduler.restart import up_to_date
from cube.scheduler.work import WaitCause, WorkDraft

REJECTIONS_MAX = 3  # in a slot: so many nodes cannot all be wrong
FIRST_FAILURES_MAX = 2  # in a slot of a first version, whose other groups may not have been ready
NO_END_MS = 1 << 62  # the deadline does not count for now
PULL_MS_MAX = 3_600_000  # of one image; the driver itself ends a pull that has stopped, and says so


def judge(draft: WorkDraft, passes: Sequence[GroupPass], has_leftovers: bool) -> None:
    """The draft's verdict is set when there is one, and its wake when time alone may bring one.
    `has_leftovers`: tasks of groups that the newest version has no more."""
    job = draft.job
    deployment = job.deployment
    if deployment is None or not deployment.may_be_decided or job.stopped or job.deleted:
        return
    is_settled = not has_leftovers and all(one.progress.unsettled == 0 for one in passes)
    if is_settled and not any(job.is_gated(name) for name in job.spec.groups):
        _say(draft, deployment, DeploymentStatus.SUCCESSFUL)
        return
    if deployment.status is not DeploymentStatus.RUNNING:
        for one in passes:
            draft.wake(one.progress.due_ms)
        return
    for one in passes:
        failure = _failure(one)
        if failure:
            _fail(draft, deployment, failure, [one.group])
            return
    _watch_deadline(draft, deployment, passes)


def _say(
    draft: WorkDraft,
    deployment: Deployment,
    status: DeploymentStatus,
    message: str = "",
    roll_back: bool = False,
) -> None:
    draft.verdict = DeploymentStep(draft.job.id, deployment.version, status, message, roll_back)


def _fail(
    draft: WorkDraft, deployment: Deployment, message: str, groups: Sequence[GroupSpec]
) -> None:
    """As the groups that are to blame wish it."""
    if not deployment.may_go_back:
        _say(draft, deployment, DeploymentStatus.FAILED, message)
    elif any(group.update.on_failure is OnUpdateFailure.PAUSE for group in groups):
        _say(draft, deployment, DeploymentStatus.PAUSED, message)
    else:
        _say(draft, deployment, DeploymentStatus.FAILED, message, roll_back=True)


def _failure(one: GroupPass) -> str:
    """Why this version will not do, as far as its tasks show it; empty when they do not."""
    rejections: dict[int, int] = {}
    failures: dict[int, int] = {}
    patience = _patience(one.draft.job)
    for task in _failed_tasks(one):
        if task.state is TaskState.FAILED:
            failures[task.slot] = failures.get(task.slot, 0) + 1
            if failures[task.slot] >= patience:
                return f"{task.name} failed: {last_words(task)}"
            continue
        rejections[task.slot] = rejections.get(task.slot, 0) + 1
        if rejections[task.slot] >= REJECTIONS_MAX:
            return f"{task.name} was rejected {REJECTIONS_MAX} times: {last_words(task)}"
    for task in one.given_up:
        if task.state is TaskState.FAILED and up_to_date(one.draft.job, task):
            return f"{task.name} failed: {last_words(task)}"
    return _stays_unhealthy(one)


def _stays_unhealthy(one: GroupPass) -> str:
    """Return why an update has failed if a new task has been unhealthy for `min_healthy`, else "".

    A task whose checks do not restart it never fails, and would hold up the rollback until the deadline.
    """
    deployment = one.draft.job.deployment
    if deployment is None or not (deployment.may_go_back and one.phase.is_judged):
        return ""
    if any(check.on_failure is OnCheckFailure.RESTART for check in one.group.checks):
        return ""
    for task in one.tasks:
        if task.live and task.version == deployment.version and task.health is Health.UNHEALTHY:
            since_ms = max(task.health_at_ms, deployment.clock_at_ms)
            due_ms = since_ms + one.group.update.min_healthy_ms
            if due_ms <= one.draft.now_ms:
                return f"{task.name} is unhealthy: {last_words(task)}"
            one.draft.wake(due_ms)
    return ""


def _failed_tasks(one: GroupPass) -> list[Task]:
    """Tasks of the newest version that gave up while that is to be decided, since a person
    last had a say in it. A group that a rollback would leave alone does not count."""
    deployment = one.draft.job.deployment
    if deployment is None or not one.phase.is_open:
        return []
    if deployment.may_go_back and not one.phase.is_judged:
        return []
    return [
        task
        for task in one.tasks
        if task.state in BAD_ENDS
        and task.reason != PARTITIONED
        and task.desired is Desired.RUN
        and task.version == deployment.version
        and task.finished_at_ms >= deployment.clock_at_ms
    ]


def _patience(job: Job) -> int:
    """How many tasks of a slot may fail before the version has. Where nothing is taken back, a group is
    tried again after the others have had time to come up: it may need them."""
    deployment = job.deployment
    is_update = deployment is not None and deployment.may_go_back
    return 1 if is_update or len(job.spec.groups) == 1 else FIRST_FAILURES_MAX


def _watch_deadline(draft: WorkDraft, deployment: Deployment, passes: Sequence[GroupPass]) -> None:
    """Canaries that wait for a person are in no hurry."""
    behind = [one for one in passes if one.progress.unsettled]
    if not behind or all(_is_waiting_for_promotion(one) for one in behind):
        return
    state, job = draft.state, draft.job
    tasks = [state.tasks[task_id] for task_id in state.ids_of_job(job.id)]
    due_ms = deadline_ms(job, progress_ms(state, job, tasks))
    if due_ms is not None and draft.now_ms >= due_ms:
        due_ms = deadline_ms(job, untried_until_ms(draft))
    if due_ms is None or draft.now_ms < due_ms:
        draft.wake(due_ms)
        for one in passes:
            draft.wake(one.progress.due_ms)
        return
    names = ", ".join(_behind(one, deployment.version) for one in behind)
    limit = format_duration(max(one.group.update.deadline_ms for one in passes))
    message = f"no new task became healthy for {limit}; still not healthy: {names}"
    _fail(draft, deployment, message, [one.group for one in behind])


def _is_waiting_for_promotion(one: GroupPass) -> bool:
    """Its canaries have settled, and only a person can go on."""
    if not one.phase.is_gated:
        return False
    job = one.draft.job
    settled = {
        task.slot
        for task in one.tasks
        if task.live and up_to_date(job, task) and one.is_settled(task)
    }
    return all(slot in settled for slot in one.canaries)


def _behind(one: GroupPass, version: int) -> str:
    """How much of the group is not as wanted, and what the first of its new tasks says of that."""
    said = [
        task
        for task in one.tasks
        if task.version == version and not task.serving and (task.message or task.reason)
    ]
    text = f"{one.progress.unsettled} of {one.name}"
    stuck = [found.task for found in one.draft.misplaced if found.is_stuck]
    if not said:
        return text + (f" (no other node fits {stuck[0].name})" if stuck else "")
    first = min(said, key=lambda task: (task.slot, -task.created_at_ms, task.id))
    return f"{text} ({first.name}: {last_words(first)})"


def deadline_ms(job: Job, progress_ms: int) -> int | None:
    """When the newest deployment fails if it gets no further until then; None: not by time."""
    deployment = job.deployment
    if deployment is None or deployment.status is not DeploymentStatus.RUNNING:
        return None
    if progress_ms == NO_END_MS:
        return None
    longest_ms = max((group.update.deadline_ms for group in job.spec.groups.values()), default=0)
    return max(deployment.clock_at_ms, progress_ms) + longest_ms


# When the rollout last made progress: from then on its deadline counts.
#
# Only a new task that does not come up speaks against a version. What takes its time as planned does not:
# the end of an old task, also of another job whose place or data the new one gets; a pull that goes on; a
# group that runs once and that others wait for.


def progress_ms(state: ClusterState, job: Job, tasks: Iterable[Task]) -> int:
    """Of the job's newest version. In the future while something goes on that is planned to take until
    then. `tasks`: all of the job."""
    found = max([of_task(job, task) for task in tasks], default=0)
    deployment = job.deployment
    if deployment is None or not deployment.may_go_back:
        return found
    return max(found, _of_other_jobs(state, job))


def of_task(job: Job, task: Task) -> int:
    """What the task adds to that; 0: nothing."""
    if task.desired is not Desired.RUN:
        return _ends_ms(job, task)
    if not up_to_date(job, task):
        return 0
    group = job.spec.groups.get(task.group)
    if task.ended or group is None:
        return task.finished_at_ms if task.state is TaskState.COMPLETED else 0
    if task.serving:
        return NO_END_MS if group.one_shot else task.serving_since_ms + group.update.min_healthy_ms
    if task.attempt > 1:  # its restarts are no headway
        return task.created_at_ms
    if task.state is TaskState.PREPARING and not task.message:
        return task.state_at_ms + PULL_MS_MAX
    return task.state_at_ms


def _ends_ms(job: Job, task: Task) -> int:
    """By when a task that is to go has ended, if it does as planned."""
    if task.state is not TaskState.STOPPING:
        return task.finished_at_ms
    group = job.group_of(task)
    planned_ms = 0 if group is None else group.shutdown_delay_ms + group.stop_timeout_ms
    return task.state_at_ms + planned_ms


def untried_until_ms(draft: WorkDraft) -> int:
    """Slots are empty because others' tasks have yet to end: until when, as planned. Nothing is left of
    those afterwards, so a slot that has not had the newest version counts from when it can be filled."""
    state, job = draft.state, draft.job
    leases = [one for one in draft.waiting if one.cause is WaitCause.ON_PARTITION]
    found = max([one.until_ms for one in leases], default=0)
    writers = Writers(state, draft.now_ms, draft.silent_ms)
    waited_for = [one.task for request in draft.requests for one in writers.near(request).values()]
    if leases:
        removed = [state.tasks_of_job(job_id) for job_id in state.removed.get(job.name, ())]
        waited_for += [task for tasks in removed for task in tasks]
    for task in waited_for:
        found = max(found, _ends_ms(state.jobs[task.job_id], task))
    tried = {
        (task.group, task.slot) for task in state.tasks_of_job(job.id) if up_to_date(job, task)
    }
    for request in draft.requests:
        is_new = not tried.issuperset((request.group, slot) for slot in request.slots)
        if is_new and has_place(draft, writers.closed(request)):
            return draft.now_ms
    return found


def _of_other_jobs(state: ClusterState, job: Job) -> int:
    """A version that waits for another job has not been tried, and is not taken back for that."""
    found = 0
    for group in job.spec.groups.values():
        if any("/" in name for name in group.depends_on):
            came_up_ms = dependencies.came_up_ms(state, job, group)
            found = max(found, NO_END_MS if came_up_ms is None else came_up_ms)
    return found
