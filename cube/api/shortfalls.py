"""Find the jobs in which fewer tasks serve than were asked for.

The rule starts from this symptom, so it also reports causes that nobody has thought of. A known
cause only chooses the finding's kind and detail. Each job has at most one such finding.

A task that was asked to stop may use its whole grace period, unless its site's visitors get errors
meanwhile. The time that its successor may take counts from the exit.
"""

import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import pairwise

import msgspec
from msgspec.structs import replace

from cube.api.slots import JobStatus, wanted_slots
from cube.model.cluster import ClusterState, Job
from cube.model.deployment import DeploymentStatus
from cube.model.diagnostics.explain import Explanation, ExplanationKind
from cube.model.diagnostics.refusals import VOLUME_MISSING
from cube.model.findings import (
    Finding,
    JobFailed,
    Shortfall,
    TasksDown,
    TasksFailing,
    TasksUnhealthy,
    TasksUnplaced,
    TasksWaiting,
)
from cube.model.ids import JobId, NodeId, task_name
from cube.model.job import GroupSpec, JobType
from cube.model.lifecycle import PARTITIONED, Desired, Health, TaskState
from cube.model.reasons import DATA_REPLACED, StopReason, TaskReason
from cube.model.task import Task
from cube.scheduler.completions import completed_by_itself, has_run_once
from cube.scheduler.failures import (
    FAILED_STATES,
    FLAP_FAILURES_MIN,
    FLAP_WINDOW_MS,
    SETTLED_MS,
    failures_of,
    is_failure,
    last_run_ms,
)
from cube.scheduler.restart import Next, has_quit, slot_history
from cube.sites.core.failing_sites import failing_groups

EMPTY_SLOTS_MAX = 50  # a job with more is trimmed before it is examined
GAP_MS = 30_000  # how long an update or a move may be expected to leave a group without a task
KILL_MS = 20_000  # how long a node may take to kill a task after its grace period, and to report it
PATIENCE_MS = 900_000  # how long a rollout or a batch job may be expected to wait for a task
RECOVERY_MS = 60_000  # how much longer than expected the recovery from a failure may take
CAUSES_MAX = 3  # different causes that one finding quotes

# the number of slots that were cut off after a slot, by its job, group and number
Omitted = Mapping[tuple[JobId, str, int], int]

_ASKED_RESTARTS = {
    TaskReason.RESTART_ASKED,
    TaskReason.CLEAN_EXIT,
    TaskReason.PARTNER_CHANGED,
    TaskReason.VOLUME_HELD,
}
_UNPLANNED_STOPS = {
    StopReason.LOST,
    StopReason.FAILED,
    StopReason.REJECTED,
    StopReason.REPLACED,
    StopReason.PREEMPTED,
}
_PAUSES = {StopReason.JOB_STOPPED, StopReason.SCALE_DOWN}


class Gap(msgspec.Struct, frozen=True, kw_only=True):
    """A slot that does not serve, or that fails so often that it hardly does.

    `since_ms` is 0 if the slot has not run since it was asked for. `cause_on` is the node whose
    failure explains the gap, if there is one. If its task has just been replaced, that node is in
    `moved_from` instead, and `moved_to` has the new one.
    """

    name: str
    group: str
    kind: type[Shortfall]
    detail: str
    count: int
    since_ms: int
    is_expected: bool
    is_outage: bool = False
    cause_on: NodeId | None = None
    moved_from: NodeId | None = None
    moved_to: NodeId | None = None

    @property
    def failed_node(self) -> NodeId | None:
        return self.cause_on or self.moved_from


def trimmed(state: ClusterState) -> tuple[ClusterState, Omitted]:
    """Return the state with only the first of the empty slots at the end of each large group.

    A job file of three lines can ask for 100,000 tasks, and listing their slots would block the
    leader's event loop. The slot that is kept stands for the others.
    """
    jobs = state.jobs
    omitted = {}
    for job in state.jobs.values():
        wanted = sum(group.count for group in job.spec.groups.values())
        if job.stopped or wanted - len(state.ids_of_job(job.id)) <= EMPTY_SLOTS_MAX:
            continue
        ends: dict[str, int] = {}
        for task in state.tasks_of_job(job.id):
            ends[task.group] = max(ends.get(task.group, 0), task.slot + 1)
        groups = dict(job.spec.groups)
        for name, group in job.spec.groups.items():
            kept = ends.get(name, 0)
            if group.count > kept + 1 and not job.spec.is_everywhere(group):
                groups[name] = replace(group, count=kept + 1)
                omitted[job.id, name, kept] = group.count - kept - 1
        newest = replace(job.versions[-1], spec=replace(job.spec, groups=groups))
        jobs = jobs.set(job.id, replace(job, versions=(*job.versions[:-1], newest)))
    return (replace(state, jobs=jobs) if omitted else state), omitted


