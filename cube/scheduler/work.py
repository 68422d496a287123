"""The results of reconciling one job: placements, stops, updates and waiting slots."""

import enum
from collections.abc import Container, Mapping, Sequence

import msgspec

from cube.model.cluster import ClusterState, Job
from cube.model.commands import PlannedPull, RunEnd, RunPlacement, RunStep
from cube.model.deployment import DeploymentStep
from cube.model.diagnostics.explain import NodeExplanation, Reason
from cube.model.ids import JobId, NodeId, TaskId
from cube.model.job import GroupSpec
from cube.model.reasons import StopReason
from cube.model.resources import NOTHING, Resources
from cube.model.task import NextImage, Task

Member = tuple[str, int]  # a group's name and a slot


class Peers(msgspec.Struct, frozen=True, kw_only=True):
    """The groups from which a request's tasks keep their distance. See peers.py.

    `circles` holds sets of group names, the closest first. `is_certain` is False if the groups are
    not known to keep data.
    """

    homes: Mapping[Member, NodeId]
    circles: tuple[Sequence[str], ...]
    is_certain: bool


class PlacementRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A request to place some of a group's slots. All of these slots avoid the same nodes.

    - `slots`: the slot numbers, in ascending order.
    - `avoid`: nodes that recently rejected these tasks, and until when to avoid them.
    - `failed_on`: nodes on which these tasks last failed; used only as a last resort.
    - `failing_nodes`: nodes on which the group keeps failing; used only for tasks that fit nowhere
      else.
    - `on_node`: the number of the group's unfinished tasks on each node.
    - `only_on`: for system jobs and slots with volumes, slots[i] can go only to node only_on[i].
    - `version`: the job version to place, or 0 for the newest.
    - `replaces`: the live task that slots[i] takes over from.
    - `is_in_place`: the slots already belong on the nodes in `only_on`, even if a disk is low.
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
    peers: Peers | None = None
    is_in_place: bool = False


class WaitCause(enum.StrEnum):
    """The reason why slots cannot get a task yet. Only BACKOFF and OVER are caused by failures."""

    DEPENDS_ON = "depends_on"
    BACKOFF = "backoff"
    # the node of a lost task has reconnected and may report that the task is still running
    RETURNING = "returning"
    ON_PARTITION = "on_partition"
    # the node that had the replaced data has not confirmed that its tasks have stopped
    OLD_HOST = "old_host"
    OVER = "over"
    RUN = "run"  # an earlier run of the cron job has not finished
    SCHEDULE = "schedule"  # this node cannot evaluate the cron schedule
    ROLLOUT = "rollout"
    # enough of a batch group's tasks are running (pacing.py), or a peer is not ready (peers.py)
    TURN = "turn"
    VOLUME = "volume"
    VOLUME_LOST = "volume_lost"
    IMPORT = "import"  # the data of a new volume is still arriving
    # the slots wait until another slot is placed, which determines the node of their shared volume
    SHARED = "shared"
    PARTNER = "partner"  # the slots share the network of a task that is not running


class Waiting(msgspec.Struct, frozen=True):
    """The slots of a group that cannot get a task yet.

    `until_ms` is 0 if the wait has no time limit.
    """

    group: str
    slots: tuple[int, ...]
    cause: WaitCause
    until_ms: int = 0
    detail: str = ""


class Misplaced(msgspec.Struct, frozen=True):
    """A running task on a node that is no longer suitable for its group.

    `stays` explains why the task is not being moved, and is empty if it is. `is_stuck` is True if
    the task fits on no other node.
    """

    task: Task
    obstacle: Reason
    stays: str = ""
    is_stuck: bool = False


class Successor(msgspec.Struct, frozen=True):
    """The task that will replace `task` once it has stopped for `reason`.

    `home` is the only node that it can run on, or None if the scheduler may choose.
    """

    task: Task
    reason: StopReason
    group: str
    spec: GroupSpec
    version: int
    home: NodeId | None


class Blocked(msgspec.Struct, frozen=True):
    """A successor that none of the `nodes` can take, so that its task keeps running.

    It `is_passing` if one of them is likely to recover without help.
    """

    successor: Successor
    nodes: tuple[NodeExplanation, ...]
    is_passing: bool


class AwaitedPull(msgspec.Struct, frozen=True):
    """The pull of the image for the replacement of a task, which keeps running meanwhile.

    `node_id` is empty until a node has been chosen. `failure` is set if no node is left to try.
    """

    task: Task
    group: str
    version: int
    node_id: NodeId
    failure: NextImage | None = None
    reason: StopReason = StopReason.UPDATE


class PullRequest(msgspec.Struct, frozen=True):
    """A pull to add to the plan. If it has no node yet, it goes to the best node for `placement`.

    If a node has room only after a preemption, the task is stopped for `reason` instead.
    """

    pull: PlannedPull
    placement: PlacementRequest
    reason: StopReason


