"""Derive the status of a job's slots from the state, using pure functions.

Every desired slot is running, pending, failed or completed, so a group's counts always add up.
"""

import bisect
import enum
import heapq
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, pairwise
from typing import assert_never

import immutables
import msgspec

from cube.model.cluster import ClusterState, Job, Node
from cube.model.cron_runs import CronState, RunStatus
from cube.model.ids import JobId, NodeId, TaskId, task_name
from cube.model.job import GroupSpec, JobType
from cube.model.lifecycle import Desired, Health, TaskState
from cube.model.tally import GroupTally
from cube.model.task import Task
from cube.model.task_ids import JobTaskIds
from cube.model.views.jobs import GroupCounts
from cube.scheduler import dependencies, filters
from cube.scheduler.completions import up_to_date
from cube.scheduler.precheck import tally_if_one_task_per_slot
from cube.scheduler.restart import Next, has_quit, slot_history

SUMMARIES_MAX = 2_000  # maximum number of jobs whose summaries are cached
# maximum number of jobs whose slots are cached; clients rarely watch more jobs at once
CACHED_JOBS_MAX = 256
# makes an unplaced slot sort after the tasks that previously ran in that slot
_LAST = (1 << 63) - 1

Place = tuple[str, str, str, int, int, str]  # sort key: job, job id, group, slot, creation time, id


class SlotState(enum.StrEnum):
    RUNNING = "running"
    PENDING = "pending"
    FAILED = "failed"
    COMPLETED = "completed"


class JobStatus(enum.StrEnum):
    PENDING = "pending"
    RUNNING = "running"
    DEGRADED = "degraded"
    STOPPING = "stopping"
    COMPLETED = "completed"
    FAILED = "failed"
    STOPPED = "stopped"


class Unplaced(msgspec.Struct, frozen=True):
    """A pending slot that has no live task."""

    job: Job
    group: str
    slot: int

    @property
    def name(self) -> str:
        return task_name(self.job.name, self.group, self.slot)

    @property
    def place(self) -> Place:
        return (self.job.name, self.job.id, self.group, self.slot, _LAST, self.name)


def place_of(task: Task) -> Place:
    return (task.job, task.job_id, task.group, task.slot, task.created_at_ms, task.id)


class UnusedSlots(msgspec.Struct, frozen=True):
    """The desired slots of a group that have no task, live or finished, as ascending ranges.

    A job file of three lines can ask for 100,000 tasks, so these slots are listed only on demand.
    """

    job: Job
    group: str
    ranges: tuple[range, ...]

    def row(self, slot: int) -> Unplaced:
        return Unplaced(self.job, self.group, slot)

    def rows_after(self, after: Place | None) -> Iterator[tuple[Place, Unplaced]]:
        for numbers in self.ranges:
            start = 0
            if after is not None:
                start = bisect.bisect_right(numbers, after, key=lambda slot: self.row(slot).place)
            yield from ((row.place, row) for row in map(self.row, numbers[start:]))


class Tally(msgspec.Struct, frozen=True):
    """The slot counts of one group.

    `given_up` counts slots that will not be retried or can never start. `troubled` counts slots
    that have had a failure. `active` counts unfinished tasks, including tasks that are no longer
    desired. `quit` counts the completed slots that were meant to keep serving.
    """

    counts: GroupCounts
    given_up: int = 0
    troubled: int = 0
    active: int = 0
    quit: int = 0


class JobSummary(msgspec.Struct, frozen=True):
    """A job's overall status and the counts of each of its groups."""

    groups: dict[str, GroupCounts]
    status: JobStatus


