"""The input events that the worker's state machine receives."""

import msgspec

from cube.model.closed_ports import ClosedPort
from cube.model.ids import TaskId
from cube.model.job import GroupSpec, JobType
from cube.model.launch import LaunchCopy, Observation
from cube.model.task import Task
from cube.worker.core.projects import Projects


class AssignedTask(msgspec.Struct, frozen=True):
    """A task that the state assigns to this node.

    `group` is None if the state no longer has the task's spec. `uses` lists the secret and config
    versions that the task was created with (see JobVersion.uses).
    """

    task: Task
    group: GroupSpec | None
    job_type: JobType
    uses: dict[str, int] = {}
    digest: str = ""  # image digest of the job version; empty until a node reports one
    copies: dict[str, LaunchCopy] = {}  # see cube.data.volumes.contents.launch_copies
    # whether it is to stop, but serves because no other task of its group does
    is_last: bool = False
    awaits_ports: bool = False  # whether it must listen before it serves
    is_database: bool = False  # whether it runs a streamed database
    # whether an update is waiting for it to become healthy for the first time
    is_updating: bool = False
    site_address: str = ""  # where the proxy connects to it; empty if it serves no site
    has_rounds: bool = False  # whether a standby's rounds freeze it


class Assignments(msgspec.Struct, frozen=True, kw_only=True):
    """All tasks that the cluster state at `index` assigns to this node, sorted by id.

    `leader_now_ms` is the cluster time in that state. If `complete` is False, this node's replica
    may be far behind, and the worker must not act on the assignments. `holds` maps the id of
    each move that keeps tasks stopped on this node to the names of its volumes. The hold for
    the host's shutdown also lists ids of tasks.
    """

    tasks: tuple[AssignedTask, ...]
    index: int
    leader_now_ms: int
    complete: bool
    node_name: str = ""
    holds: dict[str, tuple[str, ...]] = {}
    projects: Projects = msgspec.field(default_factory=Projects)


class Recovered(msgspec.Struct, frozen=True):
    """The result of a Recover instruction, listing this node's attempts known to the driver."""

    token: int
    observations: tuple[Observation, ...]
    wall_ms: int = 0  # the node's wall clock, or 0 if it is unknown


class Observed(msgspec.Struct, frozen=True):
    """A notification from a driver that an attempt may have changed.

    The worker confirms the change with an Inspect instruction.
    """

    driver: str
    observation: Observation


class Drained(msgspec.Struct, frozen=True):
    """A notification that a task may be taken out of service, and perhaps also be stopped."""

    task_id: TaskId
    may_stop: bool
    open_requests: int = 0  # the number that it has not finished in time


class HandingOver(msgspec.Struct, frozen=True):
    """A notification that a last replica should get no more requests from the proxies."""

    task_id: TaskId


class Listening(msgspec.Struct, frozen=True):
    """A notification of the ports on which an attempt listens. See cube.model.listening."""

    task_id: TaskId
    attempt: int
    names: tuple[str, ...]
    may_serve: bool


class SitePort(msgspec.Struct, frozen=True):
    """A notification that the port of an attempt's sites has opened or closed."""

    task_id: TaskId
    attempt: int
    closed: ClosedPort | None


class Doubted(msgspec.Struct, frozen=True):
    """A notification that a driver's engine may be gone. The worker checks with a Survey."""

    driver: str


class Surveyed(msgspec.Struct, frozen=True):
    """The result of a Survey instruction. `stopped` is None if the engine responds."""

    token: int
    driver: str
    stopped: frozenset[TaskId] | None


class InstructionDone(msgspec.Struct, frozen=True):
    """The result of a successful instruction.

    All results include an observation, except those of Prepare and Remove. `digest` identifies the
    prepared image, and is empty if the image has no digest.
    """

    token: int
    observation: Observation | None = None
    digest: str = ""


class InstructionFailed(msgspec.Struct, frozen=True):
    """The result of a failed instruction, with the same fields as DriverFailed.

    A cancelled Prepare fails with the code CANCELLED.
    """

    token: int
    code: str
    message: str
    transient: bool


class ProbeResult(msgspec.Struct, frozen=True):
    """The result of a health check.

    `is_healthy` is None if the check could not be run for reasons unrelated to the task.
    """

    token: int
    is_healthy: bool | None
    message: str = ""


class Reported(msgspec.Struct, frozen=True):
    """Confirmation that a batch of task reports was committed and applied on this node.

    Every Assignments input with a log index of `index` or later reflects these reports.
    """

    token: int
    index: int


class ReportFailed(msgspec.Struct, frozen=True):
    """A notice that sending task reports failed. The reports may have been committed anyway."""

    token: int
    message: str


class Leased(msgspec.Struct, frozen=True):
    """A notice that a leader acknowledged the heartbeat sent at `sent_ms` (monotonic time).

    The preceding Assignments input reflects everything that had been committed when the leader
    received the heartbeat.
    """

    sent_ms: int


CANCELLED = "cancelled"

Input = (
    Assignments
    | Recovered
    | Observed
    | Drained
    | HandingOver
    | Listening
    | SitePort
    | Doubted
    | Surveyed
    | InstructionDone
    | InstructionFailed
    | ProbeResult
    | Reported
    | ReportFailed
    | Leased
)
