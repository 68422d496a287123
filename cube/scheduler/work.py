"""What one job's pass finds to do: placements, stops, updates, and what waits."""

from __future__ import annotations

import enum
from collections.abc import Container, Mapping

import msgspec

from cube.model.cluster import ClusterState, Job
from cube.model.commands import RunEnd, RunStep
from cube.model.deployment import DeploymentStep
from cube.model.diagnostics.explain import Reason
from cube.model.ids import JobId, NodeId, TaskId
from cube.model.job import GroupSpec
from cube.model.reasons import StopReason
from cube.model.resources import NOTHING, Resources
from cube.model.task import Task


class PlacementRequest(msgspec.Struct, frozen=True, kw_only=True):
    """Slots that are alike: the same nodes are closed to them. `slots` ascend.

    `avoid`: nodes that rejected these tasks lately, and until when. `failed_on`: nodes these tasks
    failed on last; taken only when there is no other. `failing_nodes`: nodes the group keeps failing on;
    taken only for what fits nowhere else. `on_node`: unended tasks of the group by
    node. `only_on`: of system jobs, and of slots with volumes: slots[i] goes to node only_on[i] or
    nowhere. `version`: what they are placed as, 0: the job's newest. `replaces`: the live task that
    slots[i] takes over from.
    """

    job: Job
    group: str
    spec: GroupSpec
    slots: tuple[int, ...]
    avoid: Mapping[NodeId, int] = {}
    failed_on: tuple[NodeId, ...] = ()
    failing_nodes: tuple[NodeId, ...] = ()
    on_node: Mapping[NodeId, int] = {}
    only_on: tuple[NodeId, ...] = ()
    version: int = 0
    replaces: tuple[TaskId, ...] = ()
    reason: str = ""


class WaitCause(enum.StrEnum):
    """Why slots get nothing now. BACKOFF and OVER follow failures; the others are no fault of theirs."""

    DEPENDS_ON = "depends_on"
    BACKOFF = "backoff"
    RETURNING = "returning"  # the node of a lost task is back, and may still say that it runs
    ON_PARTITION = "on_partition"
    OVER = "over"
    RUN = "run"  # an earlier run has not ended
    SCHEDULE = "schedule"  # no run begins: the schedule cannot be read here
    ROLLOUT = "rollout"
    VOLUME = "volume"
    VOLUME_LOST = "volume_lost"
    SHARED = "shared"  # another slot gives their volume its place
    PARTNER = "partner"  # the task whose network they have does not run


class Waiting(msgspec.Struct, frozen=True):
    """Slots of a group that get nothing now. `until_ms` 0: no timer ends it."""

    group: str
    slots: tuple[int, ...]
    cause: WaitCause
    until_ms: int = 0
    detail: str = ""


class Misplaced(msgspec.Struct, frozen=True):
    """A running task on a node that no longer suits its group. `stays`: what keeps it there, for people;
    empty: it moves. `is_stuck`: no other node fits."""

    task: Task
    obstacle: Reason
    stays: str = ""
    is_stuck: bool = False


class JobWork(msgspec.Struct, frozen=True):
    """All that is to do for one job at one moment. `wake_at_ms`: when that may change by itself.
    `misplaced`: for people; those that can go are among the requests and stops when it is their turn."""

    requests: tuple[PlacementRequest, ...] = ()
    stops: tuple[tuple[TaskId, StopReason], ...] = ()
    updates: tuple[tuple[TaskId, int], ...] = ()
    reaps: tuple[TaskId, ...] = ()
    waiting: tuple[Waiting, ...] = ()
    verdict: DeploymentStep | None = None
    wake_at_ms: int | None = None
    run_ends: tuple[RunEnd, ...] = ()
    run_steps: tuple[RunStep, ...] = ()
    misplaced: tuple[Misplaced, ...] = ()

    @property
    def sleeps(self) -> bool:
        """Nothing to do and nothing to tell until `wake_at_ms`."""
        return not (
            self.requests
            or self.stops
            or self.updates
            or self.reaps
            or self.waiting
            or self.verdict is not None
            or self.run_ends
            or self.run_steps
        )

    @property
    def idle(self) -> bool:
        """Nothing to do, and nothing that waits for anything but a change of the job itself."""
        return self.wake_at_ms is None and self.sleeps


