"""Build a plan incrementally while keeping it within its size limits."""

from typing import TYPE_CHECKING

import msgspec

from cube.model.cluster import Job
from cube.model.commands import (
    ApplyPlan,
    GroupPlacement,
    PlannedPull,
    PlannedStop,
    RunEnd,
    RunPlacement,
    RunStep,
)
from cube.model.deployment import DeploymentStep
from cube.model.ids import NodeId, TaskId
from cube.scheduler.work import JobWork, PlacementRequest

if TYPE_CHECKING:
    from cube.scheduler.placement.place import Picks

# limit for an encoded ApplyPlan: a quarter of the maximum log entry size
PLAN_BYTES_MAX = 256 * 1024
# Maximum number of placements per plan. This limits how long planning blocks the leader.
PLANNED_MAX = 3_000
_HEAD_BYTES = 512  # encoded size of a plan's term, seed and structural overhead
_GROUP_BYTES = 64  # encoded size of a GroupPlacement, excluding its slots and strings
# encoded size of one placement: slot number, node index and the header of its port list
_SLOT_BYTES = 5 + 3 + 1
_PORT_BYTES = 3
_ID_BYTES = 3  # encoded size of an id's string header; the string's length is added separately
_UPDATE_BYTES = 6  # encoded size of a (task id, version) pair, excluding the id
_RUN_BYTES = 64  # encoded size of a RunStep or RunEnd, excluding its strings
_NODE_ID_BYTES = 64  # a UUID takes 36 bytes; node registration limits the length of ids
_VERDICT_BYTES = 32  # encoded size of a DeploymentStep, excluding its strings
# a plan with space for fewer than this many slots counts as full, so that requests are not split
# into tiny pieces
_SLOTS_MIN = 16


class Plan(msgspec.Struct, frozen=True):
    """The result of one scheduling pass.

    `command` is None if there is nothing to do. `wake_at_ms` is the earliest time at which the plan
    could change without a state change. `more` is True if the plan was full; the next plan should
    then be made as soon as this one is applied.
    """

    command: ApplyPlan | None
    wake_at_ms: int | None = None
    more: bool = False