class JobSlots(JobSummary, frozen=True):
    """A job's summary together with its tasks and unplaced slots.

    `listed` holds the sorted rows of the tasks and of the unplaced slots that are not in `unused`.
    """

    listed: tuple[tuple[Place, Task | Unplaced], ...]
    unused: tuple[UnusedSlots, ...] = ()

    @property
    def rows(self) -> tuple[tuple[Place, Task | Unplaced], ...]:
        """Return all rows in order. This is slow if the job has a huge count."""
        return tuple(self.rows_after(None))

    def rows_after(
        self, after: Place | None, takes: Callable[[Unplaced], bool] = lambda _: True
    ) -> Iterable[tuple[Place, Task | Unplaced]]:
        """Return the rows after a position in order, creating those of unused slots on demand.

        A group's unused slots are left out if `takes` rejects the first of them.
        """
        listed = self.listed
        if after is not None:
            listed = listed[bisect.bisect_right(listed, after, key=lambda row: row[0]) :]
        unused = [one.rows_after(after) for one in self.unused if takes(one.row(one.ranges[0][0]))]
        return heapq.merge(listed, *unused, key=lambda row: row[0]) if unused else listed

    def unplaced(self) -> list[tuple[str, range]]:
        """Return the numbers of all unplaced slots, with their groups."""
        rows = (row for _, row in self.listed if isinstance(row, Unplaced))
        found = [(row.group, range(row.slot, row.slot + 1)) for row in rows]
        return found + [(one.group, numbers) for one in self.unused for numbers in one.ranges]


class SlotsOfJobs:
    """A cache of slots_of_job() results, each valid until its inputs change."""

    def __init__(self) -> None:
        self.tasks_scanned = 0  # number of tasks scanned on cache misses
        self._summaries: dict[JobId, tuple[Job, JobTaskIds, JobSummary]] = {}
        self._known: dict[JobId, tuple[Job, _ChangeMarker, _Nodes, JobSlots]] = {}
        self._jobs: immutables.Map[JobId, Job] | None = None
        self._ordered: list[Job] = []

    def of(self, state: ClusterState, job: Job) -> JobSlots:
        return self.known(state, job) or self.keep(state, job, slots_of_job_fast(state, job))

    def known(self, state: ClusterState, job: Job) -> JobSlots | None:
        """Return the job's cached slots, or None if they are missing or out of date."""
        known = self._known.get(job.id)
        if (
            known is not None
            and known[0] is job
            and known[1] is _change_marker(state, job)
            and (known[2] is state.nodes or not job.spec.has_everywhere)
        ):
            return known[3]
        return None

    def keep(self, state: ClusterState, job: Job, slots: JobSlots) -> JobSlots:
        self._known.pop(job.id, None)
        if len(self._known) >= CACHED_JOBS_MAX:
            del self._known[next(iter(self._known))]
        self._known[job.id] = (job, _change_marker(state, job), state.nodes, slots)
        return slots

    def summary(self, state: ClusterState, job: Job) -> JobSummary:
        """Return the same summary as of(), but about ten times faster for most jobs."""
        ids = state.ids_of_job(job.id)
        known = self._summaries.get(job.id)
        if known is not None and known[0] is job and known[1] is ids:
            return known[2]
        self.tasks_scanned += len(ids) if ids.tally is None else 0
        summary = _summary_if_steady(state, job)
        if summary is None:
            return self.of(state, job)
        self._summaries.pop(job.id, None)
        if len(self._summaries) >= SUMMARIES_MAX:
            del self._summaries[next(iter(self._summaries))]
        self._summaries[job.id] = (job, ids, summary)
        return summary

    def ordered(self, state: ClusterState) -> list[Job]:
        """Return all jobs, including deleted ones, sorted by name and id."""
        if self._jobs is not state.jobs:
            self._ordered = sorted(state.jobs.values(), key=lambda job: (job.name, job.id))
            self._jobs = state.jobs
        return self._ordered


_Nodes = immutables.Map[NodeId, Node]
_ChangeMarker = JobTaskIds | immutables.Map[TaskId, Task]


def _change_marker(state: ClusterState, job: Job) -> _ChangeMarker:
    """Return an object whose identity changes whenever one of the job's tasks changes.

    For a cron job, the tasks of all its runs are included.
    """
    return state.ids_of_job(job.id) if job.cron is None else state.tasks


def slots_of_job_fast(state: ClusterState, job: Job) -> JobSlots:
    """Return the same result as slots_of_job(), using a fast path for most jobs."""
    return _slots_if_steady(state, job) or slots_of_job(state, job)


