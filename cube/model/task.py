"""A task: one run of a group's slot on a node."""

from __future__ import annotations

import msgspec

from cube.model.ids import JobId, NodeId, TaskId, task_name
from cube.model.job import Protocol
from cube.model.lifecycle import ENDED, Desired, Health, TaskState
from cube.model.reasons import PREEMPTED, StopReason, stop_reason_of
from cube.model.resources import NOTHING, Resources

HISTORY_MAX = 20  # entries kept per task: a crash loop must not grow the state
EXECS_MAX = 8  # of those that people ran beside a task: the last ones; events have had all


class TaskPort(msgspec.Struct, frozen=True, gc=False):
    name: str
    host: int
    target: int
    protocol: Protocol
    address: str = ""  # PortSpec.address


class HistoryEntry(msgspec.Struct, frozen=True, gc=False):
    """One change of a task's state, or what else happened to it in that state. `at_ms` is the leader's
    clock."""

    state: TaskState
    at_ms: int
    attempt: int
    reason: str = ""
    message: str = ""


class Task(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """One placed instance of a group, in a slot, on one node, for ever.

    `released`: its node has said that nothing of it is left (or it was never begun): only then are
    its resources and ports free and may it be reaped. An ended task that is not released is one
    whose node is out of reach.
    """

    id: TaskId
    job_id: JobId
    job: str
    group: str
    slot: int
    version: int  # of the job; writer: manager (in-place updates)
    node_id: NodeId
    address: str = ""  # the node's advertise address when it was placed: its port domain
    driver: str = ""
    resources: Resources = NOTHING
    ports: tuple[TaskPort, ...] = ()
    number: int = (
        0  # its address on its node (model.network.addressing.task_address); writer: apply; 0: none
    )
    created_at_ms: int = 0
    # Index of the entry that placed it: above that of every task the slot had before. Writer: apply.
    fence: int = 0
    placed_reason: str = ""
    reschedules: int = 0  # failed tasks in a row in this slot before this one; writer: manager
    desired: Desired = Desired.RUN  # writer: manager
    desired_reason: str = ""
    # An attempt up to this one is to end and be followed by another at once; writer: apply, on request.
    restart_after: int = 0
    state: TaskState = TaskState.SCHEDULED  # writer: node, but `lost`
    attempt: int = 1  # writer: node
    health: Health = Health.NONE  # writer: node
    health_at_ms: int = 0  # since when it has this health, or these checks
    replaces: TaskId = TaskId("")  # the live task of its slot that it takes over from
    handle: str = ""  # writer: node
    image_digest: str = ""  # writer: node; of the attempt's image; empty: not known, or it has none
    restarts: int = 0  # writer: node; attempts after the first
    exit_code: int | None = None  # writer: node
    oom_killed: bool = False  # writer: node
    # Processes of a running attempt that the kernel killed for want of memory; 0 again once that is long
    # ago (cube.worker.core.kills). Writer: node.
    oom_kills: int = 0
    reason: str = ""  # writer: node; a short code
    message: str = ""  # writer: node; a sentence
    started_at_ms: int = 0  # of the present attempt; 0: not yet
    finished_at_ms: int = 0  # 0: not yet
    state_at_ms: int = 0  # when it entered its state
    released: bool = False  # writer: node; or manager when the node is removed
    history: tuple[HistoryEntry, ...] = ()
    # Commands that people ran beside it: apart, so that no loop of them drives its life out of `history`.
    execs: tuple[HistoryEntry, ...] = ()

    @property
    def name(self) -> str:
        return task_name(self.job, self.group, self.slot)

    @property
    def ended(self) -> bool:
        return self.state in ENDED

    @property
    def live(self) -> bool:
        """It counts for its slot: not ended, and meant to run."""
        return self.state not in ENDED and self.desired is Desired.RUN

    @property
    def ending(self) -> bool:
        """It is to go, and its node has not said that it has ended."""
        if self.desired is Desired.RUN or self.released:
            return False
        return self.state not in ENDED or self.state is TaskState.LOST

    @property
    def stop_reason(self) -> StopReason:
        """Why it is to run no more: the code in `desired_reason`, which is text."""
        if self.desired is Desired.RUN:
            return StopReason.NONE
        return stop_reason_of(self.desired_reason)

    @property
    def preempted_by(self) -> str:
        """`job.group` of those it makes room for; empty when it does not."""
        if self.stop_reason is not StopReason.PREEMPTED:
            return ""
        return self.desired_reason.removeprefix(PREEMPTED)

    @property
    def serving(self) -> bool:
        """Running and, where it has checks, healthy."""
        return self.state is TaskState.RUNNING and self.health in (Health.NONE, Health.HEALTHY)

    @property
    def serving_since_ms(self) -> int:
        """Meaningful while it serves: since when without a break, and by its present checks."""
        return max(self.started_at_ms, self.health_at_ms)
