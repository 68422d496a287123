"""Whose turn it is: the queue of jobs that a plan looks at.

Important and old jobs come first. A job that has nothing to do leaves the queue until something happens to
it, or to the nodes if that may concern it. A plan looks at so many jobs only; the next one goes on behind
them. The plans from one that looks at the first job to one that looks at the last are a round.
"""

from __future__ import annotations

import bisect
from collections.abc import Iterable, Iterator

from cube.model.cluster import ClusterState, Job
from cube.model.commands import ApplyPlan
from cube.model.events import DeploymentEvent, Event, JobEvent, NodeEvent, TaskEvent
from cube.model.ids import JobId, NodeId
from cube.scheduler.misplaced import WellPlaced
from cube.scheduler.plan_draft import PlanDraft
from cube.scheduler.precheck import draining_nodes, quick_look
from cube.scheduler.work import JobWork

# Groups that a plan finds places for, and looks at tasks, of about a microsecond each (a job is looked
# at whole). Like the placements' (plan_draft) these bounds are there because a plan holds up the loop.
REQUESTS_MAX = 400
LOOKED_MAX = 10_000
JOB_LOOKS = 30  # what a job costs besides, whether or not its tasks are looked at
RECONCILE_LOOKS = 5  # what reconcile costs for each task, in such looks
SLOTS_LOOK = 10  # so many slots that request a task cost one such look, placed or not
COMPARE_LOOKS = 2  # what comparing a node with a condition costs that no plan has met yet
SCHEDULES_MAX = 250  # read in one plan, at 70 µs: a new leader reads those of all cron jobs

_QueueKey = tuple[int, int, str, JobId]


class _Budget:
    """How much a plan may still look at."""

    def __init__(self, looks: int) -> None:
        self.looks = looks
        self.requests = REQUESTS_MAX

    @property
    def is_spent(self) -> bool:
        return self.looks <= 0 or self.requests <= 0