def slots_of_job(state: ClusterState, job: Job) -> JobSlots:
    """Compute the status of all of a job's slots.

    A cron job reports the counts of its newest run. The cron job itself has no rows, because the
    rows belong to the run.
    """
    if job.cron is not None:
        return _slots_of_cron(state, job, job.cron)
    tasks = state.tasks_of_job(job.id)
    rows: list[tuple[Place, Task | Unplaced]] = [(place_of(task), task) for task in tasks]
    tallies: dict[str, Tally] = {}
    unused: list[UnusedSlots] = []
    for group in job.spec.groups:
        group_tasks = [task for task in tasks if task.group == group]
        tallies[group], unplaced, ranges = tally_group(state, job, group, group_tasks)
        if ranges:
            unused.append(UnusedSlots(job, group, ranges))
        rows.extend((row.place, row) for row in unplaced)
    rows.sort(key=lambda row: row[0])
    given_up = [group for group, tally in tallies.items() if tally.given_up]
    if job.spec.type is JobType.BATCH and given_up:
        started = {task.group for task in tasks}
        for group in dependencies.blocked_groups(job.spec, given_up) - started:
            tally = tallies[group]
            tallies[group] = msgspec.structs.replace(tally, given_up=tally.counts.pending)
    orphans = sum(task.group not in job.spec.groups and not task.ended for task in tasks)
    return JobSlots(
        groups={group: tally.counts for group, tally in tallies.items()},
        status=job_status(job, tallies.values(), orphans),
        listed=tuple(rows),
        unused=tuple(unused),
    )


def _summary_if_steady(state: ClusterState, job: Job) -> JobSummary | None:
    """Summarise a steady service quickly, or return None if the full computation is needed.

    A service is steady if none of its tasks has ended or is stopping, and no two tasks share a
    slot.
    """
    if job.spec.type is not JobType.SERVICE or job.stopped or job.deleted:
        return None
    if job.spec.has_everywhere:
        return None
    found = tally_if_one_task_per_slot(state, job)
    if found is None:
        return None
    tallies = {
        name: _steady_tally(group.count, found.get(name, _NO_TASKS))
        for name, group in job.spec.groups.items()
    }
    counts = {name: tally.counts for name, tally in tallies.items()}
    return JobSummary(counts, job_status(job, tallies.values()))


_NO_TASKS = GroupTally()


def _steady_tally(count: int, tally: GroupTally) -> Tally:
    return Tally(
        GroupCounts(
            count=count,
            running=tally.running,
            healthy=tally.healthy,
            pending=count - tally.running,
            out_of_memory=tally.out_of_memory,
        ),
        troubled=tally.troubled,
        active=tally.tasks,
    )


def _slots_if_steady(state: ClusterState, job: Job) -> JobSlots | None:
    """Return the job's slots by a fast path if every desired slot has exactly one task.

    Return None otherwise.
    """
    summary = _summary_if_steady(state, job)
    wanted = sum([group.count for group in job.spec.groups.values()])
    if summary is None or wanted != len(state.ids_of_job(job.id)):
        return None
    rows: list[tuple[Place, Task | Unplaced]]
    rows = [(place_of(task), task) for task in state.tasks_of_job(job.id)]
    rows.sort(key=lambda row: row[0])
    return JobSlots(summary.groups, summary.status, tuple(rows))


def _slots_of_cron(state: ClusterState, job: Job, cron: CronState) -> JobSlots:
    groups = {name: GroupCounts(count=group.count) for name, group in job.spec.groups.items()}
    newest = next((run for run in reversed(cron.runs) if run.job_id), None)
    child = None if newest is None else state.jobs.get(newest.job_id)
    if newest is None or child is None:
        return JobSlots(groups, JobStatus.STOPPED if job.stopped else JobStatus.PENDING, ())
    if not newest.active and newest.status is not RunStatus.STOPPED:
        # report the status that the run had when it finished
        child = msgspec.structs.replace(child, stopped=False)
    groups |= slots_of_job(state, child).groups
    return JobSlots(groups, _cron_status(job, cron), ())