class PlanDraft:
    """A plan under construction, together with its remaining size budget."""

    def __init__(self, term: int, seed: str, seen_index: int) -> None:
        self._term = term
        self._seed = seed
        self._seen_index = seen_index
        self._bytes = PLAN_BYTES_MAX - _HEAD_BYTES - len(seed.encode())
        self._placed = 0
        self._nodes: list[NodeId] = []
        # maps a node's row in the NodeTable to its position in _nodes
        self._number_of: dict[int, int] = {}
        self._placements: list[GroupPlacement] = []
        self._stops: list[PlannedStop] = []
        self._pulls: list[PlannedPull] = []
        self._updates: list[tuple[TaskId, int]] = []
        self._reaps: list[TaskId] = []
        self._run_ends: list[RunEnd] = []
        self._run_steps: list[RunStep] = []
        self._run_placements: list[RunPlacement] = []
        self._verdicts: list[DeploymentStep] = []
        self._wake_at_ms: int | None = None
        self.full = False
        self.is_balanced = False

    @property
    def is_empty(self) -> bool:
        return not (self.full or self._placements or self._stops or self._updates or self._pulls)

    @property
    def wake_at_ms(self) -> int | None:
        return self._wake_at_ms

    def cut(self) -> None:
        """Mark the plan as full, so that the remaining jobs are examined in the next plan."""
        self.full = True

    def _spend(self, size: int) -> bool:
        if self.full or size > self._bytes:
            self.full = True
            return False
        self._bytes -= size
        return True

    def add(self, job: Job, work: JobWork) -> None:
        """Add a job's pending work, other than placements, to the plan.

        This covers task stops, updates and removals, the deployment's result, and changes to cron
        runs.
        """
        for task_id, reason in work.stops:
            self.stop(task_id, reason)
        for task_id, version in work.updates:
            if self._spend(_ID_BYTES + len(task_id) + _UPDATE_BYTES):
                self._updates.append((task_id, version))
        for task_id in work.reaps:
            if self._spend(_ID_BYTES + len(task_id)):
                self._reaps.append(task_id)
        if work.verdict is not None:
            size = _VERDICT_BYTES + len(job.id) + len(work.verdict.message.encode())
            if self._spend(size):
                self._verdicts.append(work.verdict)
        for end in work.run_ends:
            texts = len(end.job_id) + len(end.status) + len(end.message.encode())
            if self._spend(_RUN_BYTES + texts):
                self._run_ends.append(end)
        for step in work.run_steps:
            if self._spend(_RUN_BYTES + len(step.job_id) + len(step.group)):
                self._run_steps.append(step)
        for placement in work.run_placements:
            if self._spend(_RUN_BYTES + len(placement.job_id) + len(placement.node_id)):
                self._run_placements.append(placement)
        self.wake(work.wake_at_ms)

    def stop(self, task_id: TaskId, reason: str) -> None:
        if self._spend(2 * _ID_BYTES + len(task_id) + len(reason.encode())):
            self._stops.append(PlannedStop(task_id, reason))

    def pull(self, pull: PlannedPull) -> None:
        nodes = (1 + len(pull.tried)) * (_ID_BYTES + _NODE_ID_BYTES)
        if self._spend(2 * _ID_BYTES + len(pull.task_id) + len(pull.group) + _UPDATE_BYTES + nodes):
            self._pulls.append(pull)

    def wake(self, at_ms: int | None) -> None:
        if at_ms is not None:
            self._wake_at_ms = at_ms if self._wake_at_ms is None else min(self._wake_at_ms, at_ms)

    def slot_capacity(self, request: PlacementRequest) -> int:
        """Return how many of the requested slots fit in the plan if each needs a different node."""
        bytes_per_slot = (
            _replace_bytes(request)
            + _SLOT_BYTES
            + _PORT_BYTES * len(request.spec.ports)
            + _ID_BYTES
            + _NODE_ID_BYTES
        )
        capacity = (self._bytes - self._group_bytes(request)) // bytes_per_slot
        capacity = min(capacity, PLANNED_MAX - self._placed)
        if capacity < min(len(request.slots), _SLOTS_MIN):
            self.full = True
            return 0
        return capacity

    def _group_bytes(self, request: PlacementRequest) -> int:
        texts = (request.job.id, request.group, request.reason)
        return _GROUP_BYTES + sum(len(text.encode()) for text in texts)

    def place(self, request: PlacementRequest, picks: Picks, node_ids: list[NodeId]) -> None:
        if not picks.slots:
            return
        size = self._group_bytes(request)
        numbers = self._number_of
        for row in picks.rows:
            if row not in numbers:
                numbers[row] = len(self._nodes)
                self._nodes.append(node_ids[row])
                size += _ID_BYTES + len(node_ids[row])
        size += len(picks.slots) * (
            _replace_bytes(request) + _SLOT_BYTES + _PORT_BYTES * len(request.spec.ports)
        )
        self._bytes -= size
        self._placed += len(picks.slots)
        self._placements.append(
            GroupPlacement(
                request.job.id,
                request.version or request.job.version,
                request.group,
                picks.slots,
                tuple([numbers[row] for row in picks.rows]),
                tuple(picks.ports),
                request.replaces[: len(picks.slots)],
                request.reason,
            )
        )

    def done(self) -> Plan:
        command: ApplyPlan | None = None
        parts = (
            self._placements,
            self._stops,
            self._updates,
            self._reaps,
            self._run_ends,
            self._run_steps,
            self._verdicts,
            self._pulls,
            self._run_placements,
        )
        if any(parts) or self.is_balanced:
            command = ApplyPlan(
                self._term,
                self._seed,
                tuple(self._nodes),
                tuple(self._placements),
                tuple(self._stops),
                tuple(self._updates),
                tuple(self._reaps),
                tuple(self._run_ends),
                tuple(self._run_steps),
                tuple(self._verdicts),
                self.is_balanced,
                self._seen_index,
                tuple(self._pulls),
                tuple(self._run_placements),
            )
        return Plan(command, self._wake_at_ms, self.full)


def _replace_bytes(request: PlacementRequest) -> int:
    return _ID_BYTES + len(request.replaces[0]) if request.replaces else 0
