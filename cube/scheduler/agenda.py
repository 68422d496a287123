"""The queue that determines which jobs a scheduling plan examines, and in which order.

High-priority and older jobs come first. A job with nothing to do leaves the queue until the job
changes or a node change may affect it. Each plan examines a limited number of jobs, and the next
plan continues from that point. A round is the sequence of plans that covers the queue from the
first job to the last.
"""

import bisect
from collections.abc import Iterable, Iterator

from cube.model.cluster import ClusterState, Job
from cube.model.commands import ApplyPlan
from cube.model.events import DeploymentEvent, Event, JobEvent, NodeEvent, TaskEvent
from cube.model.ids import JobId, NodeId
from cube.model.previews import priority_of
from cube.scheduler.misplaced import WellPlaced
from cube.scheduler.plan_draft import PlanDraft
from cube.scheduler.precheck import draining_nodes, quick_check
from cube.scheduler.work import JobWork

# Per-plan limits on the number of groups to place and on the work done. Work is measured in cost
# units, where one unit is one task check (about 1 µs). A job is always examined completely. Like
# the placement limits in plan_draft, these limits exist because planning blocks the event loop.
REQUESTS_MAX = 400
PLAN_COST_MAX = 10_000
JOB_COST = 30  # base cost of examining a job, in addition to the cost of its tasks
RECONCILE_COST = 5  # cost of reconciling one task
SLOTS_PER_COST_UNIT = 10  # this many requested slots cost one unit, whether or not they are placed
COMPARE_COST = 2  # cost of matching one node against a condition whose results are not cached yet
# Maximum number of cron schedules parsed per plan; each takes 70 µs. A new leader has to parse the
# schedule of every cron job.
SCHEDULES_MAX = 250

_QueueKey = tuple[int, int, str, JobId]


class _Budget:
    """The amount of work that may still be done for the current scheduling plan."""

    def __init__(self, cost_units: int) -> None:
        self.cost_units = cost_units
        self.requests = REQUESTS_MAX

    @property
    def is_spent(self) -> bool:
        return self.cost_units <= 0 or self.requests <= 0