def _cron_status(job: Job, cron: CronState) -> JobStatus:
    """Return `running` while a run is active, or else the result of the last finished run."""
    if job.stopped:
        return JobStatus.STOPPING if cron.active else JobStatus.STOPPED
    if cron.active:
        return JobStatus.RUNNING
    for run in reversed(cron.runs):
        if run.status is RunStatus.COMPLETED:
            return JobStatus.COMPLETED
        if run.status is RunStatus.FAILED:
            return JobStatus.FAILED
    return JobStatus.PENDING


def tally_group(
    state: ClusterState, job: Job, group: str, tasks: list[Task]
) -> tuple[Tally, list[Unplaced], tuple[range, ...]]:
    """Return a group's counts, its unplaced slots that had tasks, and its unused slots.

    Each slot's `tasks` must be oldest first.
    """
    spec = job.spec.groups[group]
    by_slot: dict[int, list[Task]] = {}
    for task in tasks:
        by_slot.setdefault(task.slot, []).append(task)
    active = sum(not task.ended for task in tasks)
    running = sum(
        any(task.state is TaskState.RUNNING for task in found) for found in by_slot.values()
    )
    if job.stopped or job.deleted:
        return Tally(GroupCounts(count=spec.count, running=running), active=active), [], ()
    found = dict.fromkeys(SlotState, 0)
    unplaced: list[Unplaced] = []
    healthy = given_up = troubled = out_of_memory = quit_count = 0
    wanted, unused = wanted_slots(state, job, spec, by_slot)
    unused_count = sum(map(len, unused))
    for slot, slot_tasks in wanted:
        slot_state, is_over = state_of_slot(state, job, spec, slot_tasks)
        found[slot_state] += 1
        given_up += is_over
        quit_count += slot_state is SlotState.COMPLETED and has_quit(job, spec, slot_tasks[-1])
        healthy += any(task.live and task.serving for task in slot_tasks)
        troubled += bool(slot_tasks) and _is_troubled(slot_tasks[-1])
        out_of_memory += any(
            task.oom_kills for task in slot_tasks if task.state is TaskState.RUNNING
        )
        is_placed = any(task.live for task in slot_tasks)
        if slot_state is SlotState.PENDING and not is_placed and slot is not None:
            unplaced.append(Unplaced(job, group, slot))
    counts = GroupCounts(
        count=len(wanted) + unused_count,
        running=running,
        healthy=healthy,
        pending=found[SlotState.PENDING] + unused_count,
        failed=found[SlotState.FAILED],
        completed=found[SlotState.COMPLETED],
        out_of_memory=out_of_memory,
    )
    return Tally(counts, given_up, troubled, active, quit_count), unplaced, unused


def wanted_slots(
    state: ClusterState, job: Job, spec: GroupSpec, by_slot: dict[int, list[Task]]
) -> tuple[list[tuple[int | None, list[Task]]], tuple[range, ...]]:
    """Return (slot number, tasks) for the group's desired slots, and ranges for the unused ones.

    In a group that runs on every node, the number is None for a node that has no task yet.
    """
    if job.spec.is_everywhere(spec):
        return _slots_everywhere(state, job, spec, by_slot), ()
    if job.spec.type is JobType.CRON:  # a cron job's runs are separate jobs
        return [], ()
    used = sorted(slot for slot in by_slot if slot < spec.count)
    gaps = (range(low + 1, high) for low, high in pairwise([-1, *used, spec.count]))
    return [(slot, by_slot[slot]) for slot in used], tuple(filter(None, gaps))


def _slots_everywhere(
    state: ClusterState, job: Job, spec: GroupSpec, by_slot: dict[int, list[Task]]
) -> list[tuple[int | None, list[Task]]]:
    """Return one slot for each suitable node that accepts new tasks or already runs the group's task.

    If no node is suitable, return a single pending slot so that the problem is visible.
    """
    by_node: dict[NodeId, tuple[int, list[Task]]] = {}
    for slot, tasks in sorted(by_slot.items()):
        by_node[tasks[-1].node_id] = (slot, tasks)
    wanted: list[tuple[int | None, list[Task]]] = []
    suitable = filters.nodes_of_everywhere(state, job, spec, chain(*by_slot.values()))
    for node in sorted(suitable, key=lambda node: (node.name, node.id)):
        here = by_node.get(node.id)
        if here is not None and (node.accepts_tasks or any(t.live for t in here[1])):
            wanted.append(here)
        elif here is None and node.accepts_tasks:
            wanted.append((None, []))
    return wanted if suitable else [(max(by_slot, default=-1) + 1, [])]