def shortfall(job: Job, status: JobStatus, gaps: Sequence[Gap]) -> Finding | None:
    """Return the one finding that sums up a job's gaps, or None if there are none."""
    unexpected = [gap for gap in gaps if not gap.is_expected]
    gaps = sorted(unexpected or gaps, key=lambda gap: gap.cause_on is not None)
    is_over = status is JobStatus.FAILED and job.spec.type is JobType.BATCH and not job.parent
    if not gaps and not is_over:
        return None
    details = list(dict.fromkeys(gap.detail for gap in gaps if gap.detail))
    if is_over:
        return JobFailed(job.name, detail="".join(details[:1]))
    kind = gaps[0].kind if len({gap.kind for gap in gaps}) == 1 else TasksDown
    count = sum(gap.count for gap in gaps)
    outages = [gap for gap in gaps if gap.is_outage]
    return kind(
        job.name,
        task=gaps[0].name if count == 1 else "",
        count=count,
        groups=tuple(sorted({gap.group for gap in gaps})),
        detail="; ".join(details[:CAUSES_MAX]),
        is_implied=gaps[0].cause_on is not None,
        is_expected=not unexpected,
        is_outage=bool(outages),
        since_ms=max(gap.since_ms for gap in outages or gaps),
    )


class JobGaps:
    """A search for the gaps of one job.

    `explain` is called only if a slot is empty, and returns None if too many jobs have such slots.
    `is_node_at_fault` tells whether a task's node or its engine has a finding of its own.
    """

    def __init__(
        self,
        state: ClusterState,
        job: Job,
        now_ms: int,
        explain: Callable[[], Sequence[Explanation] | None],
        is_node_at_fault: Callable[[Task], bool],
    ) -> None:
        self._state = state
        self._job = job
        self._now_ms = now_ms
        self._explain = explain
        self._is_node_at_fault = is_node_at_fault

    def find(self, omitted: Omitted) -> Iterator[Gap]:
        by_group: dict[str, dict[int, list[Task]]] = {name: {} for name in self._job.spec.groups}
        # After a rollback, the task that holds a slot can be older than one that failed there.
        tasks = self._state.tasks_of_job(self._job.id)
        for task in sorted(tasks, key=lambda one: (one.live, one.created_at_ms, one.fence)):
            if task.group in by_group:
                by_group[task.group].setdefault(task.slot, []).append(task)
        for name, by_slot in by_group.items():
            yield from self._of_group(name, by_slot, omitted)

    def _of_group(self, name: str, by_slot: dict[int, list[Task]], omitted: Omitted) -> list[Gap]:
        job = self._job
        group = self._job.spec.groups[name]
        slots, unused = wanted_slots(self._state, job, group, by_slot)
        slots += [(slot, []) for numbers in unused for slot in numbers]
        # A group that runs on every node gets a new slot when its only node fails.
        former = [tasks[-1] for tasks in by_slot.values()] if job.spec.is_everywhere(group) else []
        gaps = []
        for slot, tasks in sorted(slots, key=lambda one: one[0] or 0):
            if cause := self._cause(name, slot, tasks):
                since_ms = self._since_ms(tasks)
                last = tasks[-1:] or (former if slot is not None else [])
                gap = Gap(
                    name="" if slot is None else task_name(job.name, name, slot),
                    group=name,
                    kind=cause[0],
                    detail=cause[1],
                    count=1 + omitted.get((job.id, name, slot or 0), 0),
                    since_ms=since_ms,
                    is_expected=self._is_expected(group, tasks, cause[0], since_ms),
                    cause_on=next((t.node_id for t in last if self._is_node_at_fault(t)), None),
                )
                if cause[0] is TasksDown and self._is_replacing(tasks):
                    gap = replace(gap, moved_from=tasks[-2].node_id, moved_to=tasks[-1].node_id)
                gaps.append(gap)
        is_served = any(task.serving for tasks in by_slot.values() for task in tasks)
        if gaps and not is_served and name in self._failing_groups:
            # Visitors get errors, which no planned work excuses.
            return [replace(gap, is_outage=True, is_expected=False) for gap in gaps]
        since_ms = max((gap.since_ms for gap in gaps), default=0)
        if is_served or not since_ms or group.one_shot or job.spec.type is JobType.BATCH:
            return gaps
        is_brief = self._now_ms - since_ms < GAP_MS
        return [replace(g, is_outage=True, is_expected=g.is_expected and is_brief) for g in gaps]

    def _is_replacing(self, tasks: Sequence[Task]) -> bool:
        """Return True if the slot's task is starting in place of one whose node has failed."""
        if len(tasks) < 2 or not self._is_node_at_fault(tasks[-2]):
            return False
        newest = tasks[-1]
        is_recent = self._now_ms - newest.created_at_ms < RECOVERY_MS
        return is_recent and newest.live and newest.attempt == 1

    def _cause(
        self, name: str, slot: int | None, tasks: Sequence[Task]
    ) -> tuple[type[Shortfall], str] | None:
        """Return the kind and the detail of the slot's gap, or None if it has no gap."""
        state = self._state
        job = self._job
        group = self._job.spec.groups[name]
        if not tasks:
            return self._cause_of_empty(name, slot, "")
        newest = tasks[-1]
        if group.one_shot and newest.ended and has_run_once(job, tasks):
            return None  # a version that failed here has been rolled back
        # The failures before a restore or a failover belong to other data.
        ends = (at + 1 for at, task in enumerate(tasks[:-1]) if task.stop_reason in DATA_REPLACED)
        if _keeps_failing(job, tasks[max(ends, default=0) :], self._now_ms):
            causes = (one for task in reversed(tasks) for one in failures_of(task))
            why = next((cause.message for cause in causes), "")
            # A cron job's run is reported once it has failed.
            return None if job.parent else (TasksFailing, why)
        if any(task.serving for task in tasks):
            return None
        is_between_runs = newest.live and newest.state is not TaskState.RUNNING
        if is_between_runs and newest.reason == TaskReason.CLEAN_EXIT:
            return None
        message = newest.shown_message
        if newest.live and _is_unhealthy(job, newest):
            return None if job.parent else (TasksUnhealthy, message)
        where = f"{newest.state.value} on {state.name_of_node(newest.node_id)}"
        if newest.state is TaskState.RUNNING:
            if group.one_shot or job.spec.type is JobType.BATCH:
                return None
            where += ", but not healthy yet"
        where += f": {message}" if message else ""
        if not newest.ended:
            return TasksDown, where
        verdict = slot_history(job, group, tasks, state, self._now_ms).verdict
        if verdict is Next.DONE and has_quit(job, group, newest):
            why = "it exited with code 0, and its restart policy does not restart it"
            return TasksDown, f"{why}; to start it: cube restart {job.name}"
        if verdict is Next.DONE or (verdict is Next.OVER and job.spec.type is JobType.BATCH):
            return None
        return self._cause_of_empty(name, slot, where)

    @functools.cached_property
    def _explanations(self) -> dict[tuple[str, int | None], Explanation] | None:
        found = self._explain()
        if found is None:
            return None
        return {
            (one.group, number): one
            for one in reversed(found)
            for number in (*one.slots, *([None] if one.nodes else []))
        }

    def _cause_of_empty(
        self, name: str, slot: int | None, last: str
    ) -> tuple[type[Shortfall], str]:
        if self._explanations is None:
            return TasksUnplaced, ""
        why = self._explanations.get((name, slot))
        if why is None:
            return TasksDown, last
        kinds = {ExplanationKind.WAITING: TasksWaiting, ExplanationKind.FAILING: TasksFailing}
        return kinds.get(why.kind, TasksUnplaced), why.cause or why.summary

    def _since_ms(self, tasks: Sequence[Task]) -> int:
        """Return when the slot stopped serving, or 0 if it has not run since it was asked for.

        The time during which a node was away does not count, because that node was reported.
        """
        if not tasks or self._now_ms < self._stopped_by_ms(tasks[-1]):
            return 0
        newest = tasks[-1]
        node = self._state.nodes.get(tasks[-1].node_id)
        back_ms = 0 if node is None else node.status_at_ms
        if newest.state is TaskState.RUNNING and newest.health_at_ms > newest.started_at_ms:
            is_first = newest.attempt == 1 and not any(one.stable for one in self._job.versions)
            return 0 if is_first else max(newest.health_at_ms, back_ms)
        for task in reversed(tasks):
            if task.stop_reason in _PAUSES:
                break
            for before, entry in reversed(list(pairwise(task.history))):
                if before.state is TaskState.RUNNING and entry.state is not TaskState.RUNNING:
                    if entry.state is TaskState.STOPPING and task.ended and _is_planned(task):
                        return max(task.finished_at_ms, back_ms)
                    is_lost = entry.state is TaskState.LOST
                    return max(entry.at_ms, back_ms, newest.created_at_ms if is_lost else 0)
        return 0

    def _stopped_by_ms(self, task: Task) -> int:
        """Return when a task that was asked to stop exited or will be overdue, or 0 for other tasks."""
        group = self._state.group_of(task)
        if group is None or task.desired is Desired.RUN or not _is_planned(task):
            return 0
        if task.state is not TaskState.STOPPING or task.group in self._failing_groups:
            return task.finished_at_ms
        wait_ms = group.drain_ms_max if task.may_serve_last else group.shutdown_delay_ms
        return task.state_at_ms + wait_ms + group.stop_timeout_ms + KILL_MS

    @functools.cached_property
    def _failing_groups(self) -> set[str]:
        return failing_groups(self._state, self._job.id)

    @functools.cached_property
    def _all_stopped_by_ms(self) -> int:
        """Return `_stopped_by_ms` for the last task of the job or of a removed job with its name."""
        job_ids = (self._job.id, *self._state.removed.get(self._job.name, ()))
        tasks = (task for job_id in job_ids for task in self._state.tasks_of_job(job_id))
        return max(map(self._stopped_by_ms, tasks), default=0)

    def _is_expected(
        self, group: GroupSpec, tasks: Sequence[Task], kind: type[Shortfall], since_ms: int
    ) -> bool:
        """Return True if the gap comes from work that was asked for, and that is not overdue."""
        job = self._job
        deployment = self._job.deployment
        if kind not in (TasksDown, TasksWaiting):
            return False
        is_due_again = group.one_shot and bool(tasks) and completed_by_itself(tasks[-1])
        if tasks and not (is_due_again or _is_planned(tasks[-1])):
            return False
        patience_ms = group.update.deadline_ms
        if deployment is None or deployment.status is DeploymentStatus.RUNNING:
            patience_ms = max(patience_ms, PATIENCE_MS)
        asked_ms = max(since_ms, job.modified_at_ms, tasks[-1].created_at_ms if tasks else 0)
        if deployment is not None and deployment.status is DeploymentStatus.FAILED:
            asked_ms = since_ms or deployment.created_at_ms
        # A slot may also wait for another group's task to stop, or for one that uses its volumes.
        is_waiting = kind is TasksWaiting or not tasks
        stopped_ms = self._all_stopped_by_ms if is_waiting else self._stopped_by_ms(tasks[-1])
        return self._now_ms - max(asked_ms, stopped_ms) < patience_ms


