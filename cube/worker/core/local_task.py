"""The worker's record of one task: its desired state, observed state and current phase."""

import enum
from dataclasses import dataclass, field

import msgspec

from cube.data.protection.leases import with_project_lease
from cube.model.commands import TaskReport
from cube.model.ids import TaskId
from cube.model.job import GroupSpec, JobType
from cube.model.launch import LaunchCopy
from cube.model.lifecycle import Desired, Health, TaskState
from cube.model.reasons import IMAGE_CHECK
from cube.model.task import Task
from cube.worker.core.health import LISTENING, CheckState
from cube.worker.core.kills import OomKills


class Phase(enum.Enum):
    """The stage that a task has reached in the worker.

    Every phase except HELD and DONE has one instruction. That instruction is issued once `due_ms`
    has passed and no other instruction is in progress. Its result leads to the next phase.

        HELD → WAITING → PREPARING → STARTING → RUNNING → WITHDRAWING → STOPPING → REMOVING → DONE
                  ↑                     │          │                       ↑          ↑
                  └────── FAILING ──────┴──────────┘           (unwanted)  ┴──────────┘ (ended)
    """

    # waiting for the driver to list its tasks for the first time; no action is taken until then
    HELD = "held"
    WAITING = "waiting"  # waiting for due_ms before starting an attempt
    PREPARING = "preparing"
    STARTING = "starting"
    # the attempt is running; it is inspected whenever the driver signals a change
    RUNNING = "running"
    FAILING = "failing"  # the attempt has failed (see `cause`) and is being stopped or killed
    WITHDRAWING = "withdrawing"  # finishing its requests before a planned stop (see draining.py)
    STOPPING = "stopping"
    REMOVING = "removing"
    DONE = "done"


BEFORE_ENDING = frozenset(
    {Phase.WAITING, Phase.PREPARING, Phase.STARTING, Phase.RUNNING, Phase.FAILING}
)


class Cause(msgspec.Struct, frozen=True):
    """The reason why an attempt ended. `is_success` means that it ran and exited with code 0."""

    reason: str
    message: str
    exit_code: int | None = None
    oom_killed: bool = False
    is_success: bool = False