class GroupProgress(msgspec.Struct):
    """How far the group is with the newest version. `unsettled`: slots that are not as wanted. `due_ms`:
    when a slot may settle."""

    unsettled: int = 0
    due_ms: int | None = None

    def settles_at(self, at_ms: int) -> None:
        self.due_ms = at_ms if self.due_ms is None else min(self.due_ms, at_ms)


class Promised:
    """Room on nodes that is meant for tasks which are placed there once they have ended elsewhere. The
    leader that moves them remembers it, so that it does not stop others for the sake of the same room."""

    def __init__(self) -> None:
        self._on: dict[NodeId, dict[TaskId, Task]] = {}

    def add(self, task: Task, node_id: NodeId) -> None:
        self._on.setdefault(node_id, {})[task.id] = task

    def on(self, node_id: NodeId, job_id: JobId, group: str) -> Resources:
        """What is meant for others than this group."""
        found = NOTHING
        for task in self._on.get(node_id, {}).values():
            if (task.job_id, task.group) != (job_id, group):
                found += task.resources
        return found

    def keep(self, state: ClusterState, stopped: Container[str] = ()) -> None:
        """Forget those whose slots have a task again, or are not wanted any more. `stopped`: by a plan that
        the state does not know yet."""
        self._on = {
            node_id: kept
            for node_id, tasks in self._on.items()
            if (kept := {id_: old for id_, old in tasks.items() if _is_due(state, old, stopped)})
        }


def _is_due(state: ClusterState, old: Task, stopped: Container[str]) -> bool:
    """Another task is to take its slot."""
    job = state.jobs.get(old.job_id)
    if job is None or job.stopped or job.deleted or old.id not in state.tasks:
        return False
    return not any(
        task.live and (task.group, task.slot) == (old.group, old.slot) and task.id not in stopped
        for task in (state.tasks[task_id] for task_id in state.ids_of_job(job.id))
    )


class WorkDraft:
    """What one job's pass has found so far."""

    def __init__(
        self,
        state: ClusterState,
        job: Job,
        now_ms: int,
        silent_ms: Mapping[NodeId, int] | None = None,
        promised: Promised | None = None,
        is_well_placed: bool = False,
    ) -> None:
        # see misplaced.WellPlaced; False: it is to be found out
        self.is_well_placed = is_well_placed
        self.promised = Promised() if promised is None else promised
        self.state = state
        self.silent_ms = silent_ms  # see singleton.leased_slots
        self.job = job
        self.now_ms = now_ms
        self.requests: list[PlacementRequest] = []
        self.stops: list[tuple[TaskId, StopReason]] = []
        self.updates: list[tuple[TaskId, int]] = []
        self.reaps: list[TaskId] = []
        self.waiting: list[Waiting] = []
        self.progress: dict[str, GroupProgress] = {}  # by group
        self.verdict: DeploymentStep | None = None
        self.wake_at_ms: int | None = None
        self.run_ends: list[RunEnd] = []
        self.run_steps: list[RunStep] = []
        self.misplaced: list[Misplaced] = []

    def wake(self, at_ms: int | None) -> None:
        if at_ms is not None and at_ms > self.now_ms:
            self.wake_at_ms = at_ms if self.wake_at_ms is None else min(self.wake_at_ms, at_ms)

    def done(self) -> JobWork:
        return JobWork(
            tuple(self.requests),
            tuple(self.stops),
            tuple(self.updates),
            tuple(self.reaps),
            tuple(self.waiting),
            self.verdict,
            self.wake_at_ms,
            tuple(self.run_ends),
            tuple(self.run_steps),
            tuple(self.misplaced),
        )
