"""The Task type, which represents one run of a group's slot on a node."""

import enum

import msgspec

from cube.model.closed_ports import ClosedPort
from cube.model.ids import JobId, NodeId, TaskId, task_name
from cube.model.job import Protocol
from cube.model.lifecycle import ENDED, Desired, Health, TaskState
from cube.model.prose import Prose
from cube.model.reasons import (
    GIVE_UPS,
    StopReason,
    TaskReason,
    is_planned,
    preemptor_in,
    stop_reason_of,
)
from cube.model.resources import NOTHING, Resources
from cube.model.servers import CollationKind, PasswordStatus

# maximum number of history entries per task, so that a crash loop cannot make the state grow
# without limit
HISTORY_MAX = 20
# number of recent exec commands kept per task; every command is still recorded as an event
EXECS_MAX = 8


class TaskPort(msgspec.Struct, frozen=True, gc=False):
    name: str
    host: int
    target: int
    protocol: Protocol
    # the only address that the host port is bound to; empty for the node's advertise address
    address: str = ""


class HistoryEntry(msgspec.Struct, frozen=True, gc=False):
    """A state change or other event in a task's life. `at_ms` uses the leader's clock."""

    state: TaskState
    at_ms: int
    attempt: int
    reason: str = ""
    message: Prose = ""
    cause: Prose = ""  # see Task.cause


PULLING = "pulling"  # the code of a pull without a result, in NextImage and in `cube why`


class NextImage(msgspec.Struct, frozen=True, gc=False):
    """The pull of the image for a task's replacement. See cube.model.next_images.

    `code` and `message` are empty if the pull succeeded. `node_id` and `group` are set only if the
    scheduler requested the pull. `tried` lists the nodes that it asked before, in vain.
    """

    version: int
    at_ms: int
    code: str = ""
    message: Prose = ""
    node_id: NodeId = NodeId("")
    group: str = ""
    tried: tuple[NodeId, ...] = ()

    @property
    def has_failed(self) -> bool:
        return self.code not in ("", PULLING)


class Saving(enum.StrEnum):
    """Why a Redis server's writes do not reach the disk in time. See cube.volumes.redis_loop."""

    OFF = enum.auto()  # on purpose
    UNREACHABLE = enum.auto()
    SLOW = enum.auto()
    FAILING = enum.auto()


class CommitReading(msgspec.Struct, frozen=True, gc=False):
    """A reading of the PostgreSQL server in a volume, taken after a migration has ended.

    `is_unchanged` is True if nobody had committed a write since the migration's start.
    `clock_behind_ms` is how far the server's clock lagged cluster time at most, if that is known.
    """

    volume: str
    is_unchanged: bool = False
    clock_behind_ms: int | None = None