def _is_unhealthy(job: Job, task: Task) -> bool:
    """Return True if the task is unhealthy, and not merely a slow starter in a rollout."""
    closed = task.closed_port
    if (
        task.is_up
        and closed is not None
        and (closed.address or closed.was_open or closed.is_redirecting)
    ):
        return True
    is_rolling = job.deployment is not None and job.deployment.status is DeploymentStatus.RUNNING
    return task.shown_health is Health.UNHEALTHY and (task.has_lost_health or not is_rolling)


def _is_planned(task: Task) -> bool:
    """Return True if the task is starting or stopping for a reason other than a failure."""
    if task.state is TaskState.LOST or task.state in FAILED_STATES:
        return False
    if task.desired is not Desired.RUN:
        return task.stop_reason not in _UNPLANNED_STOPS
    reasons = {entry.reason for entry in task.history if entry.attempt == task.attempt}
    is_new = task.attempt == 1 and not task.reschedules and task.state is not TaskState.STOPPING
    return not task.ended and (is_new or not reasons.isdisjoint(_ASKED_RESTARTS))


def _keeps_failing(job: Job, tasks: Sequence[Task], now_ms: int) -> bool:
    """Return True if the slot is down after a failure, or is briefly up between repeated ones."""
    newest = tasks[-1]
    if newest.desired is not Desired.RUN or newest.state is TaskState.COMPLETED:
        return False
    if newest.state is TaskState.FAILED:
        return newest.reason != PARTITIONED
    if newest.state is TaskState.PENDING and is_failure(newest.state, newest.reason):
        return True
    # A task that crashes every few minutes has recovered only once it has clearly run for longer.
    recovered_ms = max(SETTLED_MS, 2 * last_run_ms(newest))
    if newest.serving and now_ms - newest.serving_since_ms >= recovered_ms:
        return False
    failed_attempts = {
        (task.id, entry.attempt)
        for task in tasks
        if job.same_container(task.group, task.version, newest.version)
        for entry in task.history
        # After a short delay, the report of the next start also carries the reason for the last end.
        if (entry.attempt > 1 or entry.state in FAILED_STATES)
        and is_failure(entry.state, entry.reason)
        and now_ms - entry.at_ms < FLAP_WINDOW_MS
        and entry.reason != VOLUME_MISSING  # the task could not run now if that were still so
    }
    return len(failed_attempts) >= FLAP_FAILURES_MIN
