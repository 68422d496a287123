"""Commands that carry scheduling plans from the leader and task reports from the nodes."""

import msgspec

from cube.model.autoscaling import ScaleDecision
from cube.model.closed_ports import ClosedPort
from cube.model.cron_runs import RunStatus
from cube.model.deployment import DeploymentStep
from cube.model.ids import JobId, NodeId, TaskId
from cube.model.lifecycle import Health, TaskState

PLACEMENTS_MAX = 10_000  # maximum placements per plan; the scheduler produces at most 3,000
REPORTS_MAX = 1_000  # maximum number of reports per ReportTasks command


class GroupPlacement(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The placement of some of a group's slots on nodes.

    `slots[i]` is placed on `plan.nodes[node_at[i]]` with the host ports `ports[i]`, which are
    ordered by port name. If `replaces` is given, the new task takes over from the live task
    `replaces[i]` (start-first). Otherwise the slot must be empty.
    """

    job_id: JobId
    version: int
    group: str
    slots: tuple[int, ...]
    node_at: tuple[int, ...]
    ports: tuple[tuple[int, ...], ...] = ()
    replaces: tuple[str, ...] = ()
    reason: str = ""


class PlannedStop(msgspec.Struct, frozen=True, array_like=True, gc=False):
    task_id: TaskId
    reason: str


class RunStep(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A decision about a cron job's scheduled times within an interval.

    The interval runs from just after `after_ms` to `scheduled_at_ms`. The last scheduled time
    starts a run, or is skipped if `starts` is False. `missed` counts the earlier scheduled times,
    which get no run, and `missed_at_ms` is the latest of them. The decision is applied only if the
    job is still at `version`, no scheduled time after `after_ms` has been handled, and `overlap`
    allows the run.
    """

    job_id: JobId
    version: int
    after_ms: int
    scheduled_at_ms: int
    starts: bool
    missed: int = 0
    missed_at_ms: int = 0
    group: str = ""  # empty for a cron job's own schedule


class RunPlacement(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The node for a group's run, chosen for the given version of the run's parent."""

    job_id: JobId
    version: int
    node_id: NodeId


class RunEnd(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A record that a cron run has ended.

    `job_id` is the id of the run itself. The record is applied only if all of the run's tasks have
    finished.
    """

    job_id: JobId
    status: RunStatus
    completed: int
    failed: int
    message: str = ""


class PlannedPull(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request that a node pull the image for a task's replacement. See NextImage."""

    task_id: TaskId
    node_id: NodeId
    group: str
    version: int
    tried: tuple[NodeId, ...] = ()


class ApplyPlan(msgspec.Struct, frozen=True, tag="plan"):
    """A scheduling plan from the leader of `term`.

    Each part is validated separately when applied, and outdated parts are rejected and counted. The
    order is stops, pulls, in-place updates, placements, reaps, run placements, run ends, run steps,
    deployments. `seed` generates the new task ids (ids.TaskIds). `seen_index` is the index of the
    state that the plan was based on, or 0 if unknown.
    """

    term: int
    seed: str
    nodes: tuple[NodeId, ...] = ()
    placements: tuple[GroupPlacement, ...] = ()
    stops: tuple[PlannedStop, ...] = ()
    updates: tuple[
        tuple[TaskId, int], ...
    ] = ()  # (task, new version) pairs for updates that do not need a new container
    # tasks to delete, which have finished and released their resources
    reaps: tuple[TaskId, ...] = ()
    run_ends: tuple[RunEnd, ...] = ()
    run_steps: tuple[RunStep, ...] = ()
    deployments: tuple[DeploymentStep, ...] = ()
    is_balanced: bool = False  # True if the rebalancing round is complete
    seen_index: int = 0
    pulls: tuple[PlannedPull, ...] = ()
    run_placements: tuple[RunPlacement, ...] = ()


class AutoscaleGroup(msgspec.Struct, frozen=True, tag="autoscale"):
    """The leader's decision about an autoscaled group in the given version of a job."""

    term: int
    job_id: JobId
    version: int
    group: str
    decision: ScaleDecision


class TaskReport(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A node's status report for one of its tasks.

    `released` means that nothing of the task remains on the node. `image_checked` means that
    `health` comes from a health check built into the image, or from post_start hooks. Only the
    node knows whether the image has such a check, and when the hooks have finished. A task that is
    given up has certainly not run in the last `stopped_for_ms`.
    """

    task_id: TaskId
    attempt: int
    state: TaskState
    health: Health = Health.NONE
    handle: str = ""
    exit_code: int | None = None
    oom_killed: bool = False
    reason: str = ""
    message: str = ""
    released: bool = False
    image_digest: str = ""
    oom_kills: int = 0
    image_checked: bool = False
    image_port: int = 0
    stopped_for_ms: int = 0
    listening: tuple[str, ...] = ()  # see Task.listening
    closed_port: ClosedPort | None = None
    cause: str = ""  # see Task.cause
    start_delay_ms: int = 0  # see Task.start_delay_ms


class ReportImage(msgspec.Struct, frozen=True, tag="report_image"):
    """A node's report that it has pulled the image for the replacements of running tasks.

    If the pull failed, `code` and `message` say why. See cube.model.next_images.
    """

    node_id: NodeId
    job_id: JobId
    group: str
    version: int
    digest: str = ""
    code: str = ""
    message: str = ""


class ReportTasks(msgspec.Struct, frozen=True, tag="report"):
    """A batch of task reports from the node that runs the tasks.

    A report is ignored if its task is unknown or belongs to another node, or if the state
    transition is invalid. `leases` says which tasks need a project lease in the state at
    `seen_index`, and which no longer do; see cube.data.protection.project_leases.
    """

    node_id: NodeId
    reports: tuple[TaskReport, ...]
    leases: dict[TaskId, bool] = {}
    seen_index: int = 0