class Agenda:
    """The queue, kept from plan to plan. All that it remembers are caches: a new one comes to the same."""

    def __init__(self) -> None:
        self._state: ClusterState | None = None  # what the rest is about
        self._changed: set[JobId] = set()  # what `note` has told since the last plan
        self._queue: list[_QueueKey] | None = None  # in order; None: to be made anew
        self._keys: dict[JobId, _QueueKey] = {}  # of those in the queue
        self._idle: dict[JobId, Job] = {}  # not in the queue
        self._idle_by_nodes: set[JobId] = set()  # a change of nodes may give them something to do
        self._asleep: dict[JobId, tuple[Job, int]] = {}  # nothing to do before that time
        self._well_placed = WellPlaced()
        self._draining: frozenset[NodeId] = frozenset()
        # Of this round: jobs that were looked at, and those to which something has happened since.
        self._looked: set[JobId] = set()
        self._again: set[JobId] = set()
        self._round_wake_at_ms: int | None = None
        self._full_at: int | None = None  # priority of the job at which the last plan was full
        # Of this plan. A job that comes again in its round has the second budget, half as large.
        self._first, self._second = _Budget(0), _Budget(0)
        self._seen: list[JobId] = []
        self._resting: set[JobId] = set()

    def note(self, before: ClusterState, after: ClusterState, events: Iterable[Event]) -> None:
        """See Scheduler.note."""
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
                    self._changed.add(run.parent)  # the cron job knows of its runs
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
        """The jobs that need more than a quick look, and whether their tasks are known to be well placed.
        The caller says with `done` what came of each, and goes on to the end: the draft then knows
        whether and when there is more to do. `ahead`: see Scheduler.plan."""
        queue = self._catch_up(state)
        busy = frozenset[JobId]() if ahead is None else _jobs_of(state, ahead)
        full_at, self._full_at = None if ahead is None else self._full_at, None
        self._first, self._second = _Budget(LOOKED_MAX), _Budget(LOOKED_MAX // 2)
        self._seen, self._resting = [], set()
        schedules, is_cut = 0, False
        for key in queue:
            job = state.jobs[key[-1]]
            if full_at is not None and job.spec.priority < full_at:
                is_cut = True  # what room is left is for the rest of a more important job
                break
            if job.id in self._looked or job.id in busy or self._sleeps(job, draft, now_ms):
                continue
            if job.cron is not None:
                if schedules == SCHEDULES_MAX:
                    draft.wake(now_ms)  # the next plan, at once
                    continue
                schedules += 1
            if self._budget_of(job).is_spent:
                is_cut = True
                if job.id in self._again:  # others have waited for their first turn
                    continue
                break
            is_well_placed = self._well_placed.has(state, job)
            look = quick_look(state, job, now_ms, self._draining) if is_well_placed else None
            if look is None:
                yield job, is_well_placed
                if draft.full:
                    self._full_at = job.spec.priority
                    break
            else:
                work, looks = look
                draft.wake(work.wake_at_ms)
                self._put_away(job, work, looks)
        self._leave_out(self._resting)
        self._end_round(draft, is_cut=is_cut)

    def done(self, job: Job, work: JobWork, compared: int) -> None:
        """The job was looked at whole. `compared`: nodes with conditions, for its sake."""
        assert self._state is not None
        looks = len(self._state.ids_of_job(job.id)) * RECONCILE_LOOKS
        if work.misplaced:  # each node was looked at for a place
            looks += len(self._state.nodes) * RECONCILE_LOOKS
        looks += sum([len(request.slots) for request in work.requests]) // SLOTS_LOOK
        self._budget_of(job).requests -= len(work.requests)
        self._put_away(job, work, looks + compared * COMPARE_LOOKS)

    def _budget_of(self, job: Job) -> _Budget:
        return self._second if job.id in self._again else self._first

    def _put_away(self, job: Job, work: JobWork, looks: int) -> None:
        """Remember what it waits for. `looks`: what it has cost."""
        self._budget_of(job).looks -= looks + JOB_LOOKS
        if work.idle:
            self._idle[job.id] = job
            self._resting.add(job.id)
            return
        if work.sleeps and work.wake_at_ms is not None:
            self._asleep[job.id] = (job, work.wake_at_ms)
        self._seen.append(job.id)

    def _sleeps(self, job: Job, draft: PlanDraft, now_ms: int) -> bool:
        """Nothing is to be done for it before a time, which the draft knows."""
        asleep = self._asleep.get(job.id)
        if asleep is None or asleep[0] is not job or now_ms >= asleep[1]:
            return False
        draft.wake(asleep[1])
        return True

    def _end_round(self, draft: PlanDraft, *, is_cut: bool) -> None:
        """Plans that are cut go on where the last one stopped, until one is not: together they are
        one look at everything, and the last of them knows when the next is due."""
        draft.wake(self._round_wake_at_ms)
        if is_cut:
            draft.cut()
            self._looked.update(self._seen)
            self._again.difference_update(self._seen)
            self._round_wake_at_ms = draft.wake_at_ms
        elif not draft.full:
            self._begin_round()
            self._round_wake_at_ms = None

    def _begin_round(self) -> None:
        self._looked.clear()
        self._again.clear()

    # What may have changed

    def _catch_up(self, state: ClusterState) -> list[_QueueKey]:
        """All this is about `state`. Returns the queue."""
        last = self._state
        if last is None:
            self._well_placed.see(state)
            self._draining = draining_nodes(state)
        elif last is not state:  # something was not noted
            self._queue = None
            self._compare_tasks(last, state)
            if last.settings is not state.settings:
                self._wake_for_settings()
            if last.nodes is not state.nodes:
                self._wake_for_nodes(state)
        self._state = state
        self._again |= self._looked & self._changed
        self._looked -= self._changed
        for job_id in self._changed:
            self._idle.pop(job_id, None)
            self._asleep.pop(job_id, None)
        if self._queue is None:
            self._queue = self._made_anew(state)
        else:
            for job_id in self._changed:
                self._move(self._queue, job_id, state.jobs.get(job_id))
        self._changed.clear()
        return self._queue

    def _made_anew(self, state: ClusterState) -> list[_QueueKey]:
        jobs = state.jobs
        self._idle = {id_: job for id_, job in self._idle.items() if jobs.get(id_) is job}
        self._asleep = {id_: one for id_, one in self._asleep.items() if jobs.get(id_) is one[0]}
        queue = sorted([_key_of(job) for id_, job in jobs.items() if id_ not in self._idle])
        self._keys = {key[-1]: key for key in queue}
        return queue

    def _move(self, queue: list[_QueueKey], job_id: JobId, job: Job | None) -> None:
        """The job is where it belongs in the queue; None: it is out of it."""
        known = self._keys.get(job_id)
        key = None if job is None else _key_of(job)
        if key == known:
            return
        if known is not None:
            del queue[bisect.bisect_left(queue, known)], self._keys[job_id]
        if key is not None:
            bisect.insort(queue, key)
            self._keys[job_id] = key

    def _leave_out(self, resting: set[JobId]) -> None:
        """Jobs that have become idle are not in the queue."""
        if resting and self._queue is not None:
            self._idle_by_nodes.update(
                [id_ for id_ in resting if self._idle[id_].spec.has_everywhere]
            )
            self._queue = [key for key in self._queue if key[-1] not in resting]
            for job_id in resting:
                del self._keys[job_id]

    def _compare_tasks(self, last: ClusterState, state: ClusterState) -> None:
        if last.tasks is state.tasks:
            return
        before = last.tasks.get
        gone = len(last.tasks)
        for task_id, task in state.tasks.items():
            old = before(task_id)
            if old is not None:
                gone -= 1
            if old is not task:
                self._changed.add(task.job_id)
        if gone:
            self._changed.update(
                task.job_id for task_id, task in last.tasks.items() if task_id not in state.tasks
            )

    def _wake_for_settings(self) -> None:
        """They say which ended tasks are remembered: nobody is known to be idle any more."""
        self._idle.clear()
        self._asleep.clear()
        self._begin_round()
        self._queue = None

    def _wake_for_nodes(self, state: ClusterState) -> None:
        """Jobs that a change of nodes may give something to do are not idle."""
        self._asleep.clear()
        self._begin_round()
        self._draining = draining_nodes(state)
        if self._draining:
            self._idle_by_nodes.update(self._idle)
        self._idle_by_nodes |= self._well_placed.see(state)
        for job_id in self._idle_by_nodes:
            if self._idle.pop(job_id, None) is not None:
                self._queue = None
        self._idle_by_nodes.clear()


def _jobs_of(state: ClusterState, plan: ApplyPlan) -> frozenset[JobId]:
    """All that the plan does something to."""
    found = {placement.job_id for placement in plan.placements}
    found.update(end.job_id for end in plan.run_ends)
    found.update(step.job_id for step in plan.run_steps)
    found.update(JobId(verdict.job_id) for verdict in plan.deployments)
    changed = (*(stop.task_id for stop in plan.stops), *(id_ for id_, _ in plan.updates))
    for task_id in (*changed, *plan.reaps):
        task = state.tasks.get(task_id)
        if task is not None:
            found.add(task.job_id)
    return frozenset(found)


def _key_of(job: Job) -> _QueueKey:
    return (-job.spec.priority, job.created_at_ms, job.name, job.id)