class Agenda:
    """The job queue, kept from one plan to the next.

    All of its state is a cache, so a new instance reaches the same results.
    """

    def __init__(self) -> None:
        self._state: ClusterState | None = None  # the state that the caches describe
        self._changed: set[JobId] = set()  # jobs reported through `note` since the last plan
        # the sorted job queue, or None if it must be rebuilt
        self._queue: list[_QueueKey] | None = None
        self._keys: dict[JobId, _QueueKey] = {}  # sort keys of the queued jobs
        # jobs that left the queue because they have nothing to do
        self._idle: dict[JobId, Job] = {}
        # idle jobs that may have work to do after a node change
        self._idle_by_nodes: set[JobId] = set()
        # jobs that are idle until a known time, along with their wake-up times
        self._sleeping: dict[JobId, tuple[Job, int]] = {}
        self._well_placed = WellPlaced()
        self._draining: frozenset[NodeId] = frozenset()
        # Jobs examined in this round, and jobs that have changed since they were examined.
        self._examined: set[JobId] = set()
        self._revisited: set[JobId] = set()
        self._round_wake_at_ms: int | None = None
        # priority of the job at which the last plan reached its size limit
        self._full_at: int | None = None
        # Work budgets for this plan. Jobs revisited within a round use the second budget, which is
        # half the size of the first.
        self._first_budget = _Budget(0)
        self._second_budget = _Budget(0)
        self._examined_in_plan: list[JobId] = []
        self._newly_idle: set[JobId] = set()

    def note(self, before: ClusterState, after: ClusterState, events: Iterable[Event]) -> None:
        """Record which jobs are affected by a state change. See Scheduler.note."""
        if self._state is not before:
            return
        has_nodes = False
        for event in events:
            if isinstance(event, TaskEvent | DeploymentEvent):
                self._changed.add(event.job_id)
            elif isinstance(event, JobEvent):
                self._changed.add(event.job_id)
                run = after.jobs.get(event.job_id) or before.jobs.get(event.job_id)
                if event.run and run is not None and run.parent:
                    # a change to a run also affects its parent cron job
                    self._changed.add(run.parent)
            elif isinstance(event, NodeEvent):
                has_nodes = True
        if before.settings is not after.settings:
            self._wake_for_settings()
        if has_nodes:
            self._wake_for_nodes(after)
        self._state = after

    def due(
        self, state: ClusterState, now_ms: int, draft: PlanDraft, ahead: ApplyPlan | None
    ) -> Iterator[tuple[Job, bool]]:
        """Yield a (job, is_well_placed) pair for each job that must be reconciled.

        `is_well_placed` is True if the job's tasks are known to be on suitable nodes. The caller
        must report each result with done() and exhaust the iterator, so that `draft` records when
        more work is due. `ahead` is the previous plan if that plan may not have been applied yet;
        the jobs in it are skipped.
        """
        queue = self._catch_up(state)
        busy = frozenset[JobId]() if ahead is None else _jobs_of(state, ahead)
        full_at = None if ahead is None else self._full_at
        self._full_at = None
        self._first_budget = _Budget(PLAN_COST_MAX)
        self._second_budget = _Budget(PLAN_COST_MAX // 2)
        self._examined_in_plan = []
        self._newly_idle = set()
        schedules = 0
        is_cut = False
        for key in queue:
            job = state.jobs[key[-1]]
            if full_at is not None and priority_of(state, job) < full_at:
                # A higher-priority job still has tasks to place. Stop here so that lower-priority
                # jobs do not take the capacity that it needs.
                is_cut = True
                break
            if job.id in self._examined or job.id in busy or self._is_sleeping(job, draft, now_ms):
                continue
            if job.crons:
                if schedules >= SCHEDULES_MAX:
                    draft.wake(now_ms)  # request the next plan immediately
                    continue
                schedules += len(job.crons)
            if self._budget_of(job).is_spent:
                is_cut = True
                # skip this repeat visit; other jobs have not been examined yet
                if job.id in self._revisited:
                    continue
                break
            is_well_placed = self._well_placed.has(state, job)
            quick_result = (
                quick_check(state, job, now_ms, self._draining) if is_well_placed else None
            )
            if quick_result is None:
                yield job, is_well_placed
                if draft.full:
                    self._full_at = priority_of(state, job)
                    break
            else:
                work, cost_units = quick_result
                draft.wake(work.wake_at_ms)
                self._record_result(job, work, cost_units)
        self._remove_idle(self._newly_idle)
        self._end_round(draft, is_cut=is_cut)

    def done(self, job: Job, work: JobWork, compared: int) -> None:
        """Record the result of reconciling a job that `due` yielded.

        `compared` is the number of times that one of the job's placement conditions was evaluated
        against a node.
        """
        assert self._state is not None
        cost_units = len(self._state.ids_of_job(job.id)) * RECONCILE_COST
        if work.misplaced or work.blocked:  # every node was checked for a better placement
            cost_units += len(self._state.nodes) * RECONCILE_COST
        cost_units += sum([len(request.slots) for request in work.requests]) // SLOTS_PER_COST_UNIT
        self._budget_of(job).requests -= len(work.requests)
        self._record_result(job, work, cost_units + compared * COMPARE_COST)

    def _budget_of(self, job: Job) -> _Budget:
        return self._second_budget if job.id in self._revisited else self._first_budget

    def _record_result(self, job: Job, work: JobWork, cost_units: int) -> None:
        """Record what the job is waiting for, and deduct `cost_units` from the applicable work budget."""
        self._budget_of(job).cost_units -= cost_units + JOB_COST
        if work.idle:
            self._idle[job.id] = job
            self._newly_idle.add(job.id)
            return
        if work.sleeps and work.wake_at_ms is not None:
            self._sleeping[job.id] = (job, work.wake_at_ms)
        self._examined_in_plan.append(job.id)

    def _is_sleeping(self, job: Job, draft: PlanDraft, now_ms: int) -> bool:
        """Return True if the job has nothing to do until a later time.

        In that case, record the wake-up time in `draft`.
        """
        asleep = self._sleeping.get(job.id)
        if asleep is None or asleep[0] is not job or now_ms >= asleep[1]:
            return False
        draft.wake(asleep[1])
        return True

    def _end_round(self, draft: PlanDraft, *, is_cut: bool) -> None:
        """Finish a plan and, unless it was cut short, the current round through the job queue.

        If a plan is cut short, the next plan continues from that point. Together, the plans of a
        round examine every job once. The last of these plans records when the next plan is due.
        """
        draft.wake(self._round_wake_at_ms)
        if is_cut:
            draft.cut()
            self._examined.update(self._examined_in_plan)
            self._revisited.difference_update(self._examined_in_plan)
            self._round_wake_at_ms = draft.wake_at_ms
        elif not draft.full:
            self._begin_round()
            self._round_wake_at_ms = None

    def _begin_round(self) -> None:
        self._examined.clear()
        self._revisited.clear()

    # Change tracking

    def _catch_up(self, state: ClusterState) -> list[_QueueKey]:
        """Update the caches to match `state` and return the job queue."""
        last = self._state
        if last is None:
            self._well_placed.affected_jobs(state)
            self._draining = draining_nodes(state)
        elif last is not state:  # some changes were not reported through note()
            self._queue = None
            self._compare_tasks(last, state)
            if last.settings is not state.settings:
                self._wake_for_settings()
            if last.nodes is not state.nodes:
                self._wake_for_nodes(state)
        self._state = state
        self._revisited |= self._examined & self._changed
        self._examined -= self._changed
        for job_id in self._changed:
            self._idle.pop(job_id, None)
            self._sleeping.pop(job_id, None)
        if self._queue is None:
            self._queue = self._rebuild_queue(state)
        else:
            for job_id in self._changed:
                self._move(self._queue, state, job_id)
        self._changed.clear()
        return self._queue

    def _rebuild_queue(self, state: ClusterState) -> list[_QueueKey]:
        jobs = state.jobs
        self._idle = {id_: job for id_, job in self._idle.items() if jobs.get(id_) is job}
        self._sleeping = {
            id_: entry for id_, entry in self._sleeping.items() if jobs.get(id_) is entry[0]
        }
        queue = sorted([_key_of(state, job) for id_, job in jobs.items() if id_ not in self._idle])
        self._keys = {key[-1]: key for key in queue}
        return queue

    def _move(self, queue: list[_QueueKey], state: ClusterState, job_id: JobId) -> None:
        """Move the job to its correct position in the queue, or remove it if it is gone."""
        job = state.jobs.get(job_id)
        known = self._keys.get(job_id)
        key = None if job is None else _key_of(state, job)
        if key == known:
            return
        if known is not None:
            del queue[bisect.bisect_left(queue, known)], self._keys[job_id]
        if key is not None:
            bisect.insort(queue, key)
            self._keys[job_id] = key

    def _remove_idle(self, idle: set[JobId]) -> None:
        """Remove newly idle jobs from the queue."""
        if idle and self._queue is not None:
            self._idle_by_nodes.update([id_ for id_ in idle if self._idle[id_].spec.has_everywhere])
            self._queue = [key for key in self._queue if key[-1] not in idle]
            for job_id in idle:
                del self._keys[job_id]

    def _compare_tasks(self, last: ClusterState, state: ClusterState) -> None:
        if last.tasks is state.tasks:
            return
        before = last.tasks.get
        removed_count = len(last.tasks)
        for task_id, task in state.tasks.items():
            old = before(task_id)
            if old is not None:
                removed_count -= 1
            if old is not task:
                self._changed.add(task.job_id)
        if removed_count:
            self._changed.update(
                task.job_id for task_id, task in last.tasks.items() if task_id not in state.tasks
            )

    def _wake_for_settings(self) -> None:
        """Requeue all jobs after a settings change.

        The settings affect every job, because they determine which finished tasks are retained.
        """
        self._idle.clear()
        self._sleeping.clear()
        self._begin_round()
        self._queue = None

    def _wake_for_nodes(self, state: ClusterState) -> None:
        """Requeue the jobs that may be affected by a node change."""
        self._sleeping.clear()
        self._begin_round()
        self._draining = draining_nodes(state)
        if self._draining:
            self._idle_by_nodes.update(self._idle)
        self._idle_by_nodes |= self._well_placed.affected_jobs(state)
        for job_id in self._idle_by_nodes:
            if self._idle.pop(job_id, None) is not None:
                self._queue = None
        self._idle_by_nodes.clear()


def _jobs_of(state: ClusterState, plan: ApplyPlan) -> frozenset[JobId]:
    """Return the ids of all jobs that the plan affects."""
    job_ids = {placement.job_id for placement in plan.placements}
    job_ids.update(end.job_id for end in plan.run_ends)
    job_ids.update(step.job_id for step in plan.run_steps)
    job_ids.update(placement.job_id for placement in plan.run_placements)
    job_ids.update(JobId(verdict.job_id) for verdict in plan.deployments)
    changed = (*(stop.task_id for stop in plan.stops), *(id_ for id_, _ in plan.updates))
    for task_id in (*changed, *plan.reaps, *(pull.task_id for pull in plan.pulls)):
        task = state.tasks.get(task_id)
        if task is not None:
            job_ids.add(task.job_id)
    return frozenset(job_ids)


def _key_of(state: ClusterState, job: Job) -> _QueueKey:
    return (-priority_of(state, job), job.created_at_ms, job.name, job.id)