class JobWork(msgspec.Struct, frozen=True):
    """All the work that one job needs at one point in time.

    `wake_at_ms` is the earliest time at which the work could change without a state change.
    `misplaced` is only informational. A misplaced task that can move appears in the requests and
    stops when its turn comes.
    """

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
    pulls: tuple[AwaitedPull, ...] = ()
    pull_requests: tuple[PullRequest, ...] = ()
    blocked: tuple[Blocked, ...] = ()
    run_placements: tuple[RunPlacement, ...] = ()

    @property
    def sleeps(self) -> bool:
        """Return True if there is nothing to do or report before `wake_at_ms`."""
        return not (
            self.requests
            or self.stops
            or self.updates
            or self.reaps
            or self.waiting
            or self.verdict is not None
            or self.run_ends
            or self.run_steps
            or self.run_placements
            or self.pull_requests
            or self.blocked
            # Another job may take the room on the node that is pulling.
            or any(pull.node_id != pull.task.node_id for pull in self.pulls)
        )

    @property
    def idle(self) -> bool:
        """Return True if there is nothing to do until the job itself changes."""
        return self.wake_at_ms is None and self.sleeps


class GroupProgress(msgspec.Struct):
    """A group's progress towards the newest job version.

    `unsettled` counts the slots that are not in their desired state. Of those, `watched` have a
    task that is up, and do not delay dependent groups. `due_ms` is the time of the next milestone.
    `awaits_port` means that a new task has long lacked only its site's port.
    """

    unsettled: int = 0
    watched: int = 0
    due_ms: int | None = None
    awaits_port: bool = False

    @property
    def delays_dependents(self) -> bool:
        # The site's port may open only once the dependent groups have been updated.
        return self.unsettled > self.watched and not self.awaits_port

    def settles_at(self, at_ms: int) -> None:
        self.due_ms = at_ms if self.due_ms is None else min(self.due_ms, at_ms)


class ReservedCapacity:
    """Node capacity reserved for tasks that will move to the node after stopping elsewhere.

    The leader that moves the tasks keeps these reservations, so that it does not stop further tasks
    that would need the same capacity.
    """

    def __init__(self) -> None:
        self._on: dict[NodeId, dict[TaskId, Task]] = {}

    def add(self, task: Task, node_id: NodeId) -> None:
        self._on.setdefault(node_id, {})[task.id] = task

    def on(self, node_id: NodeId, job_id: JobId, group: str) -> Resources:
        """Return the resources reserved on the node for groups other than this one."""
        found = NOTHING
        for task in self._on.get(node_id, {}).values():
            if (task.job_id, task.group) != (job_id, group):
                found += task.resources
        return found

    def keep(self, state: ClusterState, stopped: Container[str] = ()) -> None:
        """Drop the reservations of slots that have a task again or are no longer needed.

        `stopped` holds the tasks stopped by a plan that has not been applied to the state yet.
        """
        self._on = {
            node_id: kept
            for node_id, tasks in self._on.items()
            if (
                kept := {
                    id_: old
                    for id_, old in tasks.items()
                    if _awaits_replacement(state, old, stopped)
                }
            )
        }


def _awaits_replacement(state: ClusterState, old: Task, stopped: Container[str]) -> bool:
    """Return True if the old task's slot is still waiting for a replacement."""
    job = state.jobs.get(old.job_id)
    if job is None or job.stopped or job.deleted or old.id not in state.tasks:
        return False
    return not any(
        task.live and (task.group, task.slot) == (old.group, old.slot) and task.id not in stopped
        for task in (state.tasks[task_id] for task_id in state.ids_of_job(job.id))
    )


class WorkDraft:
    """The work found so far while reconciling one job."""

    def __init__(
        self,
        state: ClusterState,
        job: Job,
        now_ms: int,
        silent_ms: Mapping[NodeId, int] | None = None,
        promised: ReservedCapacity | None = None,
        is_well_placed: bool = False,
    ) -> None:
        # True if the tasks are known to be on suitable nodes (see misplaced.WellPlaced). If False,
        # this must still be checked.
        self.is_well_placed = is_well_placed
        self.promised = ReservedCapacity() if promised is None else promised
        self.state = state
        # time since each node's last acknowledged heartbeat; see singleton.leased_slots
        self.silent_ms = silent_ms
        self.job = job
        self.now_ms = now_ms
        self.requests: list[PlacementRequest] = []
        self.stops: list[tuple[TaskId, StopReason]] = []
        self.updates: list[tuple[TaskId, int]] = []
        self.reaps: list[TaskId] = []
        self.waiting: list[Waiting] = []
        self.progress: dict[str, GroupProgress] = {}  # rollout progress, by group name
        self.verdict: DeploymentStep | None = None
        self.wake_at_ms: int | None = None
        self.run_ends: list[RunEnd] = []
        self.run_steps: list[RunStep] = []
        self.run_placements: list[RunPlacement] = []
        self.misplaced: list[Misplaced] = []
        self.pulls: list[AwaitedPull] = []
        self.pull_requests: list[PullRequest] = []
        self.blocked: list[Blocked] = []
        # maps a removed group to the group for which its tasks must make way
        self.successors: dict[str, str] = {}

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
            tuple(self.pulls),
            tuple(self.pull_requests),
            tuple(self.blocked),
            tuple(self.run_placements),
        )