@dataclass(slots=True, kw_only=True)
class LocalTask:
    """The worker's mutable record of one task. Only Worker.step may change it.

    Apart from probes, at most one instruction is in progress. `operation` is that instruction's
    token, or 0. `may_run` is False only if `attempt` is certainly not running. `acknowledged` is
    the last acknowledged report; initially, it reflects the task's record in the cluster state.
    """

    id: TaskId
    driver: str
    # None if the task is not in the cluster state, in which case no reports are sent for it
    task: Task | None
    group: GroupSpec
    has_template: bool
    job_type: JobType
    uses: dict[str, int] = field(default_factory=dict)
    copies: dict[str, LaunchCopy] = field(default_factory=dict)
    attempt: int
    view: TaskReport  # the task's status as it should appear in the state
    acknowledged: TaskReport
    placed_ms: int = 0  # when the task was placed, on the monotonic clock; may be negative
    phase: Phase = Phase.HELD
    operation: int = 0
    is_cancelling: bool = False
    due_ms: int | None = None
    tries: int = 0  # number of consecutive failures of the current phase's instruction
    may_run: bool = False
    # whether the driver may hold resources of this task that need cleaning up
    is_touched: bool = False
    # whether a Start instruction was issued for this attempt, in which case the attempt may already
    # be using its ports
    was_started: bool = False
    is_hinted: bool = False
    is_last: bool = False  # see AssignedTask.is_last
    open_requests: int = 0  # see Drained.open_requests
    awaits_ports: bool = False  # see AssignedTask.awaits_ports
    is_database: bool = False  # see AssignedTask.is_database
    is_updating: bool = False  # see AssignedTask.is_updating
    needs_project_lease: bool = False  # see Projects.leased
    has_project_lease: bool = False  # whether this worker enforces the lease; see Lease.follow
    awaited: str = ""  # see projects.awaited_service
    preparing_ms: int = 0  # when the attempt began to be prepared
    has_rounds: bool = False  # see AssignedTask.has_rounds
    has_served: bool = False  # whether an earlier attempt was seen to serve
    site_address: str = ""  # see AssignedTask.site_address
    kill: bool = False  # whether to kill the task without sending its stop signal first
    logs_removed: bool = False
    is_removed: bool = False  # whether this agent process has removed the task
    cause: Cause | None = None
    # why the previous attempt ended; cleared once the current attempt is running
    failure: Cause | None = None
    end: TaskState | None = None  # the task's final state, once it is decided
    # other attempts that are running and must be stopped
    leftovers: list[int] = field(default_factory=list)
    digest: str = ""  # image digest that the state records for this job version
    partner: str = ""  # the container that should currently provide the task's network, if any
    had_partner: str = ""  # the container that provided the network when this attempt started
    # digest returned by the last Prepare instruction; None if the image has not been prepared
    prepared: str | None = None
    # times of recent restarts, used to count restarts within the restart policy's time window
    restarts_ms: list[int] = field(default_factory=list)
    quick_restarts: int = 0  # restarts since the last good run; they determine the next delay
    started_ms: int | None = None  # when the attempt started; None if it has not
    checks: dict[str, CheckState] = field(default_factory=dict)
    kills: OomKills = field(default_factory=OomKills)  # OOM kills in the running attempt
    armed_ms: int | None = None  # due time of the task's earliest timer
    # times of the reports sent in the last minute
    reports_ms: list[int] = field(default_factory=list)
    # first log index at which the cluster state reflects the `acknowledged` report
    acknowledged_index: int = 0
    again_ms: int = 0
    again_tries: int = 0
    # The remaining fields are explained in outages.py.
    override: TaskReport | None = None  # what to report instead of `view`
    dead_since_ms: int | None = None  # when a survey first found that no attempt runs
    survey: int = 0  # the token of the last survey, unless a Start has been issued since
    promised: int = 0  # nothing may start until the state shows an attempt after this one
    blocked_since_ms: int | None = None  # since when the engine has failed to start or stop it
    blocked_by: str = ""

    @property
    def report(self) -> TaskReport:
        return self.override or self.view

    @property
    def is_leased(self) -> bool:
        return self.has_project_lease or self.group.is_leased

    @property
    def wants_lease(self) -> bool:
        return (self.is_leased or self.needs_project_lease) and self.phase is not Phase.DONE

    @property
    def lease_terms(self) -> GroupSpec:
        """Return the group, with the `lost_after_ms` and `stop_timeout_ms` of the task's lease."""
        return with_project_lease(self.group) if self.has_project_lease else self.group

    @property
    def is_wanted(self) -> bool:
        return self.task is not None and self.task.desired is Desired.RUN

    @property
    def is_stopping_quietly(self) -> bool:
        """Return True if the task was lost and replaced. Only the final state of such a task is
        reported.
        """
        return (
            self.task is not None
            and self.task.state is TaskState.LOST
            and self.task.desired is not Desired.RUN
        )

    def enter(self, phase: Phase, due_ms: int | None = None) -> None:
        self.phase = phase
        self.due_ms = due_ms
        self.tries = 0

    def set_status(
        self,
        state: TaskState | None = None,
        *,
        reason: str = "",
        message: str = "",
        cause: str = "",
        **changes: object,
    ) -> None:
        """Update the status to report. Reason, message and cause are cleared unless given."""
        is_image_checked = self.view.image_checked or IMAGE_CHECK in self.checks
        # Without this flag, the cluster ignores the health of a task that has no checks.
        has_own_health = (
            is_image_checked or LISTENING in self.checks or bool(self.group.docker.post_start)
        )
        self.view = msgspec.structs.replace(
            self.view,
            image_checked=has_own_health and not self.group.checks,
            attempt=self.attempt,
            state=self.view.state if state is None else state,
            reason=reason,
            message=message,
            cause=cause,
            **changes,
        )

    def amend_status(self, state: TaskState | None = None, **changes: object) -> None:
        """Update the status to report, but keep its reason, message and cause."""
        view = self.view
        self.set_status(
            state, reason=view.reason, message=view.message, cause=view.cause, **changes
        )

    def next_due_ms(self, *deadlines_ms: int | None) -> int | None:
        """Return the time at which the task next needs processing if no new input arrives.

        Return None if nothing is scheduled.
        """
        due = [
            check.due_ms
            for check in (self.checks.values() if self.phase is Phase.RUNNING else ())
            if not check.token
        ]
        if self.due_ms is not None and not self.operation:
            due.append(self.due_ms)
        due += [at_ms for at_ms in deadlines_ms if at_ms is not None]
        if self.phase is Phase.RUNNING and (kills_ms := self.kills.due_ms(self.view.oom_kills)):
            due.append(kills_ms)
        return min(due, default=None)


def view_of(task: Task, group: GroupSpec) -> TaskReport:
    """Return a task report that describes the task as the cluster state currently records it."""
    return TaskReport(
        task_id=task.id,
        attempt=task.attempt,
        state=task.state,
        health=task.health,
        handle=task.handle,
        exit_code=task.exit_code,
        oom_killed=task.oom_killed,
        oom_kills=task.oom_kills,
        reason=task.reason,
        message=task.message,
        cause=task.cause,
        released=task.released,
        image_digest=task.image_digest,
        image_port=task.image_port,
        listening=task.listening,
        closed_port=task.closed_port,
        image_checked=task.health is not Health.NONE and not group.checks,
    )


def first_health(group: GroupSpec) -> Health:
    """Return the health of an attempt that has not been checked yet."""
    return Health.UNKNOWN if group.checks or group.docker.post_start else Health.NONE