def count_everywhere(state: ClusterState, job: Job, spec: GroupSpec, tasks: list[Task]) -> int:
    """Return the desired task count of a group that runs on every node.

    `tasks` holds the group's tasks, ordered oldest first within each slot.
    """
    by_slot: dict[int, list[Task]] = {}
    for task in tasks:
        by_slot.setdefault(task.slot, []).append(task)
    return len(_slots_everywhere(state, job, spec, by_slot))


def state_of_slot(
    state: ClusterState, job: Job, spec: GroupSpec, tasks: list[Task]
) -> tuple[SlotState, bool]:
    """Return a desired slot's state and whether Cube has stopped retrying the slot.

    The slot's tasks must be ordered oldest first.
    """
    live = [task for task in tasks if task.live]
    if live:
        is_running = any(task.state is TaskState.RUNNING for task in live)
        return (SlotState.RUNNING if is_running else SlotState.PENDING), False
    if not tasks or not all(task.ended for task in tasks):
        return SlotState.PENDING, False
    past = slot_history(job, spec, tasks, state, state.now_ms)
    match past.verdict:
        case Next.DONE:
            return SlotState.COMPLETED, False
        case Next.OVER:
            return SlotState.FAILED, True
        case Next.PLACE | Next.WAIT:
            pass
        case _:
            assert_never(past.verdict)
    newest = tasks[-1]
    has_failed = newest.state is TaskState.FAILED and newest.desired is Desired.RUN
    if has_failed and up_to_date(job, newest):
        return SlotState.FAILED, False
    return SlotState.PENDING, False


def _is_troubled(newest: Task) -> bool:
    return (
        newest.attempt > 1
        or newest.reschedules > 0
        or newest.shown_health is Health.UNHEALTHY
        or newest.state in (TaskState.FAILED, TaskState.REJECTED, TaskState.LOST)
    )


def job_status(job: Job, tallies: Iterable[Tally], orphans: int = 0) -> JobStatus:
    """Return a job's overall status. `orphans` counts the unfinished tasks of removed groups.

    A service or system job is `running` if every slot is either serving or has completed as
    intended. The job is `pending` if no slot is serving and nothing has failed. It is
    `failed` if Cube has stopped retrying every slot, and `degraded` otherwise.
    """
    all_tallies = list(tallies)
    if job.stopped:
        is_active = orphans or any(tally.active for tally in all_tallies)
        return JobStatus.STOPPING if is_active else JobStatus.STOPPED
    count = sum(tally.counts.count for tally in all_tallies)
    if job.spec.type is JobType.BATCH:
        return _batch_status(all_tallies, count)
    healthy = sum(tally.counts.healthy for tally in all_tallies)
    completed = sum(tally.counts.completed for tally in all_tallies)
    if count and completed == count:
        return JobStatus.COMPLETED
    if any(tally.quit for tally in all_tallies):
        return JobStatus.DEGRADED
    if healthy + completed >= count and (count or job.spec.type is JobType.SERVICE):
        return JobStatus.RUNNING
    if count and sum(tally.given_up for tally in all_tallies) == count:
        return JobStatus.FAILED
    if not healthy and not any(tally.troubled for tally in all_tallies):
        return JobStatus.PENDING
    return JobStatus.DEGRADED


def _batch_status(tallies: list[Tally], count: int) -> JobStatus:
    completed = sum(tally.counts.completed for tally in tallies)
    given_up = sum(tally.given_up for tally in tallies)
    if completed == count:
        return JobStatus.COMPLETED
    if given_up and completed + given_up == count:
        return JobStatus.FAILED
    if completed or any(tally.counts.running for tally in tallies):
        return JobStatus.RUNNING
    return JobStatus.PENDING