class Task(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """One placed instance of a group, permanently bound to a slot and a node.

    A task is `released` once its node confirms that nothing of the task remains, or if the task
    never started. Only then are its resources and ports freed, and only then may its record be
    deleted. If a task has ended but is not released, its node is unreachable.
    """

    id: TaskId
    job_id: JobId
    job: str
    group: str
    slot: int
    version: int  # job version; the manager changes it for in-place updates
    node_id: NodeId
    # the node's advertise address when the task was placed; the task's ports belong to this address
    address: str = ""
    driver: str = ""
    resources: Resources = NOTHING
    ports: tuple[TaskPort, ...] = ()
    number: int = (
        # The number that determines the task's IP address on its node (see
        # model.network.addressing.task_address), or 0 if the task has no address. Set by the state
        # machine.
        0
    )
    created_at_ms: int = 0
    # Index of the log entry that placed the task. It is higher than the index of any earlier task
    # in the same slot. Set by the state machine.
    fence: int = 0
    placed_reason: str = ""  # why the scheduler chose this node; empty unless a plan placed it
    # number of consecutive failed tasks that preceded this task in its slot; set by the manager
    reschedules: int = 0
    desired: Desired = Desired.RUN  # desired state, set by the manager
    desired_reason: str = ""
    # If the current attempt number is at most this value, the task must stop and restart
    # immediately. The state machine sets this field when a restart is requested.
    restart_after: int = 0
    state: TaskState = TaskState.SCHEDULED  # reported by the node, unless that is down
    attempt: int = 1  # current attempt number, as reported by the node
    health: Health = Health.NONE  # health status, as reported by the node
    health_at_ms: int = 0  # when the task's health or checks last changed
    replaces: TaskId = TaskId("")  # the live task in the same slot that this task takes over from
    handle: str = ""  # the container id or pid, as reported by the node
    # digest of this attempt's image as reported by the node; empty if unknown or no image
    image_digest: str = ""
    restarts: int = 0  # number of attempts after the first; reported by the node
    exit_code: int | None = None  # exit code, as reported by the node
    oom_killed: bool = False  # whether the node reported an out-of-memory kill
    # Number of processes in the running attempt that the kernel killed for lack of memory. The node
    # resets the count to 0 after a while (see cube.worker.core.kills).
    oom_kills: int = 0
    reason: str = ""  # short reason code reported by the node
    message: Prose = ""  # readable explanation reported by the node
    started_at_ms: int = 0  # start of the current attempt; 0 if not started
    finished_at_ms: int = 0  # when the task finished, or 0 if it has not finished
    state_at_ms: int = 0  # when the task entered its current state, or the next step of a stop
    # The node sets this flag. If the node is removed, the manager sets it instead.
    released: bool = False
    history: tuple[HistoryEntry, ...] = ()
    # Exec commands are stored separately, so that a flood of them cannot push entries out of
    # `history`.
    execs: tuple[HistoryEntry, ...] = ()
    # The lowest TCP port that the image exposes, or 0 if it has none. The node reports it when the
    # task starts, and only if the group has `ingress_image_port`.
    image_port: int = 0
    one_off: int = 0  # the number of the one-off command that the task runs (cube.model.one_offs)
    has_lost_health: bool = False  # whether the task has ever stopped being healthy
    next_image: NextImage | None = None  # see cube.model.next_images
    listening: tuple[str, ...] = ()  # names of the ports seen open; see cube.model.listening
    is_standby: bool = False  # this one-off runs a database's standby (see storage.streams)
    closed_port: ClosedPort | None = None  # set while the proxy cannot connect to the attempt
    # Why the last attempt ended, if `message` also says what follows, such as a restart.
    cause: Prose = ""
    # Set with `is_standby` for the tasks of cube.data.deploys.major_upgrades.
    is_upgrade: bool = False
    has_project_lease: bool = False  # see cube.data.protection.project_leases
    lease_index: int = 0  # the log entry that gave the task its project lease, or 0
    saving: Saving | None = None
    idle_attempt: int = 0  # see `is_idle`
    start_delay_ms: int = 0  # a one-shot task had not started this long after it was placed
    commit_readings: tuple[CommitReading, ...] = ()  # see cube.postgres.migration_loop
    password: PasswordStatus | None = None  # None unless its node has tried to set one
    stale_collations: tuple[CollationKind, ...] | None = None  # None unless they have changed

    @property
    def name(self) -> str:
        if self.is_upgrade:
            return f"{self.job}.{self.group}.upgrade{self.one_off}"
        if self.one_off:
            return (
                f"{self.job}.{self.group}.{'standby' if self.is_standby else 'run'}{self.one_off}"
            )
        return task_name(self.job, self.group, self.slot)

    @property
    def ended(self) -> bool:
        return self.state in ENDED

    @property
    def live(self) -> bool:
        """Return True if the task occupies its slot, meaning that it should run and has not ended."""
        return self.state not in ENDED and self.desired is Desired.RUN

    @property
    def ending(self) -> bool:
        """Return True if the task should stop but its node has not yet confirmed that it ended."""
        if self.desired is Desired.RUN or self.released:
            return False
        return self.state not in ENDED or self.state is TaskState.LOST

    @property
    def awaits_pull(self) -> bool:
        """Return True if the node that was asked to pull the replacement's image has yet to answer."""
        return self.next_image is not None and self.next_image.code == PULLING and self.live

    @property
    def is_given_up(self) -> bool:
        """Return True if the task is lost although its node is up, because its engine has failed."""
        return self.state is TaskState.LOST and self.reason in GIVE_UPS

    @property
    def has_stopped_with_engine(self) -> bool:
        """Return True if the task has been given up, and has certainly stopped.

        It stopped by `finished_at_ms`, and does not run again while the state shows it as lost.
        """
        return self.state is TaskState.LOST and self.reason == TaskReason.ENGINE_GONE

    @property
    def is_abandoned(self) -> bool:
        """Return True if its database has moved on without waiting for the task to stop.

        The task may be impossible to kill, but it cannot commit without its standby.
        """
        return self.state is TaskState.LOST and self.reason == StopReason.VOLUME_FAILED_OVER

    @property
    def stop_reason(self) -> StopReason:
        """Return why the task should stop, parsed from `desired_reason`."""
        if self.desired is Desired.RUN:
            return StopReason.NONE
        return stop_reason_of(self.desired_reason)

    @property
    def preempted_by(self) -> str:
        """Return the `job.group` that preempted this task, or an empty string."""
        if self.stop_reason is not StopReason.PREEMPTED:
            return ""
        return preemptor_in(self.desired_reason)

    @property
    def is_up(self) -> bool:
        """Return True if the task is running and passes its health checks, if it has any."""
        return self.state is TaskState.RUNNING and self.health in (Health.NONE, Health.HEALTHY)

    @property
    def serving(self) -> bool:
        """Return True if the task is up, and the proxy can connect to it if it has a site."""
        return self.is_up and self.closed_port is None

    @property
    def is_idle(self) -> bool:
        """Return True if the node has seen that this attempt is not changing its data.

        Nodes look only at new tasks that are slow to become healthy (cube.worker.idle_tasks).
        """
        return self.idle_attempt == self.attempt

    @property
    def shown_health(self) -> Health:
        """Return the health that users see, which includes the site's port."""
        if self.closed_port is None or self.state is not TaskState.RUNNING:
            return self.health
        is_broken = self.closed_port.was_open or self.health is Health.UNHEALTHY
        return Health.UNHEALTHY if is_broken else Health.UNKNOWN

    @property
    def shown_message(self) -> str:
        """Return the node's message, preceded by the reason why the site's port is closed."""
        if self.closed_port is None or self.state is not TaskState.RUNNING:
            return self.message
        return "; ".join(filter(None, (self.closed_port.describe(), self.message)))

    @property
    def clean_exit_at_ms(self) -> int:
        """Return when the previous attempt exited cleanly, or 0 if it ended in another way."""
        entries = (entry for entry in self.history if entry.attempt == self.attempt)
        return next((e.at_ms for e in entries if e.reason == TaskReason.CLEAN_EXIT), 0)

    @property
    def may_serve_last(self) -> bool:
        """Return True if the task is to stop, but can still serve if no other task does."""
        reasons = (TaskReason.LAST_REPLICA, TaskReason.HANDOVER)
        is_waiting = self.state is TaskState.STOPPING and self.reason in reasons
        return (self.serving or is_waiting) and is_planned(self.stop_reason)

    @property
    def serving_since_ms(self) -> int:
        """Return the time when a serving task most recently began serving.

        Only the time under the task's current health checks is counted.
        """
        return max(self.started_at_ms, self.health_at_ms)
